"""A job of two machines resumes from the disks that a release has left, in the state that this release restored."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

import pytest

from kvstore.checkpoint.format import USER_STATE, read_header
from kvstore.checkpoint.periodic import latest_whole
from kvstore.values.progress import DESCRIPTION, LEDGER, SCHEDULE
from tests.launched import Commands
from tests.resume.two_machines import ARCHIVES, MACHINES, PROGRAM, SAMPLES, resume, start_job, unpack

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not find_spec("transformers"), reason="it needs transformers")]

RELEASES = sorted(path.name.partition(".")[0] for path in ARCHIVES.glob("*.tar.xz"))
OLDEST = "c137161"
"""Version 0.4.0 saved no description, no round length and no state of the framework."""


@pytest.mark.parametrize("release", RELEASES)
def test_a_recording_has_the_formats_of_its_release(release: str, tmp_path: Path) -> None:
    """Otherwise a state that was never saved would pass for one that is restored."""
    first, joiner = (unpack(release, tmp_path)["starts"][machine] for machine in MACHINES)
    checkpoint = latest_whole(tmp_path / "first/saved")
    entries = read_header(checkpoint.part(0)).extra[USER_STATE]
    assert LEDGER in entries
    assert not checkpoint.worker_file(1).exists()
    assert len(list(tmp_path.glob(f"joiner/state/*/{checkpoint.worker_file(1).name}"))) == 1
    assert first["momentum"] and joiner["momentum"] and first["momentum"] != joiner["momentum"]
    if release != OLDEST:
        assert {DESCRIPTION, SCHEDULE} <= entries.keys()
        assert first["logged_steps"] and joiner["logged_steps"]
        assert first["sync_every"] > 3  # the length in a new job


@pytest.mark.parametrize("release", RELEASES)
def test_both_machines_continue_where_the_release_did(release: str, preloaded: list[str], tmp_path: Path) -> None:
    expected = unpack(release, tmp_path)
    reports = resume(preloaded, tmp_path, expected["sync_every"], expected["steps"])
    del expected["starts"]["joiner"]["noise"]  # from 0.7.0 on, a joiner seeds its generators anew in every step
    for machine, start in expected["starts"].items():
        for name, value in start.items():
            assert reports[machine]["start"][name] == pytest.approx(value, abs=1e-6), f"{machine}: {name}"
        assert reports[machine]["end"]["step"] == expected["steps"]
        assert reports[machine]["end"]["weights"] == reports["first"]["end"]["weights"] != start["weights"]


@pytest.mark.parametrize("release", [release for release in RELEASES if release != OLDEST])
def test_the_description_of_a_release_refuses_other_data(release: str, preloaded: list[str], tmp_path: Path) -> None:
    expected = unpack(release, tmp_path)
    with Commands() as commands:
        program = [*preloaded, PROGRAM, expected["sync_every"], SAMPLES - 1, expected["steps"]]
        launcher, _ = start_job(commands, tmp_path, program)
        output = launcher.finish(code=1)
    assert f"differs from that of its checkpoint: it has len(dataset)={SAMPLES - 1}, not {SAMPLES}" in output
