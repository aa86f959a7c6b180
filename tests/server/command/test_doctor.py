"""`gradkv doctor`: its verdicts, and its real jobs. tests/cuda/test_doctor.py has those on a GPU."""

import os
import re
import shlex
import sys
import tomllib

import numpy as np
import pytest
from click.testing import CliRunner

from kvstore.server import doctor, doctor_codec
from kvstore.server.cli import cli
from kvstore.server.doctor import DoctorJobResult, DoctorWorkerResult, Verdict
from kvstore.server.doctor_codec import CodecRates
from kvstore.server.doctor_cupy import CupyReport, _pip_command
from kvstore.server.launch.processes.gpus import find_gpus
from kvstore.server.measure.plan import parse_gpu_times
from tests.launched import ROOT

ON_HOST = {"round": 5.0}


def run_doctor(*options):
    result = CliRunner().invoke(cli, ["doctor", *options], standalone_mode=False, catch_exceptions=False)
    return result.return_value or result.exit_code, result.stdout


def job(values=(1, 1, 1), **fields):
    usual = {"has_gpu": True, "losses": (4, 3), "milliseconds": ON_HOST | {"check_device": 1.0}}
    adapters = [{"lora_A": np.full(4, 100.0), "lora_B": np.full(4, float(value))} for value in values]
    return DoctorJobResult([DoctorWorkerResult("a device", **usual | fields)] * 2, adapters)


@pytest.mark.parametrize(
    ("jobs", "gpus", "kernels", "verdict", "text"),
    [
        ([job(), job()], 1, "", "PASSED", "identical adapters"),
        ([job([1.001] * 3), job()], 1, "", "PASSED", "differ by 0.1%"),
        ([job([1.02] * 3), job()], 1, "", "FAILED", "differ by 2%"),
        ([job([np.nan] * 3), job()], 1, "", "FAILED", "a different adapter"),
        ([job(), DoctorJobResult(error="it crashed")], 1, "", "FAILED", "it crashed"),
        ([job([1, 1.001, 1])], 1, "", "FAILED", "worker 1 has a different adapter"),
        ([job([1, 1, 1.001])], 1, "", "FAILED", "the checkpoint directory has a different adapter"),
        ([job(losses=(4, 3.9))], 1, "", "FAILED", "did not learn"),
        ([job(milliseconds={})], 1, "", "FAILED", "without rounds"),
        ([job(fault="a wrong copy")], 1, "", "FAILED", "a wrong copy"),
        ([job(milliseconds=ON_HOST, has_gpu=False)], 0, "", "PASSED", "no CUDA or ROCm GPU"),
        ([job(milliseconds=ON_HOST, has_gpu=False)], 1, "", "INCOMPLETE", "PyTorch cannot use it"),
        ([job(milliseconds=ON_HOST)], 0, "numpy", "INCOMPLETE", "KVSTORE_KERNELS=numpy"),
        ([job(milliseconds=ON_HOST, no_room="it is full")], 1, "auto", "INCOMPLETE", "it is full"),
    ],
)
def test_verdicts(jobs, gpus, kernels, verdict, text):
    found, reason = doctor.judge(jobs, gpus, kernels)
    assert found is Verdict[verdict]
    assert text in reason


def test_the_job_gets_one_gpu_and_nothing_of_another_job():
    given = {"CUDA_VISIBLE_DEVICES": "3,5", "KVSTORE_KERNELS": "numpy", "PATH": "/bin"}
    others = dict.fromkeys(["KVSTORE_SECRET", "KVSTORE_TOKEN", "KVSTORE_RESUME", "DMLC_PS_ROOT_URI", "RANK"], "1")
    found = doctor.job_environment(given | others, find_gpus(given))
    assert {name: found[name] for name in given | others if name in found} == given | {"CUDA_VISIBLE_DEVICES": "3"}


@pytest.mark.parametrize(
    ("has_gpu", "program", "cc", "warns"),
    [(True, "gcc", None, False), (True, "icx", "icx", False), (True, "icx", None, True), (True, "gcc", "icx", True),
     (False, "icx", None, False)],
)  # fmt: skip
def test_a_gpu_without_a_c_compiler_gets_a_warning(monkeypatch, tmp_path, has_gpu, program, cc, warns):
    (tmp_path / program).touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("CC", cc) if cc else monkeypatch.delenv("CC", raising=False)
    monkeypatch.setattr(doctor, "NEEDED", ())
    monkeypatch.setattr(doctor, "run_job", lambda *_, **__: job(has_gpu=has_gpu))
    monkeypatch.setattr(doctor, "time_codec", lambda *_: [])
    code, report = run_doctor()
    assert (code, "install gcc" in report) == (0, warns)


@pytest.mark.parametrize(
    ("found", "is_timed"),
    [(job(), True), (job(fault="a wrong copy"), False), (job(milliseconds=ON_HOST, has_gpu=False), False)],
)
def test_only_a_gpu_that_passed_has_its_codec_timed(monkeypatch, found, is_timed):
    monkeypatch.setattr(doctor, "NEEDED", ())
    monkeypatch.setattr(doctor, "run_job", lambda *_, **__: found)
    monkeypatch.setattr(doctor, "time_codec", lambda *_: CodecRates(20e9, 30e9).describe())
    assert ("gradkv plan --gpu-codec 20GB/s,30GB/s\n" in run_doctor()[1]) == is_timed


