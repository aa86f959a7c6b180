"""`gradkv export` gives the files that transformers and PEFT save."""

import shutil
import tempfile
import threading

import pytest
import torch

transformers, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")

from safetensors.torch import load_file  # noqa: E402

from kvstore.bindings.huggingface import LocalStepsCallback  # noqa: E402
from kvstore.bindings.torch import LocalSteps  # noqa: E402
from tests.bindings.frameworks.huggingface.exported_models import CASES, adapter, chat_tokenizer, resnet, text  # noqa: E402
from tests.exported import export, files_in, uploaded_bytes  # noqa: E402
from tests.kvstore.conftest import wait_for_snapshot  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning:peft")]


def train(make_job, folder, kind, wrap=lambda model: model):
    """Two workers and two servers train two epochs, and finish each. Return the second worker's case."""
    cases = [CASES[kind](folder / "base") for _ in range(2)]

    def work(store):
        model, _, batch = cases[store.rank]
        optimizer = torch.optim.AdamW(model.train().parameters(), lr=0.01)
        local = LocalSteps(wrap(model), 2, store, optimizer=optimizer, ddp=())
        for step in range(6):
            model(**batch(step + store.rank)).loss.backward()
            optimizer.step()
            local.step()
            if step % 3 == 2:
                local.finish()

    make_job(2, 2, checkpoint_dir=str(folder), chunk_elements=256).parallel(work)
    return cases[1]


def logits(model, case):
    # Loaded weights may lie in the mapped file. On some CPUs, the last bits of a product depend on their alignment.
    for parameter in model.parameters():
        parameter.data = parameter.data.clone()
    with torch.no_grad():
        return model.eval()(**case.batch(0)).logits


@pytest.mark.parametrize("kind", CASES)
@pytest.mark.costly
def test_the_export_has_the_files_and_outputs_of_save_pretrained(make_job, tmp_path, monkeypatch, kind):
    """The floor, which the first machine has while the library saves, loads too and gives the same outputs."""
    temporary_directory = tempfile.TemporaryDirectory

    def export_floor(prefix, **options):
        shutil.rmtree(tmp_path / "floor", ignore_errors=True)
        assert "the weights of the last round" in export(tmp_path, tmp_path / "floor", code=1)
        return temporary_directory(prefix=prefix, **options)

    with monkeypatch.context() as patch:
        patch.setattr(tempfile, "TemporaryDirectory", export_floor)
        case = train(make_job, tmp_path, kind)
    case.model.save_pretrained(tmp_path / "own")
    needs = {
        "vit": "processor",
        "BatchNorm": "processor",
        "LoRA, BatchNorm": "processor",
        "llava": "processor or tokenizer",
    }
    assert f"It has no {needs.get(kind, 'tokenizer')}:" in export(tmp_path)
    export(tmp_path, tmp_path / "strict", code=1, strict=True)
    assert files_in(tmp_path / "model") == files_in(tmp_path / "own")
    exported, own, floor = (logits(case.load(tmp_path / name), case) for name in ("model", "own", "floor"))
    assert torch.equal(exported, own) and torch.equal(floor, own)
    assert not torch.equal(exported, logits(CASES[kind](tmp_path / "base").model, case))


@pytest.mark.parametrize(("kind", "frozen"), [("experts", 0), ("vit", 0), ("LoRA", 0), ("frozen head", 32 * 16 * 4)])
@pytest.mark.costly
def test_trained_tensors_are_not_sent_again(make_job, tmp_path, kind, frozen):
    train(make_job, tmp_path, kind, wrap=torch.nn.Sequential)
    export(tmp_path)
    files = files_in(tmp_path / "model")
    [weights] = [files.pop(name) for name in list(files) if name.endswith("model.safetensors")]
    header = 8 + int.from_bytes(weights[:8], "little")
    assert uploaded_bytes(tmp_path) == sum(map(len, files.values())) + header + frozen


def train_alone(make_job, folder, case, steps=3, **settings):
    """Take `steps` steps in rounds of two, and return the `LocalSteps` without finishing."""
    [store] = make_job(1, checkpoint_dir=str(folder), **settings).stores
    optimizer = torch.optim.AdamW(case.model.train().parameters(), lr=0.01)
    local = LocalSteps(case.model, 2, store, optimizer=optimizer, ddp=())
    local.register_state(optimizer)
    for step in range(steps):
        case.model(**case.batch(step)).loss.backward()
        optimizer.step()
        local.step()
        wait_for_snapshot(store)
    return local


