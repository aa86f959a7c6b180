"""A script's own save methods run as often as without gradkv, and the export has the files that they write."""

import copy
import functools
import gc
import pickle
import shutil
import weakref
from pathlib import Path

import pytest
import torch

transformers, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")

from safetensors.torch import load_file  # noqa: E402

from kvstore.bindings.huggingface import LocalStepsCallback  # noqa: E402
from kvstore.bindings.torch import LocalSteps  # noqa: E402
from kvstore.bindings.torch.local_steps.checkpoint.overrides import is_overridden  # noqa: E402
from tests.bindings.frameworks.huggingface.exported_models import CASES, chat_tokenizer, text  # noqa: E402
from tests.exported import export, files_in  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.costly, pytest.mark.filterwarnings("ignore")]
ROWS = [{name: value[0].tolist() for name, value in text(step).items()} for step in range(16)]
BEST = {"load_best_model_at_end": True, "greater_is_better": True, "eval_strategy": "steps", "eval_steps": 2}


def trainer_of(folder, store, kind=transformers.Trainer, model="LoRA", **options):
    options = {"save_strategy": "no", "max_steps": 4} | options
    args = transformers.TrainingArguments(
        str(folder / "out"),
        per_device_train_batch_size=2,
        learning_rate=0.01,
        use_cpu=True,
        disable_tqdm=True,
        **options,
    )
    trainer = kind(CASES[model](folder / "base").model, args, None, ROWS, ROWS[:2], chat_tokenizer())
    if store is not None:
        LocalStepsCallback(sync_every=2, kvstore=store).attach(trainer)
    return trainer


def count_calls(owner, name, calls):
    """Override a save method by assignment, as scripts do. It also writes a file of its own."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def method(*args, **kwargs):
        calls.append(name)
        result = original(*args, **kwargs)
        Path(args[0], "own").write_text(name)
        return result

    setattr(owner, name, method)


class Merging(transformers.Trainer):
    def save_model(self, output_dir):
        self.model.save_pretrained(f"{output_dir}/adapter")
        self.model.merge_and_unload().save_pretrained(f"{output_dir}/merged")


@pytest.mark.parametrize("settings", [{"min_workers": 1}, {}])
def test_a_save_that_merges_the_adapter_writes_it_whole(make_job, tmp_path, settings):
    job = make_job(2, checkpoint_dir=str(tmp_path), **settings)
    trainers = [trainer_of(tmp_path / str(store.rank), store, Merging) for store in job.stores]
    job.parallel(lambda store: trainers[store.rank].train())

    # Until the script saves, the export has the library's files.
    export(tmp_path, tmp_path / "before", strict=True)
    assert {"adapter_config.json", "tokenizer.json"} < files_in(tmp_path / "before").keys()

    job.stores[1].close()
    (tmp_path / "own").mkdir()
    (tmp_path / "own/earlier").touch()
    trainers[0].save_model(tmp_path / "own")
    job.close()

    assert "with its own method" in export(tmp_path, strict=True)
    assert files_in(tmp_path / "model") | {"earlier": b""} == files_in(tmp_path / "own")
    assert len(load_file(tmp_path / "own/adapter/adapter_model.safetensors")) == 4


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        ("", "save_model"),
        ("", "_save"),
        ("model", "save_pretrained"),
        ("processing_class", "save_pretrained"),
    ],
)
def test_an_override_runs_as_often_as_without_gradkv(make_job, tmp_path, owner, name):
    """The second worker also writes the first one's best model."""
    job = make_job(2, checkpoint_dir=str(tmp_path))
    calls = [[], [], []]
    trainers = []
    for rank, store in enumerate([*job.stores, None]):
        trainers.append(trainer_of(tmp_path / str(rank), store, save_strategy="steps", save_steps=2, **BEST))
        count_calls(getattr(trainers[-1], owner, trainers[-1]), name, calls[rank])

    def script(rank):
        trainers[rank].train()
        trainers[rank].save_model(str(tmp_path / str(rank) / "own"))

    script(2)
    job.parallel(lambda store: script(store.rank))
    assert calls[0] == calls[1] == calls[2] != []

    export(tmp_path, strict=True)
    (tmp_path / "0/own/training_args.bin").unlink()
    assert files_in(tmp_path / "model") == files_in(tmp_path / "0/own")
    best = Path(trainers[1].state.best_model_checkpoint, "adapter_model.safetensors")
    assert best.read_bytes() == files_in(tmp_path / "model")["adapter_model.safetensors"]


@pytest.mark.parametrize(("options", "step"), [({}, 4), (BEST, 2)])
def test_the_checkpoint_of_the_final_model_gives_the_files_of_an_override(make_job, tmp_path, options, step):
    [store] = make_job(1, checkpoint_dir=str(tmp_path)).stores
    trainer = trainer_of(tmp_path, store, save_strategy="steps", save_steps=2, **options)
    count_calls(trainer, "save_model", [])
    trainer.train()

    export(tmp_path, strict=True)
    exported = files_in(tmp_path / "model")
    assert "own" in exported and "optimizer.pt" not in exported
    assert exported.items() < files_in(tmp_path / f"out/checkpoint-{step}").items()


