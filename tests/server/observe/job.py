"""What the scheduler of an invented job knows at one time after another."""

from __future__ import annotations

from kvstore.network.messages import ProcessStatus, Status
from kvstore.network.report import KeyGroup, Report
from kvstore.server.observe.history import JobHistory
from kvstore.shared_types import Role
from kvstore.values.progress import LoggedMetrics

GROUP = KeyGroup("layer", "2bit", 1000, 4000, 250, 0.5, 1.25)


def worker(rank: int, report: Report | None, state: str = "active", age: float = 0.5) -> ProcessStatus:
    return ProcessStatus(Role.WORKER, rank, state, age, "", "host", 7, report)


def status(*processes: ProcessStatus) -> Status:
    return Status(
        sequence=0, role=Role.SCHEDULER, rank=0, job="job", num_workers=len(processes), num_servers=1,
        processes=list(processes),
    )  # fmt: skip


def report(second: float, round: int, waited: float = 0.0, **more: object) -> Report:
    """Of a worker that pushes 1 MB a round, a sixteenth of the raw gradient."""
    fields = {
        "raw_bytes": round * 16_000_000,
        "raw_pulled_bytes": round * 16_000_000,
        "sent": {"eden": round * 1_000_000},
        "pulled_bytes": round * 2_000_000,
    }
    return Report(seconds=second, round=round, wait_seconds=waited, **{**fields, **more})  # type: ignore[arg-type]


def history(slow: bool = False, workers: int = 3) -> JobHistory:
    """After a minute with workers that make two rounds a second; with `slow`, all wait for worker 1."""
    made = JobHistory()
    for second in range(61):
        waits = [0.1 if rank == 1 or not slow else 0.6 for rank in range(workers)]
        loss = {"loss": 1 / (1 + second)}
        made.add(
            status(
                *(
                    worker(rank, report(second, 2 * second, wait * second, logged=loss, groups=[GROUP] * (rank == 0)))
                    for rank, wait in enumerate(waits)
                )
            ),
            100.0 + second,
        )
    return made


def diverged(name: str = "loss") -> JobHistory:
    """`history`, after worker 1 has logged NaN under `name`."""
    made, logged = history(), LoggedMetrics()
    logged.add({name: float("nan")})
    nan = report(61, 122, 6.1, logged=logged.take(), non_finite=logged.non_finite)
    made.add(status(worker(0, report(61, 122, 6.1)), worker(1, nan), worker(2, report(61, 122, 6.1))), 161.0)
    return made
