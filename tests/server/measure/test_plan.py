"""Predictions of `kvstore-server plan`, checked by hand-made sums."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest
from click.testing import CliRunner

from kvstore.server.cli import cli
from kvstore.server.measure import cpu_times, launched, plan
from kvstore.server.measure.coding import GpuTimes
from kvstore.server.measure.every_step import codec_hook
from kvstore.server.measure.plan import HEADERS, CodecCost, EveryStepMethod, PlannedJob, recommended, verdict, ways

SLOW = PlannedJob(
    workers=4, elements=12.5e6, step=0.4, bandwidth=12.5e6 * HEADERS, latency=0.0
)  # 100 Mbit/s of payload
TWO_BITS = CodecCost(share=1 / 16)
AUTO = {"auto": (TWO_BITS, TWO_BITS)}


def every_step(job: PlannedJob, codecs: dict[str, tuple[CodecCost, CodecCost]]) -> list[EveryStepMethod]:
    return [way for way in ways(job, codecs) if isinstance(way, EveryStepMethod)]


def seconds(job: PlannedJob) -> dict[str, float]:
    return {way.name: way.seconds(job) for way in every_step(job, AUTO)}


def test_a_step_takes_what_its_busiest_link_carries() -> None:
    """50 MB of gradients: 75 MB over a link of 12.5 MB/s are 6 s, beside the forward pass, a third of 0.4 s."""
    found = seconds(SLOW)
    assert found["DistributedDataParallel"] == pytest.approx(6 + 0.4 / 3 + 0.14, abs=1e-3), (
        "half of backward fills a bucket"
    )
    assert found["servers, raw"] == pytest.approx(6 + 0.4 / 3)
    assert found["servers, auto"] == pytest.approx(6 / 16 + 0.4 / 3)


def test_the_hook_sends_what_servers_do_unless_it_has_to_all_gather() -> None:
    codecs = {**AUTO, "topk": (replace(TWO_BITS, two_stages=False), CodecCost())}
    found = {way.name: way.bytes for way in every_step(replace(SLOW, workers=8), codecs)}
    assert found["codec_hook, auto"] == found["servers, auto"] == 2 * 7 / 8 * 50e6 / 16
    assert found["codec_hook, topk"] == 7 * 50e6 / 16


@pytest.mark.parametrize(("workers", "longer"), [(2, 1.0), (3, 1.2)])
def test_the_hook_is_slower_than_its_bytes_where_streams_share_a_link(workers: int, longer: float) -> None:
    found = seconds(replace(SLOW, workers=workers, step=0.0, latency=0.0))
    assert found["codec_hook, auto"] / found["servers, auto"] == pytest.approx(longer)


def test_backward_hides_an_exchange_that_is_shorter_except_for_the_last_bucket() -> None:
    found = seconds(replace(SLOW, bandwidth=1.25e9 * HEADERS))
    assert found["servers, raw"] == pytest.approx(0.4)
    assert found["DistributedDataParallel"] == pytest.approx(0.4 + 1.5 * (25 << 20) / 1.25e9)


def test_only_the_last_batch_of_an_accumulation_hides_the_exchange() -> None:
    assert seconds(replace(SLOW, accumulation=4))["servers, raw"] == pytest.approx(6 + 0.3 + 0.1 / 3)


def rounds(job: PlannedJob) -> dict[str, float]:
    return {way.name: way.round_seconds(job) for way in ways(job, AUTO)}


@pytest.mark.parametrize(("elements", "buckets"), [(5e6, 1), (25 << 20, 4)])
def test_ddp_needs_round_trips_for_each_bucket_and_our_methods_do_not(elements: float, buckets: int) -> None:
    """At this rate a connection's first window covers a round trip, so there is no slow start."""
    near, far = (rounds(replace(SLOW, elements=elements, bandwidth=1e5, latency=latency)) for latency in (0.0, 0.1))
    assert far["DistributedDataParallel"] - near["DistributedDataParallel"] == pytest.approx(0.6 * buckets)
    assert far["PowerSGD hook, rank 4"] - near["PowerSGD hook, rank 4"] == pytest.approx(1.8)
    assert far["servers, raw"] - near["servers, raw"] == pytest.approx(0.2)
    assert far["codec_hook, auto"] - near["servers, auto"] == pytest.approx(0.2)