def fail(folder):
    raise OSError("the disk is full")


@pytest.mark.parametrize("kind", ["LoRA", "LoRA, add_adapter", "LoRA, named", "PROMPT_TUNING"])
@pytest.mark.parametrize("is_floor", [False, True])
@pytest.mark.costly
def test_an_adapter_loads_with_the_trained_layers_of_its_base(make_job, tmp_path, kind, is_floor):
    case = CASES[kind](tmp_path / "base")
    case.model.get_output_embeddings().requires_grad_()
    local = train_alone(make_job, tmp_path, case)
    if is_floor:
        local.register_export(fail)
    local.finish()

    export(tmp_path, code=int(is_floor))
    assert not (tmp_path / "model/trained.safetensors").exists()
    assert torch.equal(logits(case.load(tmp_path / "model"), case), logits(case.model, case))


@pytest.mark.costly
def test_an_adapter_loads_with_the_running_statistics_of_its_base(make_job, tmp_path):
    case = adapter(tmp_path / "base", base=resnet, task_type=None, target_modules=["convolution"])
    train_alone(make_job, tmp_path, case).finish()
    export(tmp_path)
    assert torch.equal(logits(case.load(tmp_path / "model"), case), logits(case.model, case))


@pytest.mark.parametrize("kind", ["LoRA", "experts"])
@pytest.mark.parametrize("is_floor", [False, True])
@pytest.mark.costly
def test_a_parameter_of_the_loss_is_exported_beside_the_librarys_files(make_job, tmp_path, kind, is_floor):
    case, scale = CASES[kind](tmp_path / "base"), torch.nn.Parameter(torch.ones(1))
    [store] = make_job(1, checkpoint_dir=str(tmp_path)).stores
    optimizer = torch.optim.SGD([*case.model.parameters(), scale], lr=0.01)
    local = LocalSteps(case.model, 2, store, optimizer=optimizer, ddp=())
    (scale * case.model(**case.batch(0)).loss).backward()
    optimizer.step()
    local.step()
    if is_floor:
        local.register_export(fail)
    local.finish()

    export(tmp_path, code=int(is_floor))
    assert [value.item() for value in load_file(tmp_path / "model/trained.safetensors").values()] == [scale.item()]
    assert torch.equal(logits(case.load(tmp_path / "model"), case), logits(case.model, case))


@pytest.mark.costly
def test_a_tensor_that_the_library_does_not_save_is_exported_beside_its_files(make_job, tmp_path):
    case = CASES["gpt_neox"](tmp_path / "base")
    name = "gpt_neox.final_layer_norm.weight"
    case.model._keys_to_ignore_on_save = [name]
    train_alone(make_job, tmp_path, case).finish()

    assert name in export(tmp_path)
    expected = {name: case.model.state_dict()[name]}
    torch.testing.assert_close(load_file(tmp_path / "model/trained.safetensors"), expected, rtol=0, atol=0)


@pytest.mark.parametrize("is_floor", [False, True])
@pytest.mark.costly
def test_a_model_that_compiles_its_generation_loads(make_job, tmp_path, is_floor):
    case = CASES["gpt_neox"](tmp_path / "base")
    case.model.generation_config.update(use_cache=True, cache_implementation="static")
    case.model.generation_config.compile_config = transformers.CompileConfig()
    local = train_alone(make_job, tmp_path, case)
    if is_floor:
        local.register_export(fail)
    local.finish()

    export(tmp_path, code=int(is_floor))
    assert case.load(tmp_path / "model").generation_config.cache_implementation == "static"


@pytest.mark.costly
def test_a_configuration_that_does_not_load_is_no_final_model(make_job, tmp_path):
    case = CASES["LoRA"](tmp_path / "base")
    local = train_alone(make_job, tmp_path, case)
    case.model.peft_config["default"].task_type = "NO_TASK"
    local.finish()
    assert "NO_TASK" in export(tmp_path, code=1)


@pytest.mark.parametrize("merges", [False, True])
@pytest.mark.costly
def test_registered_files_are_added_to_the_librarys(make_job, tmp_path, merges):
    case = CASES["LoRA"](tmp_path / "base")
    local = train_alone(make_job, tmp_path, case, steps=2)
    expected = logits(case.model, case)

    def save(folder):
        (case.model.merge_and_unload() if merges else case.model).save_pretrained(folder)
        chat_tokenizer().save_pretrained(folder)

    local.register_export(save)
    local.finish()

    export(tmp_path, strict=True)
    assert torch.equal(logits(case.load(tmp_path / "model"), case), expected)
    assert (tmp_path / "model/tokenizer.json").exists() != merges
    assert (tmp_path / "model/registered/model.safetensors").exists() == merges


