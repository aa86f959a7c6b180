"""A machine that was lost within `accelerator.save_state` returns with the same script, or is told what to do."""

import shutil
from itertools import islice

import msgspec
import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.distributed.store import DistStore
from kvstore.errors import CheckpointError, ConfigError
from tests.bindings.frameworks.huggingface.test_accelerate import Script, pytestmark, torch  # noqa: F401
from tests.kvstore.conftest import wait_for_snapshot

IN_ORDER_OF_WRITING = [
    *("local_steps.outer.0.safetensors", "local_steps.0.0.safetensors"),
    *("model.safetensors", "optimizer.bin", "scheduler.bin", "random_states_0.pkl"),
]
STEPS = 20


def interrupt_save(directory, written=4, share=0.5):
    """Leave only so many of the files, and this share of the last one."""
    for name in IN_ORDER_OF_WRITING[written:]:
        (directory / name).unlink(missing_ok=True)
    if written:
        last = directory / IN_ORDER_OF_WRITING[written - 1]
        last.write_bytes(last.read_bytes()[: int(share * last.stat().st_size)])


@pytest.fixture
def start(request):
    """Makes a `Script` on a store. Its `loader` has the job's remaining steps."""

    def make(store, shares_data=True):
        script = Script(kvstore=store, compression_params=None)
        request.addfinalizer(script.accelerator.free_memory)
        if shares_data:
            script.loader = script.local.share_data(torch.utils.data.DataLoader(range(40)), steps=STEPS)
        return script

    return make


@pytest.fixture
def lose(start, make_job, tmp_path):
    """Saves `step_6` and `step_13`. Returns a function that launches the job again, by default at its step 8."""

    def run(shares_data=True):
        [store] = make_job(checkpoint_dir=str(tmp_path), checkpoint_every=2).stores
        script = start(store, shares_data)
        for _ in islice(script.loader if shares_data else range(STEPS), 13):
            script.step()
            wait_for_snapshot(store)
            if script.local.steps in (6, 13):
                script.accelerator.save_state(tmp_path / f"step_{script.local.steps}")
        assert {file.name for file in (tmp_path / "step_13").iterdir()} == set(IN_ORDER_OF_WRITING)

        def launch(is_periodic=True):
            settings = {"resume": resume_text(latest_whole(tmp_path))} if is_periodic else {}
            return start(make_job(**settings).stores[0], shares_data)

        return launch

    return run


@pytest.mark.parametrize("shares_data", [True, False])
@pytest.mark.parametrize("name", ["latest", None], ids=["plain name", "automatic name"])
def test_the_periodic_checkpoint_replaces_an_incomplete_one(lose, tmp_path, caplog, shares_data, name):
    script = lose(shares_data)()
    directory = tmp_path / (name or "checkpoints/checkpoint_10")
    shutil.copytree(tmp_path / "step_6", tmp_path / "checkpoints/checkpoint_9")
    shutil.copytree(tmp_path / "step_13", directory)
    interrupt_save(directory)
    script.accelerator.project_configuration.set_directories(str(tmp_path))
    script.accelerator.project_configuration.automatic_checkpoint_naming = name is None

    weight = script.model.weight.item()
    script.accelerator.load_state(name and directory)
    assert (script.local.steps, script.model.weight.item()) == (8, weight)
    assert f"{directory} is incomplete (optimizer.bin is missing or truncated)" in caplog.text
    script.train(script.loader if shares_data else torch.arange(8, STEPS))
    assert script.rates == pytest.approx({step: 0.9**step for step in range(8, STEPS)})


@pytest.mark.parametrize(("is_periodic", "reason"), [(True, "may count its steps"), (False, "no periodic checkpoint")])
def test_a_script_that_counts_from_the_name_is_told_what_helps(lose, tmp_path, is_periodic, reason):
    def run():
        script = launch(is_periodic)
        step = max(int(path.name.removeprefix("step_")) for path in tmp_path.glob("step_*"))
        script.accelerator.load_state(tmp_path / f"step_{step}")
        script.train(islice(script.loader, STEPS - step))
        return script.local.steps

    launch = lose()
    interrupt_save(tmp_path / "step_13")
    with pytest.raises(
        CheckpointError, match=f"step_13 is incomplete .*{reason}.*: move that checkpoint out of its folder"
    ):
        run()
    (tmp_path / "elsewhere").mkdir()
    shutil.move(tmp_path / "step_13", tmp_path / "elsewhere")
    assert run() == STEPS


