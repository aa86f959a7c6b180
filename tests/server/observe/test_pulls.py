"""The note that suggests lossy pulls."""

from __future__ import annotations

import pytest

from kvstore.network.report import Report
from kvstore.server.observe.pulls import PullNote

MODEL = 47_000_000


def size(bits):
    """Return the model's bytes at so many bits per element."""
    return round(MODEL * bits / 32)


def notes(
    pulled=MODEL, sent=MODEL // 16, waits=(3.9, 3.9), model=MODEL, is_remote=True, exempt=0, local=0, plain_rounds=0
):
    """Return by round what is said in 20 rounds of 4 s. Worker 0 is on the servers' host.

    `exempt` bytes are pushed and pulled uncompressed, beside `sent` and `pulled`. `local` bytes are pulled from the
    worker's own host. In the first `plain_rounds`, a worker pulls the weights and an optimizer's state.
    """
    note, total, said = PullNote(), 0, {}
    for round in range(1, 21):
        total += 3 * model if round <= plain_rounds else pulled + exempt + local
        reports = {
            rank: Report(
                seconds=4.0 * round, round=round, wait_seconds=wait * round, push_seconds=0.3 * round,
                raw_bytes=model * round, sent={"qsgd": sent * round, "none": exempt * round},
                raw_pulled_bytes=model * round, pulled_bytes=total, local_pulled_bytes=local * round,
                is_remote=is_remote and rank > 0,
            )
            for rank, wait in enumerate(waits)
        }  # fmt: skip
        if text := note.take(reports):
            said[round] = text
    return said


def test_it_is_said_once_and_names_the_remedy_and_its_price():
    ((round, text),) = notes(sent=size(3.3), pulled=size(23), waits=[3.9] * 8).items()
    assert round == 7
    assert "pushes take 10 % of their uncompressed size" in text
    assert "take 72 % (33.8 MB per round), and it waits for 90 % of the time" in text
    assert '"pull": "auto"' in text and "lossy" in text


@pytest.mark.parametrize(
    "job",
    [
        pytest.param({}, id="plain pulls"),
        pytest.param({"sent": size(4.06), "pulled": size(3 * 4.06)}, id="4 workers with 4 bits"),
        pytest.param({"sent": size(2), "pulled": size(8)}, id="8 workers with 2bit"),
        pytest.param({"sent": size(0.43), "pulled": size(11)}, id="32 workers with top-k"),
    ],
)
def test_jobs_whose_traffic_would_halve_are_told(job):
    assert list(notes(**job)) == [7]


@pytest.mark.parametrize(
    "job",
    [
        pytest.param({"sent": MODEL}, id="nothing is compressed"),
        pytest.param({"sent": size(4.06), "pulled": size(4.06)}, id="2 workers with 4 bits"),
        pytest.param({"sent": size(16), "pulled": size(16)}, id="2 workers with fp16"),
        pytest.param({"sent": size(2), "pulled": size(4)}, id="7 workers with 2bit"),
        pytest.param({"sent": size(0.43), "pulled": size(5.5)}, id="lossy pulls with many short vectors"),
        pytest.param({"sent": size(0.3), "pulled": size(12), "exempt": size(8)}, id="exempt keys take the time"),
        pytest.param({"pulled": size(2), "plain_rounds": 5}, id="first lossless pulls"),
        pytest.param({"waits": (1.0, 1.0)}, id="computing takes longer"),
        pytest.param({"waits": (0.4, 3.9)}, id="a straggler"),
        pytest.param({"is_remote": False}, id="one host"),
        pytest.param({"model": 16_000, "sent": 1000, "pulled": 16_000}, id="round trips take the time"),
    ],
)
def test_other_jobs_are_told_nothing(job):
    assert notes(**job) == {}


def test_plain_pulls_from_a_server_on_the_workers_own_host_do_not_count():
    assert notes(sent=size(4.06), pulled=size(4.06) // 2, local=MODEL // 2) == {}
    assert notes(pulled=0, local=MODEL) == {}

    (text,) = notes(sent=size(3.3), pulled=size(23) // 2, local=MODEL // 2).values()
    assert "take 72 % (16.9 MB per round)" in text
