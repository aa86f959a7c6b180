"""A machine that was lost while its Trainer wrote or deleted a checkpoint returns with the same script."""

import gc
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

transformers = pytest.importorskip("transformers", reason="pip install '.[huggingface]' in a clone")

import torch  # noqa: E402
from transformers.trainer_utils import get_last_checkpoint  # noqa: E402

from kvstore.bindings.huggingface import LocalStepsCallback  # noqa: E402
from kvstore.bindings.huggingface.resume import checkpoint_to_resume  # noqa: E402
from kvstore.checkpoint.periodic import latest_whole, named, resume_text  # noqa: E402
from kvstore.distributed.store import DistStore  # noqa: E402
from tests.bindings.frameworks.huggingface.test_job_progress import DATA, Model  # noqa: E402
from tests.kvstore.conftest import Job, wait_for_snapshot  # noqa: E402

pytestmark = pytest.mark.slow

IN_ORDER_OF_WRITING = [
    *("local_steps.0.0.safetensors", "local_steps.outer.0.safetensors", "model.safetensors", "training_args.bin"),
    *("optimizer.pt", "scheduler.pt", "rng_state.pth", "trainer_state.json"),
]
WAYS_TO_ASK = pytest.mark.parametrize("ask", [lambda folder: True, get_last_checkpoint], ids=["True", "path"])


class Steps(transformers.TrainerCallback):
    """Records the steps that this Trainer takes, and calls `action` before each."""

    def __init__(self, action=lambda step: None):
        self.begun = []
        self.action = action

    def on_step_begin(self, args, state, control, **others):
        self.begun.append(state.global_step)
        self.action(state.global_step)


def trainer_of(folder, store, *callbacks, max_steps=8, kind=transformers.Trainer):
    gc.freeze()  # each run collects, which is slow among the objects of a freshly imported transformers
    args = transformers.TrainingArguments(
        str(folder), max_steps=max_steps, save_steps=2, learning_rate=0.1, use_cpu=True, disable_tqdm=True
    )
    trainer = kind(Model(1, 1), args, train_dataset=DATA, callbacks=[*callbacks])
    if store is not None:
        settings = {"share_data": True, "divide_accumulation": False, "compression_params": None}
        LocalStepsCallback(sync_every=2, kvstore=store, **settings).attach(trainer)
    return trainer


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """The output directory of an uninterrupted job of one machine."""
    folder, job = tmp_path_factory.mktemp("finished"), Job()
    try:
        job.start(1, 1, "dist_sync", {"timeout": 30.0, "transport": "tcp"}, average=False)
        trainer_of(folder, job.stores[0]).train()
    finally:
        job.close()
    assert {file.name for file in (folder / "checkpoint-4").iterdir()} == set(IN_ORDER_OF_WRITING)
    return folder


@pytest.fixture
def out(finished, tmp_path):
    """An output directory with whole checkpoints of the steps 2 and 4."""
    for name in ("checkpoint-2", "checkpoint-4"):
        shutil.copytree(finished / name, tmp_path / "out" / name)
    return tmp_path / "out"


def truncate(file, share=0.5):
    file.write_bytes(file.read_bytes()[: int(share * file.stat().st_size)])


def interrupt_save(checkpoint, written=5, share=0.5):
    """Leave only so many of the files, and this share of the last one."""
    for name in IN_ORDER_OF_WRITING[written:]:
        (checkpoint / name).unlink()
    if written:
        truncate(checkpoint / IN_ORDER_OF_WRITING[written - 1], share)


def first_step(folder, store, checkpoint):
    steps = Steps()
    assert trainer_of(folder, store, steps).train(checkpoint).global_step == 8
    return steps.begun[0]


def choose(folder, requested, job_has_state=False, **options):
    return checkpoint_to_resume(trainer_of(folder, None, **options), requested, lambda: job_has_state)


@pytest.mark.parametrize("written", range(len(IN_ORDER_OF_WRITING) + 1))
@pytest.mark.parametrize("share", [0, 0.5, 1])
def test_every_unfinished_save_gives_way_to_the_checkpoint_before_it(out, written, share):
    interrupt_save(out / "checkpoint-4", written, share)
    files = sorted(out.rglob("*"))
    is_whole = written == len(IN_ORDER_OF_WRITING) and share == 1
    for requested in (True, get_last_checkpoint(out)):
        assert choose(out, requested) == (requested if is_whole else str(out / "checkpoint-2"))
    assert sorted(out.rglob("*")) == files