@pytest.mark.parametrize(
    ("mbit", "latency", "loss", "one", "many"),
    [(100, 0.06, 0, 100, 100), (100, 0.15, 0.001, 3.5, 100), (20, 0.04, 0.005, 5.0, 20), (500, 0.15, 0, 160, 500)],
    ids=["continent", "ocean", "home", "long-fat"],
)
def test_loss_and_the_window_limit_one_connection(
    mbit: int, latency: float, loss: float, one: float, many: int
) -> None:
    job = PlannedJob(2, 1e6, 1.0, mbit * 125e3 * HEADERS, latency, loss)
    assert [job.throughput(count) / 125e3 for count in (1, 64)] == pytest.approx([one, many], rel=0.01)


def test_across_an_ocean_only_many_connections_fill_the_link() -> None:
    job = replace(SLOW, workers=2, latency=0.15, loss=0.001)
    found = rounds(job)
    assert found["DistributedDataParallel"] == pytest.approx(50e6 / (3.5 * 125e3), rel=0.01)
    # 0.25 s of bytes and two trips; half a trip of slow start; 1295 packets in flight lose one in 73 % of the rounds.
    assert found["servers, auto"] == found["codec_hook, auto"] == pytest.approx(0.25 + 0.15 * 3.24, abs=0.002)
    assert "latency and packet loss would limit" in verdict(ways(job, AUTO), job)


def test_the_workers_of_a_machine_share_one_link_and_cross_it_once() -> None:
    single, shared = replace(SLOW, workers=2), replace(SLOW, workers=8, per_machine=4)
    one, four = ({way.name: way.bytes for way in every_step(job, AUTO)} for job in (single, shared))
    assert four.pop("DistributedDataParallel") == 1.75 * one.pop("DistributedDataParallel")
    assert four.pop("PowerSGD hook, rank 4") == pytest.approx(1.75 * one.pop("PowerSGD hook, rank 4"))
    assert four.pop("fp16 hook") == 1.75 * one.pop("fp16 hook")
    assert four == one
    output = CliRunner().invoke(cli, ["plan", "--workers", "8", "--gpus-per-machine", "4"]).output
    assert "8 workers on 2 machines" in output


def test_the_slower_direction_decides() -> None:
    slower = seconds(replace(SLOW, bandwidth=2.5e6))
    assert seconds(replace(SLOW, download=2.5e6)) == seconds(replace(SLOW, bandwidth=2.5e6, download=1e9)) == slower


def test_powersgd_is_never_recommended() -> None:
    job = replace(SLOW, bandwidth=1e5)
    found = every_step(job, AUTO)
    assert min(found, key=lambda way: way.seconds(job)).name == "PowerSGD hook, rank 4"
    assert recommended(found, job).name == "codec_hook, auto"


def test_the_command_takes_loss_and_unequal_rates() -> None:
    options = ["plan", "--rtt", "40", "--loss", "0.5%", "--upload", "20mbit", "--workers", "2", "--params", "10M"]
    output = " ".join(CliRunner().invoke(cli, options, catch_exceptions=False).output.split())
    assert "links of 20 Mbit/s up, 100 Mbit/s down and 40 ms with 0.5% packet loss" in output
    assert "One TCP connection carries only 5 Mbit/s" in output
    assert "One TCP connection" not in CliRunner().invoke(cli, ["plan"], catch_exceptions=False).output


@pytest.mark.parametrize(
    ("option", "text", "error"),
    [
        ("--loss", "0.01", "could mean 0.01% or 1%"),
        ("--loss", "100%", "less than 100%"),
        ("--loss", "-1%", "at least 0%"),
        ("--loss", "some", "a percentage such as 0.1%"),
        ("--upload", "0mbit", "--upload"),
        ("--download", "", "--download"),
        ("--gpus-per-machine", "3", "divides the 4 --workers"),
        ("--gpus-per-machine", "4", "two or more machines"),
    ],
)
def test_a_wrong_link_is_refused(option: str, text: str, error: str) -> None:
    done = CliRunner().invoke(cli, ["plan", option, text])
    assert done.exit_code and error in " ".join(done.output.split())


@pytest.fixture
def fixed_merge_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(launched, "measure_merge", lambda: 2e-9)


