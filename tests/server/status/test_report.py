"""Tables of the command: what they show, and that text from other processes cannot drive a terminal."""

from __future__ import annotations

import json
import re

import msgspec
import pytest

from kvstore.compression.registry import codec_named, known_names
from kvstore.errors import OperationTimeoutError
from kvstore.network.messages import ProcessStatus, Status
from kvstore.optimizer.spec import make_spec, spec_to_json
from kvstore.server.status.ask import Finding, JobStatus
from kvstore.server.status.report import (
    compression_summary,
    optimizer_summary,
    print_codecs,
    print_findings,
    print_status,
    status_json,
)
from kvstore.server.tables import ratio, size
from kvstore.shared_types import Role

ENDPOINT = "tcp://[::1]:4711|ipc:///run/x#0123456789abcdef"
SCHEDULER = Status(
    sequence=1, role=Role.SCHEDULER, rank=0, job="job-1", num_workers=2, num_servers=2,
    processes=[
        ProcessStatus(Role.WORKER, 1, "active", 1.25, "", "host-b", 22),
        ProcessStatus(Role.SERVER, 0, "active", 0.5, ENDPOINT, "host-\x1b[2Ja", 11),
    ],
)  # fmt: skip
SERVER = Status(
    sequence=1, role=Role.SERVER, rank=0, job="job-1", num_workers=2, num_servers=2,
    keys=["w[red]", 5],
    per_key={
        "chunks": [2, 1], "elements": [1000, 10], "rounds": [7, 3], "raw_bytes": [4_000_000, 0],
        "received_bytes": [250_000, 0], "sent_share": [0.2151, 1.0], "pulled_bytes": [500_000, 0],
    },
    totals={
        "keys": 2, "elements": 1010, "rounds": 7, "raw_bytes": 4_000_000, "received_bytes": 250_000,
        "sent_share": 0.215, "pulled_bytes": 500_000,
    },
    optimizer=spec_to_json(make_spec("sgd", learning_rate=0.5, momentum=0.9)),
    compression='{"params": {"type": "2bit"}}',
)  # fmt: skip
JOB = JobStatus(SCHEDULER, {0: SERVER, 1: OperationTimeoutError("no answer within 5 s")})


@pytest.fixture(autouse=True)
def wide(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "200")


def cells(out: str) -> list[list[str]]:
    """Tables without lines: columns are two spaces or more apart."""
    return [re.split(r"\s{2,}", line.strip()) for line in out.splitlines()]


def test_status_tables(capsys: pytest.CaptureFixture[str]) -> None:
    print_status(JOB, keys=True)
    rows = cells(capsys.readouterr().out)
    assert ["Job job-1: 2 workers, 2 servers"] in rows
    assert ["worker 1", "active", "1.2 s ago", "host-b", "22"] in rows
    assert ["server 0", "active", "0.5 s ago", "host-?[2Ja", "11", "tcp://[::1]:4711"] in rows
    assert ["1 worker", "missing"] in rows
    assert ["0", "2", "1010", "7", "4.00 MB", "250.0 kB", "16.0 x", "21.5 %", "500.0 kB"] in rows
    assert ["server 1: no answer within 5 s"] in rows
    assert ["'w[red]'", "0", "1000", "7", "250.0 kB", "16.0 x", "21.5 %"] in rows
    assert ["5", "0", "10", "3", "0 B", "-", "-"] in rows


def test_settings_are_said_once(capsys: pytest.CaptureFixture[str]) -> None:
    print_status(JobStatus(SCHEDULER, {0: SERVER, 1: SERVER}), keys=True)
    lines = capsys.readouterr().out.splitlines()
    assert [line for line in lines if "sgd" in line or "2bit" in line] == [
        "optimizer: sgd learning_rate=0.5 wd=0.0 rescale_grad=1.0 momentum=0.9",
        "compression: 2bit",
    ]
    assert max(map(len, lines)) <= 80


def test_settings_that_differ_name_their_servers(capsys: pytest.CaptureFixture[str]) -> None:
    other = msgspec.structs.replace(SERVER, compression=None)
    print_status(JobStatus(SCHEDULER, {0: SERVER, 1: other, 2: SERVER}), keys=False)
    lines = capsys.readouterr().out.splitlines()
    assert "compression: 2bit (server 0, 2)" in lines
    assert "compression: none (server 1)" in lines


def test_keys_are_listed_on_request_only(capsys: pytest.CaptureFixture[str]) -> None:
    print_status(JOB, keys=False)
    assert "w[red]" not in capsys.readouterr().out


def test_balance_of_servers(capsys: pytest.CaptureFixture[str]) -> None:
    def received(count: int) -> Status:
        return Status(
            sequence=1, role=Role.SERVER, rank=0, job="", num_workers=1, num_servers=2, totals={"received_bytes": count}
        )

    print_status(JobStatus(SCHEDULER, {0: received(300), 1: received(100)}), keys=False)
    assert "The busiest server received 1.50 times the mean" in capsys.readouterr().out


def test_status_json() -> None:
    found = json.loads(status_json(JOB))
    process = found["scheduler"]["processes"][1]
    assert (process["role"], process["rank"], process["state"]) == ("server", 0, "active")
    assert found["servers"]["0"]["totals"]["received_bytes"] == 250_000
    assert found["servers"]["0"]["keys"][1] == {
        "key": 5, "chunks": 1, "elements": 10, "rounds": 3, "raw_bytes": 0, "received_bytes": 0, "sent_share": 1.0,
        "pulled_bytes": 0,
    }  # fmt: skip
    assert "per_key" not in found["servers"]["0"]
    assert found["servers"]["1"] == {"error": "no answer within 5 s"}