@pytest.mark.parametrize("kind", ["LoRA", "LoRA, add_adapter", "DoRA", "tied bfloat16", "experts", "BatchNorm"])
@pytest.mark.costly
def test_the_last_checkpoint_loads_with_the_library(make_job, tmp_path, kind):
    case = CASES[kind](tmp_path / "base")
    local = train_alone(make_job, tmp_path, case, steps=4, checkpoint_every="1")
    local.step()  # The checkpoint of a round is written in the next step.
    wait_for_snapshot(local.kvstore)

    assert "the weights of step 4 " in export(tmp_path, last_checkpoint=True)
    assert not (tmp_path / "model/trained.safetensors").exists()
    assert torch.equal(logits(case.load(tmp_path / "model"), case), logits(case.model, case))


def trainers_of(job, folder, kind, **options):
    rows = [{name: value[0].tolist() for name, value in text(step).items()} for step in range(16)]
    trainers = []
    for store in job.stores:
        args = transformers.TrainingArguments(
            str(folder / str(store.rank)),
            per_device_train_batch_size=2,
            learning_rate=0.01,
            use_cpu=True,
            disable_tqdm=True,
            **options,
        )
        model = CASES[kind](folder / "base").model
        trainers.append(transformers.Trainer(model, args, None, rows, rows[:2], chat_tokenizer()))
        LocalStepsCallback(sync_every=2, kvstore=store, share_data=True).attach(trainers[-1])
    return trainers


@pytest.mark.parametrize(("kind", "settings"), [("LoRA, resized", {"min_workers": 1}), ("gpt_neox", {})])
def test_a_trainer_exports_its_best_model_and_tokenizer(make_job, tmp_path, kind, settings):
    job = make_job(2, checkpoint_dir=str(tmp_path), checkpoint_every="1", **settings)
    best = {"load_best_model_at_end": True, "greater_is_better": True}  # so that the first checkpoint is the best
    trainers = trainers_of(job, tmp_path, kind, eval_strategy="steps", eval_steps=4, save_steps=4, **best)
    job.parallel(lambda store: trainers[store.rank].train())
    assert trainers[1].state.best_global_step == 4 < trainers[1].state.global_step
    trainers[1].save_model(tmp_path / "own")
    job.close()

    assert export(tmp_path).endswith("the files of trainer.save_model")
    (tmp_path / "own/training_args.bin").unlink()
    assert files_in(tmp_path / "model") == files_in(tmp_path / "own")
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "model")
    assert tokenizer.apply_chat_template([{"role": "user", "content": "5 6"}], return_dict=False) == [32, 5, 6]


@pytest.mark.parametrize("settings", [{"min_workers": 1}, {}])
@pytest.mark.parametrize(
    "step",
    [
        "kvstore.bindings.torch.local_steps.checkpoint.floor.adapter_contents",
        "kvstore.bindings.huggingface.final_model.save_without_upload",
    ],
)
@pytest.mark.costly
def test_train_returns_if_the_job_is_lost_during_the_export(make_job, tmp_path, monkeypatch, caplog, settings, step):
    job = make_job(2, checkpoint_dir=str(tmp_path), **settings)
    trainers = trainers_of(job, tmp_path, "LoRA", max_steps=4, save_strategy="no")
    own = threading.local()
    monkeypatch.setattr(step, lambda *args: own.store.close() or {})

    def work(store):
        own.store = store
        return trainers[store.rank].train().global_step

    assert job.parallel(work) == [4, 4]
    assert "the model was not sent" in caplog.text


@pytest.mark.costly
def test_a_script_may_save_to_final_in_the_checkpoint_directory(make_job, tmp_path):
    [trainer] = trainers_of(make_job(1, checkpoint_dir=str(tmp_path)), tmp_path, "LoRA", max_steps=2)
    trainer.train()
    trainer.save_model(tmp_path / "draft")
    (tmp_path / "draft").rename(tmp_path / "final")
    export(tmp_path)
    assert files_in(tmp_path / "model").items() < files_in(tmp_path / "final").items()
