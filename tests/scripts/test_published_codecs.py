"""`scripts/reproduce 2bit` and `scripts/reproduce qsgd`, at a tiny size."""

from __future__ import annotations

import importlib
import math
import os
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from scripts.bench.network import Link
from scripts.published import bounds
from scripts.published.step_time import Job
from tests.scripts.test_network import needs_root

FAST = Link(2000, 2000, congestion="cubic")
LSTM_MEGABYTES = 4 * (2 * 10_000 * 200 + 10_000 + 2 * 4 * 200 * (2 * 200 + 2)) / 1e6
TINY = ["--steps", "1", "--seeds", "1", "--epochs", "2"]


def command_module(name: str):
    pytest.importorskip("torch")
    return importlib.import_module(f"scripts.published.{name}")


@pytest.fixture
def short_training(monkeypatch):
    """Two steps of the LSTM per epoch, and no further processes that import PyTorch."""
    curves = command_module("curves")
    monkeypatch.setattr(curves, "TRAIN_SEQUENCES", 128)
    monkeypatch.setattr(curves, "ProcessPoolExecutor", lambda *_: ThreadPoolExecutor(1))
    with patch.dict(os.environ):  # starting a server sets variables
        yield


def run(module, folder) -> str:
    result = CliRunner().invoke(module.main, [*TINY, "--out", str(folder)], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def numbers(output: str, start: str) -> list[float]:
    """The cells of the one row that begins with the cells `start`."""
    (row,) = (line for line in output.splitlines() if line.startswith(f"| {start} |"))
    return [float(cell.replace(",", "")) for cell in row.removeprefix(f"| {start} |").split("|")[:-1]]


def test_the_bounds_are_the_papers():
    assert bounds.bounds(2**20, 1) == pytest.approx((1024, 1025, 0.0191), rel=0.002)
    assert bounds.bounds(2**20, 1024) == pytest.approx((1, 2**21, 9), rel=1e-5)


def test_one_level_keeps_the_elements_that_theory_expects_in_a_bucket_of_several_chunks():
    """An element is kept with probability |v_i| / |v|, and then has the magnitude |v|."""
    n = 2**19
    expected = math.sqrt(2 * n / math.pi)
    measured = bounds.measure(n, 1, draws=5)
    assert measured.non_zeros == pytest.approx(expected, rel=0.06)
    assert measured.variance == pytest.approx(expected - 1, rel=0.06)
    assert measured.bits < bounds.bounds(n, 1).bits


@pytest.mark.slow
@needs_root
@pytest.mark.usefixtures("short_training")
def test_two_bit(monkeypatch, tmp_path):
    twobit = command_module("twobit")
    monkeypatch.setattr(twobit, "JOBS", {"LSTM": {"job": Job("LSTM", twobit.TWO_BIT, link=FAST)}})
    # On a busy machine the server may seem far. The codes, nearly all zero, would then be deflated.
    # Measured times could also make plain pulls seem cheaper.
    monkeypatch.setenv("KVSTORE_TIMINGS", '{"step": 1}')
    output = run(twobit, tmp_path)

    assert "kvstore-server launch -n 2 --remote-workers 1 " in output
    *_, sent, received, received_bits = numbers(output, "job")
    assert LSTM_MEGABYTES / 16 < sent < LSTM_MEGABYTES / 13, output
    assert 0 < received < LSTM_MEGABYTES / 6  # lossless pulls
    assert received_bits == pytest.approx(32 * received / LSTM_MEGABYTES, abs=0.02)

    assert numbers(output, "MLP | uncompressed")[0] == 32
    bits, accuracy, _ = numbers(output, "MLP | `2bit`, threshold 0.5")
    assert bits == 2 and accuracy > 30  # guessing gives 10
    assert numbers(output, "LSTM | the same from epoch 2")[0] == (32 + 2) / 2
    assert (tmp_path / "2bit.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.slow
@needs_root
@pytest.mark.usefixtures("short_training")
def test_qsgd(monkeypatch, tmp_path):
    qsgd = command_module("qsgd")
    job = Job("LSTM", None, "workers", beside=True, link=FAST)
    small = {"JOBS": {"job": job}, "ELEMENTS": 2**16, "LEVELS": (4, 256), "CONVEX_WORKERS": 2, "CONVEX_EPOCHS": 9}
    # Each setting with a `pull` codec starts a job, so one is enough.
    small |= {"SETTINGS": qsgd.SETTINGS[:5], "TOP_K_SETTINGS": qsgd.TOP_K_SETTINGS[:1]}
    for name, value in small.items():
        monkeypatch.setattr(qsgd, name, value)
    output = run(qsgd, tmp_path)

    for levels in qsgd.LEVELS:
        row = numbers(output, str(levels))
        assert all(bound / 7 < measured < bound for measured, bound in zip(row[::2], row[1::2], strict=True))
    assert numbers(output, "`elias_dense`") == pytest.approx([3.31, 2.8], abs=0.01)
    assert numbers(output, "`elias_sparse`") == pytest.approx([2.755, 2.8], abs=0.01)

    # A machine pushes half of the model to the other's server, and its own server answers with the other half.
    assert numbers(output, "job")[-3:-1] == pytest.approx([LSTM_MEGABYTES] * 2, rel=0.25)
    bits = [numbers(output, f"MLP with momentum | {width} bits")[0] for width in (2, 4, 8)]
    assert bits == sorted(bits) and bits[-1] < 8.07
    assert numbers(output, 'MLP with momentum | 4 bits, `"pull": "auto"` of weights')[1] > 80  # guessing gives 10
    assert numbers(output, "LSTM | top-k")[0] < 0.44

    theorem, reduced, plain = (numbers(output, row) for row in ("the theorem's bound, 0.9^epoch", "QSVRG", "QSGD"))
    assert all(gap < bound for gap, bound in zip(reduced, theorem, strict=True))
    assert reduced[-1] < plain[-1] / 10
    assert (tmp_path / "qsgd.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.slow
@pytest.mark.usefixtures("short_training")
@pytest.mark.parametrize("pulls_sums", [False, True], ids=["weights", "sums"])
def test_only_the_pull_codec_changes_a_curve_that_is_trained_with_a_server(pulls_sums):
    curves = command_module("curves")

    def accuracies(pulls_sums=False, **pull):
        setting = curves.Setting("", {"type": "qsgd", **pull}, pulls_sums=pulls_sums)
        return curves.train("LSTM with momentum", setting, seed=0, epochs=4)[0]

    without_server = accuracies()
    assert accuracies(pulls_sums, pull="none") == without_server
    assert accuracies(pulls_sums, pull="auto") != without_server


@pytest.mark.slow
@pytest.mark.parametrize("name", ["twobit", "qsgd"])
def test_without_iproute2_nothing_is_done(name, monkeypatch, tmp_path):
    main = command_module(name).main
    monkeypatch.setenv("PATH", str(tmp_path))
    result = CliRunner().invoke(main, ["--out", str(tmp_path / "figures")])
    assert result.exit_code == 1
    assert result.output.startswith("Error: emulating slow links needs root and iproute2: ip is missing")
    assert not (tmp_path / "figures").exists()