@pytest.mark.parametrize("rate", [1.23e4, 4.56e10, 1.5e12])
def test_plan_reads_the_rates_as_the_doctor_prints_them(rate):
    option = CodecRates(rate, 2 * rate).describe()[-1].partition("--gpu-codec ")[2]
    assert parse_gpu_times(option) == pytest.approx((1 / rate, 0.5 / rate), rel=1e-6, abs=0)


@pytest.mark.slow
@pytest.mark.parametrize(("device", "text"), [("cpu", "gradkv plan --gpu-codec"), ("nowhere", "was not timed")])
def test_the_process_that_times_the_codec(monkeypatch, device, text):
    pytest.importorskip("torch")
    monkeypatch.setattr(doctor, "CODEC_TIMER", (sys.executable, "-m", doctor_codec.__name__, device))
    assert text in "\n".join(doctor.time_codec(os.environ, 300))


def test_a_missing_package_is_named(monkeypatch):
    monkeypatch.setattr(doctor, "NEEDED", ("numpy", "absent"))
    code, report = run_doctor()
    assert code == 3
    assert "packages are missing: pip install absent\n" in report
    assert f"numpy {np.__version__}" in report


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "timeout", "texts"),
    [
        ("raise SystemExit('no' + ' driver')", "5min", ["no driver", "the job exited with code 1"]),
        ("import signal; signal.pause()", "2s", ["did not end within 2 s"]),
    ],
)
def test_a_job_that_crashes_or_hangs_fails(program, timeout, texts, monkeypatch):
    monkeypatch.setattr(doctor, "NEEDED", ())
    monkeypatch.setattr(doctor, "WORKER", (sys.executable, "-c", program))
    code, report = run_doctor("--timeout", timeout)
    assert code == 1
    assert all(text in report for text in texts), report


@pytest.mark.slow
@pytest.mark.fresh_processes
def test_a_machine_without_a_gpu_passes(monkeypatch, tmp_path):
    pytest.importorskip("peft")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.chdir(tmp_path)
    code, report = run_doctor()
    assert code == 0, report
    rows = re.findall(r"^worker \d, host(.*) to ", report, re.MULTILINE)
    assert [[float(cell) > 0 for cell in row.split()[:6]] for row in rows] == [[True] * 5 + [False]] * 2, report
    assert list(tmp_path.iterdir()) == []


PASSED_CUPY = CupyReport("14", devices=["a device"], differing={"device": [], "dist_sync": []})


@pytest.mark.parametrize(
    ("error", "report", "gpus", "has_torch", "before", "verdict", "text"),
    [
        ("", PASSED_CUPY, 1, True, "PASSED", "PASSED", "before; the stores give NumPy's results"),
        ("", PASSED_CUPY, 1, True, "FAILED", "FAILED", "before;"),
        ("", PASSED_CUPY, 1, True, "INCOMPLETE", "INCOMPLETE", "before;"),
        ("", PASSED_CUPY, 1, False, "INCOMPLETE", "PASSED", "Fine-tuning was not checked"),
        ("", CupyReport(differing={"device": ["raw/1000"]}), 1, True, "INCOMPLETE", "FAILED", "for raw/1000"),
        ("", CupyReport(on_host="it is full"), 1, True, "PASSED", "INCOMPLETE", "on the host: it is full"),
        ("", CupyReport(no_gpu="an old driver"), 1, True, "PASSED", "INCOMPLETE", "an old driver"),
        ("", CupyReport(no_gpu="no driver"), 0, True, "PASSED", "PASSED", "before"),
        ("", CupyReport(no_gpu="no driver"), 0, False, "INCOMPLETE", "INCOMPLETE", "before"),
        ("", CupyReport(no_compiler="why", install="pip x"), 1, True, "PASSED", "INCOMPLETE", "run `pip x`"),
        ("it crashed", CupyReport(), 0, True, "PASSED", "FAILED", "with CuPy, it crashed"),
    ],
)
def test_verdicts_with_cupy(error, report, gpus, has_torch, before, verdict, text):
    cupy = doctor.judge_cupy(DoctorJobResult(error=error), report, gpus)
    found, reason = doctor.with_cupy(Verdict[before], "before", cupy, has_torch)
    assert found is Verdict[verdict]
    assert text in reason


@pytest.mark.parametrize("cuda", [12, 13])
def test_the_advice_installs_what_the_extra_adds_to_cupy(cuda):
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    _cupy, *compiler = extras[f"cuda{cuda}"]
    assert shlex.split(_pip_command("14.0.0", cuda)) == ["pip", "install", *compiler]
    assert shlex.split(_pip_command("13.6.0", cuda)) == ["pip", "install", *compiler, f"cupy-cuda{cuda}x>=14"]
