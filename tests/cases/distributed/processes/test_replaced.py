"""Jobs with servers go on without workers that die, with real processes."""

# mypy: disable-error-code="name-defined"

from __future__ import annotations

import os
from typing import Any

import numpy as np
import pytest

import kvstore

pytestmark = pytest.mark.slow


def train_60_steps(dies: int) -> list[Any]:
    """One worker dies after step 25. At step 35 the others wait until its replacement has entered the rounds."""
    kv: Any = kvstore.create("dist_sync")
    weights = {"w": np.zeros(1000, np.float32), "b": np.zeros(3, np.float32)}
    local = kvstore.LocalSteps(kv, weights, sync_every=5, outer_momentum=0.0)
    first = local.steps
    tell_on_entering(kv, "back")  # noqa: F821
    while local.steps < 60:
        if kv.rank == dies and local.steps == 25 and not kv.replaces:
            os.kill(os.getpid(), 9)
        if kv.rank != dies and local.steps == 35:
            wait_for("back")  # noqa: F821
        for array in weights.values():
            array += 1
        local.step(weights)
    local.finish(weights)
    return [kv.rank, first, kv.round, *(float(array.mean()) for array in weights.values())]


@pytest.mark.parametrize("dies", [0, 1])
def test_launch_replaces_a_worker_of_a_job_with_servers(run_job: Any, dies: int) -> None:
    found = run_job(train_60_steps, 3, 2, args={"dies": dies}, options=("--max-restarts", "1")).ok()
    assert [rank for rank, *_ in found] == [0, 1, 2]
    assert [first >= 25 for _, first, *_ in found] == [rank == dies for rank in range(3)]
    assert [rounds for _, _, rounds, *_ in found] == [12] * 3
    means = [mean for *_, w, b in found for mean in (w, b)]
    assert means == pytest.approx([60.0] * 6, abs=0.1), "equal workers, two bits in both directions"


def save_and_load() -> list[float]:
    """Go on from a file after 30 rounds. Rank 0 dies; the two others save, change the value and load it."""
    kv: Any = kvstore.create("dist_sync")
    kv.set_optimizer("sgd", learning_rate=1.0)
    value = np.zeros(10, np.float32)
    kv.broadcast("w", value, out=value)
    if not kv.replaces:
        if kv.rank == 0:
            with kvstore.create("local") as local:
                local.init("w", value)
                local.set_optimizer("sgd", learning_rate=1.0)
                for _ in range(30):
                    local.push("w", np.ones(10, np.float32))
                local.save("begun")
        kv.barrier()
        kv.load("begun")
    found = []
    tell_on_entering(kv, "back")  # noqa: F821
    while kv.round < 50:
        if kv.round == 40 and not kv.replaces:
            wait_for("back")  # noqa: F821
        if kv.rank == 0 and kv.round == 35 and not kv.replaces:
            os.kill(os.getpid(), 9)
        if kv.round == 48 and not kv.replaces:
            kv.save("saved")
            found.append(float(kv.pull("w")[0]))
        if kv.round == 49 and not kv.replaces:
            kv.load("saved")  # the round stays as it is, like that of rank 0, which does not load
            found.append(float(kv.pull("w")[0]))
        kv.pushpull("w", np.ones(10, np.float32), out=value)
    return [*found, float(value[0])]


def test_the_others_save_and_load_after_rank_0_was_replaced(run_job: Any) -> None:
    (last,), *others = run_job(save_and_load, 3, 1, options=("--max-restarts", "1")).ok()
    for saved, loaded, value in others:
        assert saved == loaded < -60
        assert value == last, "who came later ends after the same round"


