"""The report for owners of a GPU, and the benchmark that it runs. Stand-ins take the place of the GPUs."""

import sys
from unittest.mock import MagicMock

import pytest
from click.testing import CliRunner

from scripts.bench import kernels
from scripts.tools import gpu_report
from scripts.tools.gpu_report import Library
from tests.compression.conftest import cuda_files_on_host
from tests.simulator import pretend_cupy

__all__ = ["cuda_files_on_host"]
pytestmark = pytest.mark.slow
GOOD = "def test_good(): pass\n"
SKIPPED = "def test_skipped(): pytest.skip('no CuPy')\n"
BAD = "def test_bad(): raise ValueError('wrong bits')\n"


def test_without_a_gpu_it_says_so_and_fails(monkeypatch):
    broken = MagicMock()
    broken.cuda.runtime.getDeviceCount.side_effect = RuntimeError("cudaErrorInsufficientDriver")
    monkeypatch.setitem(sys.modules, "torch", None)
    monkeypatch.setitem(sys.modules, "cupy", broken)
    result = CliRunner().invoke(gpu_report.main)
    assert result.exit_code == 1 and result.stdout.startswith("## gradkv on a GPU: NO GPU FOUND")
    assert "torch: not installed\ncupy: RuntimeError: cudaErrorInsufficientDriver" in result.stdout
    assert "### Tests" not in result.stdout


@pytest.mark.parametrize(
    ("tests", "benchmark", "code", "expected"),
    [
        (GOOD + SKIPPED, 0, 0, [": passed", "1 passed, 0 failed, 1 skipped\nskipped 1: no CuPy", "--device cuda"]),
        (GOOD + BAD, 0, 1, ["### Tests: FAILED", "test_bad: ValueError: wrong bits"]),
        (SKIPPED, 3, 1, ["no test ran on a GPU", "### Kernel benchmark, cuda: FAILED"]),
    ],
    ids=["passed", "failed", "nothing ran"],
)
def test_the_verdict_follows_the_results(tmp_path, monkeypatch, tests, benchmark, code, expected):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests" / "test_some.py").write_text(f"import pytest\npytestmark = pytest.mark.{'gpu'}\n{tests}")
    (tmp_path / "tests" / "test_other.py").write_text("import a_package_that_is_missing")
    (tmp_path / "bench.py").write_text(f"import sys; print(*sys.argv[1:]); sys.exit({benchmark})")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setattr(gpu_report, "ROOT", tmp_path)
    monkeypatch.setattr(gpu_report, "BENCHMARK", tmp_path / "bench.py")
    monkeypatch.setattr(gpu_report, "find_libraries", lambda: [Library(["  cuda:0 Some GPU"], "cuda")])
    result = CliRunner().invoke(gpu_report.main)
    assert result.exit_code == code, result.output
    assert all(text in result.stdout for text in [*expected, "cuda:0 Some GPU", "numpy "]), result.stdout


@pytest.mark.parametrize("device", ["cupy", "cpu"])
def test_the_benchmark_times_every_codec(device, cuda_files_on_host):
    if device == "cpu":
        pytest.importorskip("torch", reason="PyTorch is not installed")
    with pretend_cupy.installed(cuda_files_on_host):
        names, _, ratios = (list(column.cells) for column in kernels.device_table(device, 16_384, 1).columns)
    assert names[2:] == [f"{codec} {way}" for codec in kernels.ON_DEVICES for way in ("encode", "decode")]
    assert ratios[0] == "1.0"