def test_the_library_saves_if_the_script_has_moved_its_checkpoint_away(make_job, tmp_path):
    class Archive(transformers.TrainerCallback):
        def on_save(self, args, state, control, **others):
            (tmp_path / "out/checkpoint-4").rename(tmp_path / "archive")

    [store] = make_job(1, checkpoint_dir=str(tmp_path)).stores
    trainer = trainer_of(tmp_path, store, save_strategy="steps", save_steps=4)
    trainer.add_callback(Archive())
    count_calls(trainer, "save_model", [])
    trainer.train()
    assert "the library's save" in export(tmp_path, strict=True)
    assert (tmp_path / "model/tokenizer.json").exists()


class SavesItself(transformers.GPTNeoXForCausalLM):
    def save_pretrained(self, folder):
        Path(folder).write_text(str(id(self)))


@pytest.mark.parametrize("duplicate", [copy.deepcopy, lambda model: pickle.loads(pickle.dumps(model))])  # noqa: S301
def test_a_copy_of_a_model_with_an_override_has_the_plain_method(make_job, tmp_path, duplicate):
    [store] = make_job(1, checkpoint_dir=str(tmp_path)).stores
    model = SavesItself(CASES["gpt_neox"](tmp_path / "base").model.config)
    local = LocalSteps(model, 2, store, optimizer=torch.optim.SGD(model.parameters()), ddp=())
    local.finish()
    twin = duplicate(model)
    twin.save_pretrained(tmp_path / "own")
    assert (tmp_path / "own").read_text() == str(id(twin))
    assert b"kvstore" not in pickle.dumps(model)


def test_a_model_that_saves_itself_gets_the_trainers_tokenizer(make_job, tmp_path):
    [store] = make_job(1, checkpoint_dir=str(tmp_path)).stores
    trainer = trainer_of(tmp_path, store)
    count_calls(trainer.model, "save_pretrained", [])
    trainer.train()
    trainer.model.save_pretrained(tmp_path / "own")
    trainer.processing_class.save_pretrained(tmp_path / "own")
    export(tmp_path, strict=True)
    assert files_in(tmp_path / "model") == files_in(tmp_path / "own")


@pytest.mark.parametrize("registers", [False, True])
def test_an_own_loop_exports_the_files_of_the_models_override_unless_it_has_registered_others(
    make_job, tmp_path, registers
):
    [store] = make_job(1, checkpoint_dir=str(tmp_path)).stores
    model, calls = CASES["gpt_neox"](tmp_path / "base").model, []
    count_calls(model, "save_pretrained", calls)
    local = LocalSteps(model, 2, store, optimizer=torch.optim.SGD(model.parameters()), ddp=())
    if registers:
        local.register_export(lambda folder: Path(folder, "registered").touch())
    local.step()
    local.finish()
    assert calls == []

    model.save_pretrained(tmp_path / "own")
    shutil.copytree(tmp_path / "own", tmp_path / "kept")
    local.step()
    model.save_pretrained(tmp_path / "own", max_shard_size=1000)  # of a model that is not final
    export(tmp_path, strict=True)
    assert files_in(tmp_path / "model") == ({"registered": b""} if registers else files_in(tmp_path / "kept"))


@pytest.mark.parametrize("registers", [False, True])
def test_a_script_that_saves_only_its_trained_part_sends_no_frozen_layers(make_job, tmp_path, monkeypatch, registers):
    def save_head(folder):
        Path(folder, "head").write_text("weights")

    monkeypatch.setattr("kvstore.checkpoint.final.write_pack", lambda *args: packs.append(args))
    [store], packs = make_job(1, checkpoint_dir=str(tmp_path)).stores, []
    model = CASES["gpt_neox"](tmp_path / "base", vocab_size=10_000).model
    model.get_input_embeddings().requires_grad_(False)
    local = LocalSteps(model, 2, store, optimizer=torch.optim.SGD(model.parameters()), ddp=())
    if registers:
        local.register_export(save_head)
    else:
        model.save_pretrained = save_head
    local.step()
    local.finish()
    if not registers:
        model.save_pretrained(tmp_path / "base")

    export(tmp_path, strict=True)
    assert (files_in(tmp_path / "model"), packs) == ({"head": b"weights"}, [])


def test_a_script_that_repairs_its_generation_config_after_training_has_an_export(make_job, tmp_path):
    [store] = make_job(1, checkpoint_dir=str(tmp_path)).stores
    trainer = trainer_of(tmp_path, store, model="gpt_neox")
    trainer.model.generation_config.temperature = 0.6  # without sampling, the library refuses to save it
    trainer.train()
    assert "temperature" in export(tmp_path)
    loaded = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    torch.testing.assert_close(loaded.state_dict(), trainer.model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("overrides", [False, True])
def test_a_model_that_the_script_keeps_does_not_keep_the_trainers_optimizer(make_job, tmp_path, overrides):
    [store] = make_job(1, checkpoint_dir=str(tmp_path)).stores
    trainer = trainer_of(tmp_path, store)
    model = trainer.model
    if overrides:
        count_calls(model, "save_pretrained", [])
    trainer.train()

    moment = weakref.ref(next(iter(trainer.optimizer.state.values()))["exp_avg"])
    del trainer
    gc.collect()
    assert moment() is None
    model.save_pretrained(tmp_path / "own")


def test_a_decorator_of_a_library_does_not_hide_an_override():
    class Decorated(transformers.Trainer):
        @torch.no_grad()
        def save_model(self): ...

    class Inheriting(transformers.Seq2SeqTrainer): ...

    assert is_overridden(object.__new__(Decorated), "save_model")
    assert not is_overridden(object.__new__(Inheriting), "save_model")
