"""Counts of operations and copies on the pretend device. `pytest -s` shows them."""

import subprocess

from tests.simulator.pretend_support import skip_without_pretend_device


def run(preloaded, module, root):
    skip_without_pretend_device()
    command = [*preloaded, "-m", f"tests.compression.batched.{module}"]
    result = subprocess.run(command, cwd=root, capture_output=True, text=True, timeout=110, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_a_bucket_takes_few_operations_whatever_its_tensors_with_and_without_float64(preloaded, pytestconfig):
    table = run(preloaded, "on_pretend", pytestconfig.rootpath)
    print(table)  # noqa: T201


def test_pushes_copy_only_encoded_bytes_and_equal_those_of_the_host(preloaded, pytestconfig):
    print(run(preloaded, "pushes_on_pretend", pytestconfig.rootpath))  # noqa: T201
