"""Settings as people type them: units, letter case, spaces, and the messages for what is ambiguous."""

from datetime import timedelta
from decimal import Decimal

import pytest

import kvstore
from kvstore.compression.registry import label, parse_params
from kvstore.config import checked_level, environment_of, read_config
from kvstore.errors import ConfigError, OperationTimeoutError, ParameterError
from kvstore.gossip.settings import read_gossip_settings
from kvstore.optimizer.spec import make_spec
from kvstore.runtime.handle import Handle
from kvstore.units import AmbiguousError, read_count, read_duration, read_number, read_rate, read_size

AMOUNTS = {
    read_number: {".5": 0.5, " 60 ": 60, "7e9": 7e9, "1_000": 1000, "124,000,000": 124e6, "0,125": 0.125, "1,5": 1.5},
    read_count: {"7B": 7e9, "7bn": 7e9, "1.5 B": 1.5e9, "125M": 125e6, "300k": 3e5, "7e9": 7e9, "2 million": 2e6},
    read_size: {"4096": 4096, "4MiB": 4 << 20, "4 mib": 4 << 20, "12mb": 12e6, "0.1 GB": 1e8, "64Ki": 65536},
    read_rate: {
        "1gbit": 125e6, "1GBIT": 125e6, "100 Mbps": 12.5e6, "100 Mb/s": 12.5e6, "100mb": 12.5e6, "100MB/s": 1e8,
        "100MBps": 1e8, "100 MB / S": 1e8, "10MiB/s": 10 << 20, "1e9 bit/s": 125e6, "2 Mbytes/sec": 2e6, "8b": 1,
    },
    read_duration: {
        "500ms": 0.5, "60s": 60, ".5": 0.5, " 50 MS ": 0.05, "250\N{MICRO SIGN}s": 25e-5, "2 min": 120, "1e3": 1000,
        "1h30m": 5400, "1m 30s": 90, "01:30:00": 5400, "5e-1s": 0.5,
    },
}  # fmt: skip


@pytest.mark.parametrize("read", AMOUNTS)
def test_amounts(read):
    assert {text: read(text) for text in AMOUNTS[read]} == {
        text: Decimal(str(amount)) for text, amount in AMOUNTS[read].items()
    }


@pytest.mark.parametrize("read", AMOUNTS)
def test_nonsense_is_refused(read):
    for text in ("", "fast", "nan", "inf", "1.2.3", "1,2,3", "5 apples", "1 2", "1e9999", "1:30", "1h30"):
        with pytest.raises(ValueError, match=r"^a "):
            read(text)


@pytest.mark.parametrize(
    ("read", "text", "choices"),
    [
        (read_rate, "100M", "100Mbit/s or 100MB/s"),
        (read_rate, "1g", "1Gbit/s or 1GB/s"),
        (read_rate, "100", "100Mbit/s or 100MB/s"),
        (read_rate, "100MBPS", "100Mbit/s or 100MB/s"),
        (read_rate, "10mib/s", "10Mibit/s or 10MiB/s"),
        (read_size, "4M", "4MB or 4MiB"),
        (read_duration, "1,500 ms", "1500 or 1.500"),
    ],
)
def test_ambiguous_input_names_the_choices(read, text, choices):
    with pytest.raises(AmbiguousError, match=choices):
        read(text)


def test_variables_and_keywords_take_units_any_case_and_spaces():
    typed = {
        "KVSTORE_TIMEOUT": "60s ", "KVSTORE_JOIN_TIMEOUT": "15 min", "KVSTORE_HEARTBEAT": ".5",
        "KVSTORE_RATE_LIMIT": "100mbit", "KVSTORE_TRANSPORT": "TCP", "KVSTORE_MESSAGE_BYTES": "8MiB",
        "KVSTORE_CHECKSUM": " Yes", "KVSTORE_DASHBOARD": "OFF", "DMLC_ROLE": "Server ", "DMLC_NUM_WORKER": " 2 ",
        "DMLC_NODE_HOST": "node1\r", "KVSTORE_RETRY": " ", "KVSTORE_CHUNK_ELEMENTS": "64k",
    }  # fmt: skip
    assert read_config(typed, (), dead_after=timedelta(minutes=1), progress=False) == read_config(
        {}, (), timeout=60, join_timeout=900, heartbeat=0.5, rate_limit=12.5, transport="tcp", message_bytes=8 << 20,
        checksum=True, dashboard="off", role="server", num_workers=2, node_host="node1", chunk_elements=64_000,
        dead_after=60, progress="off",
    )  # fmt: skip
    assert read_config({}, (), rate_limit="12.5").rate_limit == 12.5
    assert read_gossip_settings({"KVSTORE_GOSSIP_B_THRES": "8 Mbit/s"}).b_thres == 1
    assert read_gossip_settings({}, b_thres=" Auto").b_thres == "auto"
    assert checked_level(" Warn ") == "WARNING"
    assert kvstore.create(" Local ").type == "local"