def test_findings(capsys: pytest.CaptureFixture[str]) -> None:
    print_findings(
        [
            Finding(Role.SCHEDULER, 0, True, "answers"),
            Finding(Role.SERVER, 1, False, "nothing listens at tcp://[::1]:1", "is it\x1b[2J running?"),
        ]
    )
    assert capsys.readouterr().out.splitlines() == [
        "ok   scheduler: answers",
        "FAIL server 1: nothing listens at tcp://[::1]:1",
        "     is it?[2J running?",
    ]


def test_every_codec_and_parameter_is_listed(capsys: pytest.CaptureFixture[str]) -> None:
    print_codecs()
    codecs, per_codec, shared = (
        cells(part)[2:] for part in capsys.readouterr().out.partition("\n\n")[2].strip().split("\n\n")
    )
    assert [row[0] for row in codecs] == known_names()
    rows = {row[0]: row for row in codecs}
    assert (rows["2bit"][1], rows["none"][1]) == ("2.00", "32.00")
    assert rows["2bit"][2].startswith("2-bit compression")
    assert rows["2bit"][2].endswith("(biased, contraction, linear, error feedback)")
    assert next(row[2] for row in codecs if row[0] == "topk").endswith("(biased, contraction, error feedback)")
    assert ["2bit", "threshold", "auto", "a finite number > 0 or auto"] in per_codec
    assert ["warmup_rounds", "0", "an integer >= 0"] in shared
    assert ["momentum", "0.0", "a finite number >= 0 and < 1"] in shared
    assert ["momentum", "0.9", "a finite number >= 0 and < 1"] in per_codec  # dgc's
    parameters = sum(len(codec_named(name).params.__struct_fields__) for name in known_names())
    assert len(per_codec) - 1 + len(shared) * len(known_names()) == parameters


def test_names_stay_whole_where_the_output_is_narrow_or_no_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("COLUMNS")
    monkeypatch.setattr("sys.__stdout__", None)  # as in a pipe
    print_codecs()
    out = capsys.readouterr().out
    assert max(map(len, out.splitlines())) <= 80
    assert "…" not in out
    assert "warmup_stages" in out


@pytest.mark.parametrize(
    ("setting", "text"),
    [
        (None, "none"),
        ("null", "none"),
        ('{"params": {"type": "2bit", "threshold": "auto"}, "per_key": []}', "2bit"),
        (
            '{"params": {"type": "2bit", "threshold": "0.25", "min_elements": "9"}, "per_key": [["*.bias", {}]]}',
            "2bit threshold=0.25 min_elements=9 (1 key patterns)",
        ),
        ('{"params": {"type": "of the future"}}', '{"params": {"type": "of the future"}}'),
        ("something else", "something else"),
    ],
)
def test_compression_summary(setting: str | None, text: str) -> None:
    assert compression_summary(setting) == text


@pytest.mark.parametrize(
    ("setting", "text"),
    [
        (None, "none"),
        (
            spec_to_json(make_spec("adam", lr_mult={"*.bias": 2}, schedule={"name": "cosine", "max_update": 9})),
            "adam learning_rate=0.001 wd=0.0 rescale_grad=1.0 beta1=0.9 beta2=0.999 epsilon=1e-08 "
            'lr_mult={"*.bias":2.0} schedule={"name":"cosine",',
        ),
        ("of the future", "of the future"),
    ],
)
def test_optimizer_summary(setting: str | None, text: str) -> None:
    assert optimizer_summary(setting).startswith(text)


@pytest.mark.parametrize(
    ("count", "text"),
    [(0, "0 B"), (999, "999 B"), (1000, "1.00 kB"), (1.5e6, "1.50 MB"), (4e18, "4000.0 PB")],
)
def test_size(count: float, text: str) -> None:
    assert size(count if isinstance(count, int) else float(count)) == text


@pytest.mark.parametrize(("raw", "received", "text"), [(160, 10, "16.0 x"), (0, 10, "0.0 x"), (5, 0, "-")])
def test_ratio(raw: int, received: int, text: str) -> None:
    assert ratio(raw, received) == text


def test_staleness_is_shown_by_powers_of_two(capsys: pytest.CaptureFixture[str]) -> None:
    counts = [(0, 5), (1, 1), (3, 2), (4, 1), (9, 1)]
    print_status(JobStatus(SCHEDULER, {0: msgspec.structs.replace(SERVER, staleness=counts)}), keys=False)
    out = capsys.readouterr().out.split("Staleness of")[1]
    assert cells(out)[2:] == [
        ["age in updates", "pushes", "share"],
        ["0", "5", "50.0%"],
        ["1", "1", "10.0%"],
        ["3 to 4", "3", "30.0%"],
        ["9 to 16", "1", "10.0%"],
    ]
    print_status(JOB, keys=False)
    assert "Staleness" not in capsys.readouterr().out


def test_vacant_slots_are_not_workers(capsys: pytest.CaptureFixture[str]) -> None:
    vacant = [ProcessStatus(Role.WORKER, rank, "vacant", 9.0, "", "", 0) for rank in (0, 2)]
    scheduler = msgspec.structs.replace(SCHEDULER, num_workers=3, processes=[*SCHEDULER.processes, *vacant])
    print_status(JobStatus(scheduler, {}), keys=False)
    rows = [row[0] for row in cells(capsys.readouterr().out) if "worker" in row[0]]
    assert rows == ["Job job-1: 1 worker, 2 servers, 2 vacant slots", "worker 1"]