@pytest.mark.parametrize("name", ["model.safetensors", "optimizer.pt", "scheduler.pt", "rng_state.pth"])
def test_a_save_over_an_older_one_of_the_same_step_may_be_unfinished(out, name):
    truncate(out / "checkpoint-4" / name)
    assert choose(out, True) == str(out / "checkpoint-2")


@pytest.mark.parametrize(
    ("deleted", "step"),
    [
        ("trainer_state.json", 2),
        ("model.safetensors", 2),
        ("local_steps.0.*", 2),
        ("local_steps.outer.*", 2),
        ("local_steps.*", 4),
        ("*.pt*", 4),
    ],
)
def test_a_partly_deleted_checkpoint_resumes_if_it_can(make_job, out, deleted, step):
    for file in (out / "checkpoint-4").glob(deleted):
        file.unlink()
    assert first_step(out, make_job().stores[0], True) == step


def test_a_checkpoint_needs_all_shards_of_its_index(out):
    last = out / "checkpoint-4"
    (last / "model.safetensors").rename(last / "first.safetensors")
    (last / "model.safetensors.index.json").write_text('{"weight_map": {"a": "first.safetensors", "b": "second.bin"}}')
    assert choose(out, True) == str(out / "checkpoint-2")
    torch.save({}, last / "second.bin", _use_new_zipfile_serialization=False)
    assert choose(out, True) is True


def test_a_trainer_may_keep_its_weights_in_files_of_its_own(out):
    class OwnFiles(transformers.Trainer):
        def _load_from_checkpoint(self, checkpoint):
            raise NotImplementedError

    (out / "checkpoint-4/model.safetensors").rename(out / "checkpoint-4/own.safetensors")
    (out / "checkpoint-4/notes.json").write_text("{")
    assert choose(out, True, kind=OwnFiles) is True


def test_only_the_first_machine_needs_the_checkpoint_that_the_command_names(out, tmp_path, monkeypatch):
    present = str(out / "checkpoint-2")
    cases = [(tmp_path, str(tmp_path / "absent")), (tmp_path, True), (out, True), (tmp_path, present)]
    assert [choose(*case) for case in cases] == [given for _, given in cases]
    assert [choose(*case, job_has_state=True) for case in cases] == [None, None, True, present]
    monkeypatch.setenv("DMLC_WORKER_ID", "1")
    assert [choose(*case) for case in cases] == [None, None, True, present]


@WAYS_TO_ASK
def test_the_first_machine_continues_exactly_from_its_earlier_checkpoint(make_job, finished, out, ask, caplog):
    interrupt_save(out / "checkpoint-4")
    assert first_step(out, make_job().stores[0], ask(out)) == 2
    assert f"checkpoint-4 is incomplete (trainer_state.json is missing or truncated), so the Trainer loads {out}" in (
        caplog.text
    )
    last = "checkpoint-8/model.safetensors"
    assert (out / last).read_bytes() == (finished / last).read_bytes()


@WAYS_TO_ASK
def test_a_job_that_was_lost_within_its_first_save_says_that_it_starts_over(make_job, out, ask, caplog):
    shutil.rmtree(out / "checkpoint-4")
    interrupt_save(out / "checkpoint-2")
    assert first_step(out, make_job().stores[0], ask(out)) == 0
    assert "so training starts from step 0" in caplog.text


def test_nothing_replaces_a_checkpoint_that_the_user_has_chosen(make_job, out, tmp_path, caplog):
    [store] = make_job().stores
    interrupt_save(out / "checkpoint-2")
    for folder in (out, tmp_path / "new"):
        with pytest.raises(FileNotFoundError, match=r"checkpoint-2/trainer_state\.json"):
            first_step(folder, store, str(out / "checkpoint-2"))
    assert "and the job has no checkpoint: name another one" in caplog.text

    truncate(out / "checkpoint-4/model.safetensors")  # as after an interrupted copy
    assert choose(out, True) is True


