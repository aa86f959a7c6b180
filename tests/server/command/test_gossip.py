"""The command `simulate-gossip`, and the options of others that make a gossip job."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from kvstore.config import Config
from kvstore.server import cli as cli_module
from kvstore.server.cli import cli
from kvstore.server.launch.plan import LaunchPlan


def run(*options: str) -> Result:
    return CliRunner().invoke(cli, ["simulate-gossip", "--rounds", "50", *options])


def test_compares_three_ways_of_pairing() -> None:
    result = run("-n", "8", "--compare", "--variant", "paper", "--b-thres", "2.5")
    assert result.exit_code == 0 and result.output.startswith("8 workers, matrix uniform")
    rows = [line for line in result.output.splitlines() if line.endswith(" s")]
    assert [row.split()[0] for row in rows] == [
        "adaptive",
        "random",
        "ring",
    ]


@pytest.mark.slow
def test_reads_speeds_and_draws(tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    (tmp_path / "speeds.csv").write_text("0,2,3\n2,0,4\n3,4,0\n")
    result = run("--matrix", str(tmp_path / "speeds.csv"), "-o", str(tmp_path / "a.png"))
    assert result.exit_code == 0 and result.output.startswith("3 workers, matrix speeds.csv")
    assert (tmp_path / "a.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize(
    ("options", "text"),
    [
        (("--t-thres", "2"), "t_thres"),
        (
            ("--b-thres", "fast"),
            "'b_thres' is 'fast', allowed: a rate such as 100Mbit/s, 1gbit, 12.5MB/s or 10MiB/s, or auto",
        ),
        (("-o", "missing/a.png"), "'missing' does not exist"),
        (("--matrix", "unifrm"), "expected uniform, cities or"),
        (("--matrix", "speeds.csv", "-n", "5"), "has bandwidths for 2 workers, not 5"),
    ],
)
def test_wrong_options_are_named(
    options: tuple[str, ...], text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("speeds.csv").write_text("0,2\n2,0\n")
    result = run(*options)
    assert result.exit_code == 2 and text in result.output


def test_scheduler_of_a_gossip_job_needs_no_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    found: list[tuple[Config, Path | None]] = []

    def record(
        config: Config, ready_fd: int | None = None, journal: Path | None = None, page: int | None = None
    ) -> int:
        found.append((config, journal))
        assert page is None
        return 7

    monkeypatch.setattr(cli_module, "_run_scheduler", record)
    environment = {"DMLC_NUM_WORKER": "3", "DMLC_NUM_SERVER": ""}
    options = ["scheduler", "--gossip", "--port", "0", "--journal", "a.json", "--dashboard", "off"]
    assert CliRunner().invoke(cli, options, env=environment).exit_code == 7
    ((config, journal),) = found
    assert (config.num_workers, config.num_servers, journal) == (3, 0, Path("a.json"))
    by_environment = {"DMLC_ROLE": "scheduler", "DMLC_PS_ROOT_URI": "127.0.0.1", "DMLC_PS_ROOT_PORT": "4711"}
    counts = {"DMLC_NUM_WORKER": "2", "DMLC_NUM_SERVER": "0"}
    assert CliRunner().invoke(cli, [], env=by_environment | counts).exit_code == 7
    assert (found[1][0].num_workers, found[1][0].root_port, found[1][1]) == (2, 4711, None)
    result = CliRunner().invoke(cli, ["scheduler", "-n", "3", "-s", "1", "--port", "0", "--journal", "a.json"])
    assert result.exit_code == 2 and "requires --gossip" in result.output


def test_launch_of_a_gossip_job_has_no_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    found: list[LaunchPlan] = []

    def record(plan: LaunchPlan, **_: object) -> int:
        found.append(plan)
        return 7

    monkeypatch.setattr("kvstore.server.launch.supervisor.supervise", record)
    assert (
        CliRunner().invoke(cli, ["launch", "--gossip", "-n", "3", "--max-restarts", "2", "--", "true"]).exit_code == 7
    )
    assert (found[0].gossip, found[0].workers, found[0].servers, found[0].restarts) == (True, 3, 0, 2)
    result = CliRunner().invoke(cli, ["launch", "--gossip", "-n", "3", "-s", "2", "--", "true"])
    assert result.exit_code == 2 and "a gossip job has no servers" in result.output
