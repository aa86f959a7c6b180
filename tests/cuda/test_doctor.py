"""`gradkv doctor` passes on a sound GPU, and fails on one that decodes or encodes wrongly."""

import functools
import os
import sys

import pytest

from kvstore.server import doctor
from kvstore.server.doctor import Verdict
from kvstore.server.launch.processes.gpus import find_gpus

pytestmark = [pytest.mark.gpu, pytest.mark.fresh_processes]

FAULTY_WORKER = """
from kvstore.bindings.huggingface import doctor_worker
from kvstore.compression.batched.batch import Batch
encode, decode = Batch.encode, Batch.decode
{}
doctor_worker.main()
"""
WRONG_DECODING = "Batch.decode = lambda *args: (decode(*args), args[3][:1].add_(1e-6))"
WRONG_ENCODING = "Batch.encode = lambda self, flat, *rest: encode(self, 0.9 * flat, *rest)"
RUN_JOB = doctor.run_job


@functools.cache
def job_on_the_host():
    return RUN_JOB(doctor.job_environment(os.environ, find_gpus(os.environ)), 300, cpu_offload=True)


@pytest.mark.parametrize(
    ("fault", "verdict", "texts"),
    [
        ("", Verdict.PASSED, ["worker 1, GPU", "worker 1, host", "identical adapters", "plan --gpu-codec"]),
        (WRONG_DECODING, Verdict.FAILED, ["the global weights on cuda:0 differ from the host's"]),
        (WRONG_ENCODING, Verdict.FAILED, ["adapters that differ by"]),
    ],
    ids=["sound", "decoding", "encoding"],
)
def test_the_verdict(fault, verdict, texts, monkeypatch, forked_trainers):
    pytest.importorskip("peft")

    def run_job(*args, cpu_offload):
        return job_on_the_host() if cpu_offload else RUN_JOB(*args, cpu_offload)

    monkeypatch.setenv("KVSTORE_KERNELS", "auto")
    monkeypatch.setattr(doctor, "run_job", run_job)
    monkeypatch.setattr(doctor, "WORKER", (sys.executable, "-c", FAULTY_WORKER.format(fault)))
    found, report = doctor.diagnose(300, print)
    assert found is verdict, report
    assert all(text in report for text in texts), report