def test_an_incomplete_directory_with_a_number_is_ignored_only_if_the_job_is_beyond_it(lose, tmp_path):
    launch = lose()
    interrupt_save(tmp_path / "step_13", written=0)
    with pytest.raises(CheckpointError, match=r"step_13 is incomplete .*may count its steps"):
        launch().accelerator.load_state(tmp_path / "step_13")

    interrupt_save(tmp_path / "step_6")
    script = launch()
    script.accelerator.load_state(tmp_path / "step_6")
    assert len(script.train(script.loader)) == STEPS - 8


@pytest.mark.parametrize("options", [{}, {"safe_serialization": False}], ids=["safetensors", "bin"])
def test_a_directory_is_incomplete_exactly_if_accelerate_cannot_load_it(tmp_path, options):
    from kvstore.bindings.accelerate.resume import find_flaw

    accelerator = Script().accelerator
    accelerator.register_for_checkpointing(torch.nn.Linear(1, 1))
    accelerator.save_state(tmp_path, **options)
    for file in list(tmp_path.iterdir()):
        content = file.read_bytes()
        for length in (None, 0, 1, len(content) // 2, len(content)):
            file.unlink() if length is None else file.write_bytes(content[:length])
            if find_flaw(accelerator, tmp_path) is None:
                accelerator.load_state(tmp_path)
            else:
                with pytest.raises(Exception):  # noqa: B017  # each library has its own kind
                    accelerator.load_state(tmp_path)

    accelerator.register_load_state_pre_hook(lambda models, directory: models.clear())  # as diffusers' scripts do
    next(tmp_path.glob("*model*")).unlink()
    assert find_flaw(accelerator, tmp_path) is None
    accelerator.free_memory()


def test_a_script_may_catch_the_error_and_load_another_directory(lose, tmp_path):
    script = lose()(is_periodic=False)
    interrupt_save(tmp_path / "step_13", written=0)
    with pytest.raises(FileNotFoundError):
        script.accelerator.load_state(tmp_path / "step_13")
    script.accelerator.load_state(tmp_path / "step_6")
    assert script.local.steps == 6


@pytest.mark.parametrize("lost", [0, 1])
def test_all_machines_do_as_the_first_one(start, make_job, tmp_path, lost):
    def save(store):
        script = start(store)
        script.train(islice(script.loader, 6))
        script.accelerator.save_state(tmp_path / f"{store.rank}/step_6")

    def resume(store):
        script = start(store)
        try:
            script.accelerator.load_state(tmp_path / f"{store.rank}/step_6")
        except CheckpointError as error:
            return str(error)
        return len(script.train(script.loader)), script.model.weight.item()

    make_job(2).parallel(save)
    interrupt_save(tmp_path / f"{lost}/step_6")
    first, second = make_job(2).parallel(resume)
    assert first == second
    assert first[0] == STEPS - 6 if lost else "0/step_6 is incomplete" in first


@pytest.mark.parametrize("counts_from_name", [True, False])
def test_a_machine_whose_checkpoint_is_ahead_does_not_end_the_job_early(start, make_job, tmp_path, counts_from_name):
    def save(store):
        script = start(store)
        script.train(islice(script.loader, 6))
        script.accelerator.save_state(tmp_path / f"{store.rank}/step_6")

    def resume(store):
        script = start(store)
        step = [6, 13][store.rank]
        script.accelerator.load_state(tmp_path / f"{store.rank}/step_{step}")
        try:
            script.train(islice(script.loader, STEPS - (step if counts_from_name else script.local.steps)))
            script.local.finish()
        except ConfigError as error:
            store.close()
            return str(error)
        return script.local.steps

    make_job(2).parallel(save)
    (tmp_path / "1/step_13").mkdir()
    first, other = make_job(2, min_workers=1).parallel(resume)
    assert first == STEPS
    assert "count from local.steps" in other if counts_from_name else other == STEPS


@pytest.mark.parametrize("rank", [0, 1], ids=["in place of worker 0", "worker 1"])
def test_a_machine_returns_to_the_running_job(start, make_job, tmp_path, rank):
    def train(store):
        script = start(store)
        script.train(islice(script.loader, 6))
        return script

    def finish(store):
        script = scripts[store.rank]
        if store.rank == rank:
            script = start(store)
            script.accelerator.load_state(tmp_path / "step_6")
        script.train(script.loader)
        return script.local.steps, script.model.weight.item()

    job = make_job(2, max_workers=2, initial_workers=2, min_workers=1, heartbeat=0.05)
    scripts = job.parallel(train)
    scripts[rank].accelerator.save_state(tmp_path / "step_6")
    (tmp_path / "step_6/optimizer.bin").unlink()
    job.stores[rank].close()
    scripts[1 - rank].train(islice(scripts[1 - rank].loader, 4))

    job.stores[rank] = DistStore("dist_sync", msgspec.structs.replace(job.config, worker_id=rank))
    first, second = job.parallel(finish)
    assert first == second and first[0] == STEPS