def test_a_script_may_catch_the_error_about_an_empty_directory(make_job, tmp_path):
    trainer = trainer_of(tmp_path, make_job().stores[0])
    with pytest.raises(ValueError, match="No valid checkpoint"):
        trainer.train(resume_from_checkpoint=True)
    assert trainer.train().global_step == 8


@pytest.mark.parametrize("left", [["checkpoint-2", "checkpoint-4"], ["checkpoint-4"], []], ids=len)
def test_the_first_machine_continues_from_the_periodic_checkpoint(make_job, out, tmp_path, left):
    def fail_at_step_7(step):
        wait_for_snapshot(store)
        if step == 7:
            raise InterruptedError

    saved = tmp_path / "saved"
    saved.mkdir()
    [store] = make_job(checkpoint_dir=str(saved), checkpoint_every=1).stores
    with pytest.raises(InterruptedError):
        trainer_of(tmp_path / "lost", store, Steps(fail_at_step_7)).train()

    interrupt_save(out / "checkpoint-4")
    for name in {"checkpoint-2", "checkpoint-4"}.difference(left):
        shutil.rmtree(out / name)
    resume = named(resume_text(latest_whole(saved)))  # this Trainer has another output_dir
    [resumed] = make_job(checkpoint_dir=str(saved), resume=resume).stores
    assert first_step(out, resumed, True) == 6


@pytest.mark.parametrize("rank", [0, 1], ids=["in place of worker 0", "worker 1"])
@pytest.mark.costly
def test_a_machine_returns_to_the_running_job(make_job, out, tmp_path, rank):
    job = make_job(2, max_workers=2, initial_workers=2, min_workers=1, heartbeat=0.05)
    is_alone, has_returned = threading.Event(), threading.Event()

    def fail_at_step_3(step):
        if step == 3:
            raise InterruptedError

    def wait_at_step_6(step):
        if step == 6:
            is_alone.set()
            assert has_returned.wait(60)

    staying = trainer_of(tmp_path / "staying", job.stores[1 - rank], Steps(wait_at_step_6), max_steps=20)
    lost = trainer_of(tmp_path / "lost", job.stores[rank], Steps(fail_at_step_3), max_steps=20)
    shutil.rmtree(out / "checkpoint-4")
    interrupt_save(out / "checkpoint-2")
    with ThreadPoolExecutor(1) as pool:
        training = pool.submit(staying.train)
        with pytest.raises(InterruptedError):
            lost.train()
        job.stores[rank].close()
        assert is_alone.wait(60)

        job.stores[rank] = DistStore("dist_sync", msgspec.structs.replace(job.config, worker_id=rank))
        steps = Steps(lambda step: has_returned.set())
        returned = trainer_of(out, job.stores[rank], steps, max_steps=20)
        try:
            assert returned.train(get_last_checkpoint(out)).global_step == 20
        finally:
            has_returned.set()
        training.result()
    assert steps.begun[0] == 6
    assert returned.model.weight.item() == staying.model.weight.item()


@pytest.mark.parametrize(("lost", "step"), [(0, 6), (1, 8)])
@pytest.mark.costly
def test_all_machines_resume_where_the_first_one_can(make_job, tmp_path, lost, step):
    # Creating a Trainer resets accelerate's state for the whole process, so no thread may be training then.
    job = make_job(2)
    trainers = [trainer_of(tmp_path / str(store.rank), store) for store in job.stores]
    job.parallel(lambda store: trainers[store.rank].train())
    (tmp_path / f"{lost}/checkpoint-8/trainer_state.json").unlink()
    for file in tmp_path.rglob("rng_state.pth"):
        file.unlink()  # to load it, the Trainer edits a list of the whole process, which these threads share

    job, steps = make_job(2), [Steps(), Steps()]
    trainers = [trainer_of(tmp_path / str(store.rank), store, steps[store.rank], max_steps=10) for store in job.stores]
    job.parallel(lambda store: trainers[store.rank].train(resume_from_checkpoint=True))
    assert steps[0].begun == steps[1].begun == list(range(step, 10))
    assert trainers[0].model.weight.item() == trainers[1].model.weight.item()
