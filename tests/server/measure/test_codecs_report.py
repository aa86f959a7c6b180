"""The command bench-codec and its two forms of output."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from kvstore.server.cli import cli
from kvstore.server.measure.codecs import CodecMeasurement, bench_json, print_bench

FIGURES = [
    CodecMeasurement("none", 32, 0, 0.1, 0.1, 4000, 4000),
    CodecMeasurement("2bit", 2, 0.75, 0.2, 0.1, 250, 4000),
    CodecMeasurement("broken", error="ValueError: no"),
]


def test_the_table_says_all_and_the_verdict(capsys: pytest.CaptureFixture[str]) -> None:
    print_bench(FIGURES, 1000.0, "1kB")
    text = capsys.readouterr().out
    lines = text.splitlines()[2:]
    assert [line.split()[:3] for line in lines[:2]] == [["2bit", "2.000", "2.000"], ["none", "32.000", "32.000"]]
    assert "500.0 ms" in lines[0]
    assert "broken failed: ValueError: no" in lines
    assert "0.0 million elements at 1kB" in text
    assert "Compression helps at this bandwidth: 2bit" in text


def test_programs_get_numbers() -> None:
    found = json.loads(bench_json(FIGURES, 1000.0))
    assert [row["name"] for row in found["codecs"]] == ["2bit", "none", "broken"]
    assert found["codecs"][0]["round_seconds"] == 0.5
    assert (found["bandwidth"], found["workers"]) == (1000, 2)
    assert found["codecs"][0] == {
        "name": "2bit", "bits": 2, "nmse": 0.75, "encode_seconds": 0.2, "decode_seconds": 0.1, "sent_bytes": 250,
        "raw_bytes": 4000, "unfit": "", "error": "", "round_seconds": 0.5, "pull_form": "payloads", "pull_bits": 2,
        "pulled_bytes": 250, "pull_nmse": 0,
    }  # fmt: skip


def test_auto_saves_in_both_directions_and_lossless_pulls_grow_with_the_workers(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", np.random.default_rng(0).standard_normal((512, 512)))
    options = ["--array", str(tmp_path / "x.npy"), "--codec", "auto", "--codec", "qsgd", "--bandwidth", "1kbit"]
    result = CliRunner().invoke(cli, ["bench-codec", *options, "--workers", "4", "--json"])
    rows = {row["name"]: row for row in json.loads(result.stdout)["codecs"]}
    assert rows["auto"]["round_seconds"] / rows["none"]["round_seconds"] == pytest.approx(2.07 / 32, rel=0.02)
    assert rows["auto"]["pull_nmse"] == pytest.approx(0.133, rel=0.1)
    assert rows["qsgd"]["pulled_bytes"] == 3 * rows["qsgd"]["sent_bytes"]


def test_the_command_measures_a_file(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", np.random.default_rng(0).standard_normal((50, 60)))
    options = [
        "bench-codec",
        "--array",
        str(tmp_path / "x.npy"),
        "--codec",
        "eden,bits=4",
        "--json",
        "--bandwidth",
        "1kbit",
    ]
    result = CliRunner().invoke(cli, [*options, "--repeats", "1"])
    assert result.exit_code == 0, result.stdout
    found = json.loads(result.stdout)
    assert sorted(row["name"] for row in found["codecs"]) == ["eden bits=4", "none"]
    assert found["verdict"].startswith("Compression helps at this bandwidth: eden bits=4")


@pytest.mark.parametrize(
    ("options", "text"),
    [(["--bandwidth", "much"], "is 'much', allowed"), (["--codec", "3bit"], "type '3bit'. Available"),
     (["--array", "x.npy", "--model", "resnet50"], "not both"), (["--workers", "0"], "--workers")],
)  # fmt: skip
def test_wrong_options_are_told(options: list[str], text: str) -> None:
    result = CliRunner().invoke(cli, ["bench-codec", *options])
    assert result.exit_code == 2
    assert text in result.stderr


def test_the_command_measures_random_gradients_by_default(monkeypatch):
    monkeypatch.setattr("kvstore.server.measure.codecs.resnet50_shapes", lambda: [(200, 300), (40_000,)])
    result = CliRunner().invoke(cli, ["bench-codec", "--codec", "2bit", "--repeats", "1"])
    assert result.exit_code == 0 and "0.1 million elements" in result.stdout


def test_a_gradient_of_zeros_has_no_threshold(tmp_path):
    np.save(tmp_path / "x.npy", np.zeros(100))
    result = CliRunner().invoke(cli, ["bench-codec", "--array", str(tmp_path / "x.npy"), "--codec", "2bit"])
    assert "thresholds of 0 to 0" in result.stdout, result.output