@pytest.mark.usefixtures("fixed_merge_time")
@pytest.mark.parametrize(
    ("bandwidth", "name"),
    [
        (1.25e9, "DistributedDataParallel"),
        (400e6, "DistributedDataParallel"),  # 82 % of the hook's speed-up
        (370e6, "codec_hook, auto"),  # DDP has 79 % of it
        (25e6, "codec_hook, auto"),  # it computes less of the time than local steps, but reaches a loss sooner
        (2.5e6, "local steps, auto"),
    ],
)
def test_recommends_the_simplest_method_that_is_about_as_fast(bandwidth: float, name: str) -> None:
    job = replace(SLOW, bandwidth=bandwidth, latency=0.001)
    found = ways(job, AUTO)
    assert recommended(found, job).name == name
    assert verdict(found, job).startswith(f"Recommended: {name.replace('steps, auto', 'steps')}: ")


@pytest.mark.usefixtures("fixed_merge_time")
@pytest.mark.parametrize(
    ("latency", "step", "name"),
    [(0.004, 10, "codec_hook, auto"), (0.005, 10, "local steps, auto"), (0.005, 100, "DistributedDataParallel")],
)
def test_distant_machines_get_local_steps_unless_ddp_keeps_them_busy(latency: float, step: float, name: str) -> None:
    job = replace(SLOW, latency=latency, step=step)
    assert recommended(ways(job, AUTO), job).name == name