def test_keywords_reach_other_processes_with_their_meaning():
    passed = read_config(environment_of(timeout=timedelta(days=1), dashboard=False, progress=False), ())
    assert (passed.timeout, passed.dashboard_port, passed.progress) == (86400, None, "off")


@pytest.mark.parametrize(
    ("variable", "value", "text"),
    [
        ("KVSTORE_RATE_LIMIT", "100M", "100Mbit/s or 100MB/s"),
        ("KVSTORE_TIMEOUT", "60MB", "a duration such as"),
        ("KVSTORE_TIMEOUT", "-1s", r"> 0 .*\(in seconds\)"),
        ("KVSTORE_CHECKPOINT_EVERY", "5m", "'checkpoint_every' is '5m', allowed: an integer"),  # not 5 million rounds
    ],
)
def test_a_wrong_unit_is_refused(variable, value, text):
    with pytest.raises(ParameterError, match=f"{variable}.*{text}"):
        read_config({variable: value}, ())


def test_a_timeout_argument_takes_a_duration():
    for timeout in ("1ms", timedelta(milliseconds=1)):
        with pytest.raises(OperationTimeoutError, match=r"0\.001 s"):
            Handle("pull").wait(timeout)


@pytest.mark.parametrize(
    ("typed", "standard"),
    [
        ({"Type": " 2Bit", "Threshold": ".5"}, {"type": "2bit", "threshold": 0.5}),
        ({"type": "float16"}, {"type": "fp16"}),
        ({"type": "Top-K", "value_dtype": "BF16"}, {"type": "topk", "value_dtype": "bfloat16"}),
        ({"type": "PowerSGD", "min_elements": "10k"}, {"type": "powersgd", "min_elements": 10_000}),
        ({"type": "fp8", "error_feedback": True}, {"type": "fp8", "error_feedback": "on"}),
        ({"type": "2bit", "error_feedback": "False"}, {"type": "2bit", "error_feedback": "off"}),
        ({"type": "qsgd", "scaled": "yes", "coding": "AUTO"}, {"type": "qsgd", "scaled": True}),
        ({"type": "Auto", "pull": False}, {"type": "auto", "pull": "none"}),
        ({"type": "2bit", "pull": True}, {"type": "2bit", "pull": "auto"}),
        ({"type": "AUTO", "Bits": 1.0}, {"type": "auto", "bits": 1}),
        ("auto", {"type": "auto"}),
        ("topk, ratio = 0.02", {"type": "topk", "ratio": 0.02}),
        ("qsgd bits=8 pull=fp16", {"type": "qsgd", "bits": 8, "pull": "fp16"}),
        (' {"type": "auto", "bits": 4}', {"type": "auto", "bits": 4}),
    ],
)
def test_compression_settings(typed, standard):
    assert parse_params(typed) == parse_params(standard)


@pytest.mark.parametrize("text", ["auto", "auto bits=4", "auto bits=1", "balanced", "balanced pull=fp16"])
def test_the_default_codec_is_called_auto_where_it_was_asked_for(text):
    assert label(parse_params(text)) == text


@pytest.mark.parametrize(
    "mistake",
    [
        lambda: parse_params("int4"),
        lambda: parse_params("4bit"),
        lambda: parse_params("fp32"),
        lambda: parse_params("topk,k=10"),
        lambda: make_spec("nadam"),
        lambda: make_spec("lion"),
        lambda: make_spec("adam", amsgrad=True),
        lambda: make_spec("sgd", beta1=0.9),
        lambda: read_config({}, (), num_threads=2),
    ],
)
def test_a_different_thing_is_not_proposed_as_a_correction(mistake):
    with pytest.raises(ConfigError) as raised:
        mistake()
    assert "did you mean" not in str(raised.value)
