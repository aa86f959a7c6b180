"""A script's own save methods run as often as without gradkv, and the export has the library's files."""

import functools
import gc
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

    job.stores[1].close()
    trainers[0].save_model(tmp_path / "own")
    job.close()

    assert "the library's save" in export(tmp_path, strict=True)
    assert files_in(tmp_path / "own/adapter").items() < files_in(tmp_path / "model").items()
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
    (tmp_path / "0/own/own").unlink()
    assert files_in(tmp_path / "model") == files_in(tmp_path / "0/own")
    best = Path(trainers[1].state.best_model_checkpoint, "adapter_model.safetensors")
    assert best.read_bytes() == files_in(tmp_path / "model")["adapter_model.safetensors"]


def test_an_override_that_saves_a_trained_layer_itself_leaves_none_out(make_job, tmp_path):
    [store] = make_job(1, checkpoint_dir=str(tmp_path)).stores
    trainer = trainer_of(tmp_path, store)
    trainer.model.get_output_embeddings().requires_grad_()
    count_calls(trainer, "_save", [])
    trainer.train()

    assert "lm_head.weight" in export(tmp_path, strict=True)
    loaded = CASES["LoRA"](tmp_path / "base").load(tmp_path / "model")
    torch.testing.assert_close(loaded.state_dict(), trainer.model.state_dict(), rtol=0, atol=0)


def test_a_later_save_of_other_weights_does_not_replace_the_final_model(make_job, tmp_path):
    [store] = make_job(1, checkpoint_dir=str(tmp_path)).stores
    trainer = trainer_of(tmp_path, store, model="gpt_neox", save_strategy="steps", save_steps=2)
    count_calls(trainer, "save_model", [])
    trainer.train()
    trainer.model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out/checkpoint-2")
    trainer.save_model(tmp_path / "early")
    store.close()

    export(tmp_path, strict=True)
    assert files_in(tmp_path / "model").items() < files_in(tmp_path / "out/checkpoint-4").items()


@pytest.mark.parametrize("registers", [False, True])
def test_frozen_layers_are_exported_whatever_the_script_saves(make_job, tmp_path, registers):
    def save_head(folder):
        Path(folder, "head").write_text("weights")

    [store] = make_job(1, checkpoint_dir=str(tmp_path)).stores
    model = CASES["gpt_neox"](tmp_path / "base").model
    model.get_input_embeddings().requires_grad_(False)
    local = LocalSteps(model, 2, store, optimizer=torch.optim.SGD(model.parameters()), ddp=())
    if registers:
        local.register_export(save_head)
    else:
        model.save_pretrained = save_head
    local.step()
    local.finish()

    export(tmp_path)
    assert files_in(tmp_path / "model") == files_in(tmp_path / "base") | ({"head": b"weights"} if registers else {})


class WithScale(torch.nn.Module):
    def __init__(self, backbone):
        super().__init__()
        self.backbone = backbone
        self.scale = torch.nn.Parameter(torch.ones(()))

    def forward(self, input_ids, labels):
        return {"loss": self.scale * self.backbone(input_ids, labels=labels).loss}


def test_a_trainer_exports_the_whole_state_dict_of_a_plain_module(make_job, tmp_path):
    [store] = make_job(1, checkpoint_dir=str(tmp_path)).stores
    trainer = trainer_of(
        tmp_path, store, lambda model, args, *data: transformers.Trainer(WithScale(model), args, *data[:3])
    )
    trainer.train()
    export(tmp_path, strict=True)
    exported = load_file(tmp_path / "model/model.safetensors")
    torch.testing.assert_close(exported, dict(trainer.model.state_dict()), rtol=0, atol=0)


def test_a_script_that_repairs_its_generation_config_after_training_has_the_last_round(make_job, tmp_path):
    [store] = make_job(1, checkpoint_dir=str(tmp_path)).stores
    trainer = trainer_of(tmp_path, store, model="gpt_neox")
    trainer.model.generation_config.temperature = 0.6  # without sampling, the library refuses to save it
    trainer.train()
    assert "temperature" in export(tmp_path, code=1)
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