def run_plan(options: str) -> str:
    done = CliRunner().invoke(cli, f"plan {options}", catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return " ".join(done.output.split())


@pytest.mark.parametrize("gpu", ["", "--gpu-codec 1000GB/s,1000GB/s"])
def test_two_machines_at_10_gbit_keep_plain_ddp_however_fast_the_codec_is(gpu: str) -> None:
    output = run_plan(f"--workers 2 --params 125M --step-time 0.5s --bandwidth 10Gbit/s --latency 0.2ms {gpu}")
    assert "Recommended: DistributedDataParallel" in output and "1.6 times the throughput" in output


@pytest.mark.usefixtures("fixed_merge_time")
def test_says_if_one_machine_is_faster() -> None:
    slow, fast = (replace(SLOW, bandwidth=bandwidth) for bandwidth in (1e6, 1e9))
    assert "one machine alone is faster" in verdict(every_step(slow, AUTO), slow)
    assert "one machine alone" not in verdict(ways(fast, AUTO), fast)


def test_the_fp16_hook_sends_half_of_what_ddp_does() -> None:
    found = {way.name: way.bytes for way in every_step(SLOW, {})}
    assert found["fp16 hook"] == found["DistributedDataParallel"] / 2 == 37.5e6


@pytest.mark.parametrize(("workers", "pull_share"), [(2, 0.1), (4, 0.3), (16, 1.0)])
def test_servers_forward_the_payloads_of_few_workers(workers: int, pull_share: float) -> None:
    job = replace(SLOW, workers=workers)
    found = {way.name: way for way in ways(job, {"qsgd": (CodecCost(share=0.1), CodecCost())})}
    assert found["servers, qsgd"].bytes == pytest.approx((workers - 1) / workers * 50e6 * (0.1 + pull_share))
    assert found["local steps, qsgd"].pull.share == 1


def test_a_worker_decodes_forwarded_payloads_only_from_the_servers_of_other_hosts() -> None:
    """The server decodes two pushes of half of the model, and so does the worker for the other half."""
    job = replace(SLOW, workers=2)
    (way,) = (
        way
        for way in every_step(job, {"qsgd": (CodecCost(0.1, decode=1e-9), CodecCost())})
        if way.name == "servers, qsgd"
    )
    assert way.computing == pytest.approx(plan.HANDLING_FACTOR * 50e6 * 2e-9)


TIMED = CodecCost(share=1 / 16, encode=4e-10, decode=2e-10)


def test_on_a_gpu_the_hook_encodes_and_decodes_but_the_servers_way_only_encodes() -> None:
    job, push = replace(SLOW, workers=2), replace(TIMED, gpu=GpuTimes(encode=4e-11, decode=1e-11))
    found = {way.name: (way.computing, way.gpu_computing) for way in every_step(job, {"auto": (push, TIMED)})}
    size = plan.HANDLING_FACTOR * 50e6
    assert found["codec_hook, auto"] == pytest.approx((0, size * (4e-11 + 2 * 1e-11)))
    assert found["servers, auto"] == pytest.approx((size * (2e-10 + 4e-10 / 2 + 2e-10), size * 4e-11))


def test_backward_hides_only_the_work_of_another_processor() -> None:
    job = replace(SLOW, workers=2, bandwidth=1e18)
    on_gpu = replace(TIMED, gpu=GpuTimes(TIMED.encode, TIMED.decode))
    coding = plan.HANDLING_FACTOR * 50e6 * (4e-10 + 2 * 2e-10)
    assert codec_hook(job, "auto", TIMED).seconds(job) == pytest.approx(0.4)
    assert codec_hook(job, "auto", on_gpu).seconds(job) == pytest.approx(0.4 + coding)
    assert codec_hook(job, "auto", TIMED).seconds(replace(job, trains_on_cpu=True)) == pytest.approx(0.4 + coding)


def test_a_cpu_that_trains_also_copies_the_gradients_and_the_bytes_on_the_link() -> None:
    """A pass over the 50 MB takes 0.05 s. Two workers send all of them, or half after two conversions."""
    job = replace(SLOW, workers=2, bandwidth=1e18, trains_on_cpu=True, copy_seconds=1e-9)
    assert seconds(job)["DistributedDataParallel"] == pytest.approx(0.4 + 0.05 * (2 + 7))
    assert seconds(job)["fp16 hook"] == pytest.approx(0.4 + 0.05 * (2 + 2 + 7 / 2))
    assert seconds(job)["codec_hook, auto"] == pytest.approx(0.4 + 0.05 * (2 + 1 + 7 / 16)), "it also divides the sum"
    assert seconds(replace(job, trains_on_cpu=False))["fp16 hook"] == pytest.approx(0.4)


def test_the_command_times_copies_for_a_cpu_that_trains(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cpu_times, "measure_copy", lambda: 1e-9)
    assert "DistributedDataParallel 1.400" in run_plan("--workers 2 --bandwidth 100TB/s --latency 0 --device cpu")


def test_the_rates_of_a_gpu_apply_only_to_auto() -> None:
    times = plan.parse_gpu_times("20GB/s, 40GB/s")
    assert times == (5e-11, 2.5e-11)
    codecs = plan.measure_codecs(["2bit", "auto"], 2, times)
    assert {name: push.gpu for name, (push, _) in codecs.items()} == {"2bit": None, "auto": times}


def test_the_command_predicts_with_the_rates_of_a_gpu() -> None:
    """One encoding and two decodings of 100 MB take 1 s, and the handling half as much again."""
    output = run_plan("--workers 2 --step-time 10s --bandwidth 100TB/s --latency 0 --gpu-codec 200MB/s,400MB/s")
    assert "codec_hook, auto 11.500" in output and "the hook also decodes on the GPU" in output


@pytest.mark.parametrize(("options", "text"), [("", "run on a GPU"), ("--device cpu", "they add to each step")])
def test_the_command_says_that_codec_times_are_this_cpus(options: str, text: str) -> None:
    output = run_plan(options)
    assert "Codec times were measured on this CPU" in output and text in output


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("--gpu-codec 20GB/s", "the rates of encoding and of decoding"),
        ("--gpu-codec 1GB/s,2GB/s,3GB/s", "the rates of encoding and of decoding"),
        ("--gpu-codec 20GB/s,", "a rate such as"),
        ("--gpu-codec 0GB/s,1GB/s", "a rate above 0"),
        ("--gpu-codec nan,1GB/s", "a rate such as"),
        ("--gpu-codec 20G,30G", "20Gbit/s or 20GB/s"),
        ("--gpu-codec 20GB/s,30GB/s --codec qsgd", "Add --codec auto"),
        ("--gpu-codec 20GB/s,30GB/s --device cpu", "leave out either"),
    ],
)
def test_wrong_rates_of_a_gpu_are_refused(options: str, error: str) -> None:
    done = CliRunner().invoke(cli, f"plan {options}")
    message = " ".join(done.stderr.split())
    assert done.exit_code == 2 and "--gpu-codec" in message and error in message