def train_5_rounds() -> list[Any]:
    """Worker 1 dies when it has done the last round, and the one in its place starts when the others have left."""
    if (FOLDER / "killed").exists():  # noqa: F821
        tell("replaced")  # noqa: F821
        wait_for("left")  # noqa: F821
    kv: Any = kvstore.create("dist_sync")
    kv.set_optimizer("sgd", learning_rate=1.0)
    value = np.zeros(1000, np.float32)
    kv.broadcast("w", value, out=value)
    while kv.round < 5:
        kv.pushpull("w", np.ones(1000, np.float32), out=value)
    if kv.rank == 1 and not kv.replaces:
        tell("killed")  # noqa: F821
        os.kill(os.getpid(), 9)
    found = [kv.replaces, kv.round, float(value.mean())]
    if kv.rank == 0:
        wait_for("replaced")  # noqa: F821  # if this worker exited first, the launcher would restart the whole job
        kv.close()
        tell("left")  # noqa: F821
    return found


def test_worker_that_dies_at_the_very_end_is_replaced_too(run_job: Any) -> None:
    found = run_job(train_5_rounds, 2, 2, options=("--max-restarts", "1")).ok()
    assert found == [[False, 5, -10.0], [True, 5, -10.0]]


def train_in_a_block() -> None:
    """Worker 0 fails at round 13 and is replaced. At the end all crash, after they have left."""
    with kvstore.create("dist_sync") as kv:
        kv.set_optimizer("sgd", learning_rate=1.0)
        value = np.zeros(1000, np.float32)
        kv.broadcast("w", value, out=value)
        best = kv.user_state.get("best", 0)
        tell_on_entering(kv, "back")  # noqa: F821
        while kv.round < 20:
            best = max(best, kv.round) if kv.round < 5 else best  # later steps are worse
            kv.user_state = {"best": best}
            if kv.rank == 0 and kv.round == 13 and not kv.replaces:
                raise ValueError("a fault of the script")
            if kv.round == 15 and not kv.replaces:
                wait_for("back")  # noqa: F821
            kv.pushpull("w", np.ones(1000, np.float32), out=value)
        tell(f"best-{best}-of-{kv.rank}-{kv.replaces}")  # noqa: F821
    os.kill(os.getpid(), 11)


def test_failure_in_a_block_and_a_crash_after_it(run_job: Any) -> None:
    """Who fails in a `with` block has not left in good order; who crashes after it is not missed."""
    folder = str(run_job.root / "saved")
    job = run_job(
        train_in_a_block, 2, 1, options=("--max-restarts", "3", "--checkpoint-dir", folder, "--checkpoint-every", "6")
    )
    told = {path.name for path in (run_job.root / "job0").glob("best-*")}
    assert told == {"best-4-of-0-True", "best-4-of-1-False"}, job.output
    assert "worker 0 exited with code 1; starting a replacement" in job.output
    assert job.code == 128 + 11
    assert "was killed by SIGSEGV after it had left the job" in job.output.splitlines()[-2]
    assert "starts again" not in job.output


def train_without() -> list[Any]:
    """Worker 1 dies after its first round."""
    kv: Any = kvstore.create("dist_sync")
    kv.init("w", np.zeros(1000, np.float32))
    value = np.zeros(1000, np.float32)
    sums, changes = [], list[tuple[int, ...]]()

    def note(ranks: tuple[int, ...]) -> None:
        kv.pull("w")  # it may use the store
        changes.append(ranks)

    kv.on_change(note)
    for _ in range(3):
        kv.pushpull("w", np.full(1000, 2.0**kv.rank, np.float32), out=value)
        sums.append(float(value.mean()))
        if kv.rank == 1:
            os.kill(os.getpid(), 9)
    kv.barrier()  # now both know of the loss
    for _ in range(2):
        kv.pushpull("w", value)
    assert changes == [(0, 2)]
    found = [*sums, *kv.workers]
    kv.barrier()  # and only now may one leave
    return found


def test_launch_goes_on_with_the_workers_that_are_left(run_job: Any) -> None:
    job = run_job(train_without, 3, 1, options=("--min-workers", "2"))
    assert job.code == 128 + 9, "the exit code still tells of the loss"
    assert [job.results[rank] for rank in (0, 2)] == [[7.0, 5.0, 5.0, 0, 2]] * 2
