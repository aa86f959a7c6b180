"""The tables of `scripts/bench/round.py`, and its checks of results."""

import numpy as np
import pytest
from click.testing import CliRunner

import kvstore
from scripts.bench import round as benchmark
from scripts.bench.round_worker import PERIOD, Case, Job, expected_result, gradient_period


def printed_rows(arguments):
    result = CliRunner().invoke(benchmark.main, arguments, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return [line for line in result.output.splitlines() if line.startswith("| ")]


@pytest.fixture
def modelled_times(monkeypatch):
    """Replace jobs by a model: packed keys take 10 ms, 10,000 keys 300 and others 25. Another checkout takes double."""

    def run_job(job, against, into):
        for case in job.cases:
            median = 10 if case.calls == "packed" else 300 if case.load == "small10000" else 25
            into.rounds_ms[case] += [0, median * (2 if job.system == "other" else 1), 9000]

    monkeypatch.setattr(benchmark, "run_job", run_job)


def test_the_table_names_a_missing_peer_and_compares_with_another_checkout(modelled_times, monkeypatch, tmp_path):
    monkeypatch.setattr(benchmark, "MPI", tmp_path / "absent")
    (tmp_path / "old").mkdir()
    options = ["--load", "lora", "--only", "MPI|gradkv, uncompressed", "--against", str(tmp_path / "old")]
    assert printed_rows(["table", *options]) == [
        "| ms per round | LoRA's 420 keys |",
        "| Open MPI's all-reduce | missing |",
        "| gradkv, uncompressed | 25.0 (0.50x) |",
        "| old, uncompressed | 50.0 |",
        "| gradkv, uncompressed, packed into one key by the caller | 10.0 (0.50x) |",
        "| old, uncompressed, packed into one key by the caller | 20.0 |",
    ]


def test_ratios_are_to_the_packed_key_and_to_a_thousand_keys(modelled_times):
    rows = printed_rows(["ratios", "--codec", "raw"])
    assert "| uncompressed, LoRA's 420 keys, NumPy | 10.0 | 25.0 (2.50x) | 25.0 (2.50x) | 25.0 (2.50x) |" in rows
    assert rows[-1] == "| uncompressed | 25.0 | 300 (12.00x) |"


def test_options_before_a_command_are_refused():
    refused = CliRunner().invoke(benchmark.main, ["--rounds", "1", "table"])
    assert refused.exit_code == 2 and "put the options after `table`" in refused.output


def test_the_expected_result_of_2bit_follows_the_residuals():
    size = PERIOD + 3
    gradient = np.resize(gradient_period(0, size), size)
    with kvstore.create("device") as store:
        store.set_gradient_compression({"type": "2bit", "threshold": 0.5})
        store.init(0, np.zeros(size, np.float32))
        for rounds in (1, 2, 3):
            expected = expected_result(Job("ours", "2bit", (), warm=0, workers=1), size, rounds)
            assert np.array_equal(store.pushpull(0, gradient), expected)


@pytest.mark.slow
def test_a_real_job_gives_the_expected_result_in_every_form_of_calls():
    forms = (*benchmark.CALLS, "packed", *(f"pushpull-{spelling}" for spelling in benchmark.SPELLINGS))
    job = Job("ours", "2bit", tuple(Case("mlp", form, rounds=2) for form in forms), warm=1, blocks=2)
    found = benchmark.measure([job], repeat=1, against=None)[job]
    assert {case: len(times) for case, times in found.rounds_ms.items()} == dict.fromkeys(job.cases, 4)