def test_a_small_model_on_a_fast_network_stays_with_what_it_has() -> None:
    job = replace(SLOW, elements=5e6, bandwidth=12.5e9)
    assert recommended(ways(job, AUTO), job).name == "DistributedDataParallel"


def test_nothing_is_offered_that_would_be_refused() -> None:
    output = CliRunner().invoke(cli, ["plan", "--codec", "ef21"]).output
    assert "servers, ef21" in output and "codec_hook, ef21" not in output and "codec_hook(" not in output
    assert "single keys" in " ".join(CliRunner().invoke(cli, ["plan", "--codec", "none"]).output.split())


@pytest.mark.parametrize(
    ("option", "text", "value"),
    [
        *(("params", text, 7e9) for text in ("7e9", "7B", "7bn", "7000", "7000000000", "7,000,000,000")),
        *(("latency", text, 50) for text in ("50", "50 ms", "0.05s")),
        *(("loss", text, 0.02) for text in ("2%", "2 %", "2")),
        *(("step_time", text, 0.5) for text in (".5", "500ms")),
    ],
)
def test_options_take_units_and_bare_numbers_keep_their_own(option: str, text: str, value: float) -> None:
    context = cli.commands["plan"].make_context("plan", [f"--{option.replace('_', '-')}", text])
    assert context.params[option] == value


def test_an_ambiguous_bandwidth_names_the_choices() -> None:
    assert "100Mbit/s or 100MB/s" in CliRunner().invoke(cli, ["plan", "--bandwidth", "100M"]).output


def test_says_when_the_processors_are_the_limit() -> None:
    slow = CodecCost(1 / 16, encode=1e-8, decode=1e-8)
    found = ways(SLOW, {"auto": (slow, slow)})
    assert "encoding and decoding would limit utilization to" in verdict(found, SLOW)


def test_the_command_reads_units_and_knows_that_2bit_pulls_levels() -> None:
    options = ["plan", "--bandwidth", "8mbit", "--latency", "0.05s", "--params", "10000k", "--codec", "2bit"]
    output = CliRunner().invoke(cli, options, catch_exceptions=False).output
    assert "8 Mbit/s and 50 ms, 10 million parameters" in output
    found = re.search(r"servers, 2bit\D+([\d.]+)", output)
    assert found and float(found[1]) == pytest.approx(30 * (2 + 4) / 32 * HEADERS + 0.1 + 0.5 / 3, abs=0.9)
    assert "a duration >= 0" in CliRunner().invoke(cli, ["plan", "--latency", "-3"]).output


def test_a_large_model_is_counted_in_billions_and_a_tiny_share_is_not_zero() -> None:
    output = CliRunner().invoke(cli, ["plan", "--bandwidth", "1mbit", "--params", "7B"], catch_exceptions=False).output
    assert "7 billion parameters" in output and "under 1%" in output and " 0%" not in output


def test_the_command_ends_with_the_code_to_write() -> None:
    done = CliRunner().invoke(cli, ["plan", "--bandwidth", "10mbit", "--params", "12.5"], catch_exceptions=False)
    assert done.exit_code == 0
    assert "LocalSteps(model, optimizer=optimizer, sync_every=" in " ".join(done.output.split())


@pytest.mark.parametrize(
    ("option", "text", "error"),
    [("--latency", "soon", "'soon', allowed"), ("--params", "many", "'many', allowed"), ("--params", "0", "means 0")],
)
def test_an_invalid_amount_is_refused(option, text, error):
    result = CliRunner().invoke(cli, ["plan", option, text])
    assert result.exit_code == 2 and error in result.stderr


def test_a_doubtful_parameter_count_and_heavy_packet_loss_are_pointed_out():
    result = CliRunner().invoke(cli, ["plan", "--params", "500000", "--loss", "6%"])
    assert "for 500,000 parameters, write 0.5M" in result.stderr
    assert "Above 5 % packet loss" in result.stdout


def test_plan_imports_the_modules_that_it_is_given(tmp_path):
    module = tmp_path / "codec_for_plan.py"
    module.write_text("from pathlib import Path\nPath(__file__).with_suffix('.seen').touch()\n")
    assert "Recommended" in run_plan(f"--import {module}")
    assert module.with_suffix(".seen").exists()
