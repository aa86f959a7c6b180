"""The token by which workers on other machines join: what it carries, and how a bad one is refused."""

from __future__ import annotations

import re

import pytest

from kvstore.errors import ConfigError
from kvstore.server.launch.remote.token import PREFIX, _pack, read_token, write_token

JOB = {
    "DMLC_PS_ROOT_URI": "fd00::1", "DMLC_PS_ROOT_PORT": "9091", "DMLC_NUM_WORKER": "4", "DMLC_NUM_SERVER": "2",
    "KVSTORE_SECRET": "known to the job alone", "KVSTORE_JOIN_TIMEOUT": "900",
}  # fmt: skip
TOKEN = write_token(JOB)
COPY = "copy everything that `gradkv launch` printed between `join` and `--`"


def test_it_carries_what_all_workers_have_in_common() -> None:
    common = {**JOB, "KVSTORE_CHUNK_ELEMENTS": "64", "KVSTORE_GOSSIP_C": "=7", "KVSTORE_LOG": "\udcff"}
    of_one_worker = {"DMLC_ROLE": "worker", "DMLC_WORKER_ID": "0", "DMLC_INTERFACE": "eth7", "KVSTORE_JOB": "a"}
    of_one_worker |= {"KVSTORE_PROXY": "socks5://me:password@127.0.0.1:1080", "KVSTORE_GATEWAY_PORT": "9200"}
    foreign = {"PATH": "/bin", "LD_PRELOAD": "x.so", "KVSTORE_KERNELS": "numpy"}
    assert read_token(write_token({**foreign, **common, **of_one_worker})) == common
    assert read_token(f" {TOKEN}\n") == JOB


def test_it_fits_into_a_line() -> None:
    assert len(TOKEN) < 90


def test_that_of_an_insecure_job_says_that_there_is_no_secret() -> None:
    """Else a worker would use one that its own machine happens to have set."""
    assert read_token(write_token({**JOB, "KVSTORE_SECRET": ""}))["KVSTORE_SECRET"] == ""


def test_every_single_fault_is_found() -> None:
    start = len(PREFIX)
    cut = [TOKEN[:end] for end in range(start, len(TOKEN))]
    changed = [
        TOKEN[:at] + new + TOKEN[at + 1 :] for at in range(start, len(TOKEN)) for new in "Aa~é" if new != TOKEN[at]
    ]
    for text in (*cut, *changed, TOKEN + "A", TOKEN + "="):
        with pytest.raises(ConfigError) as error:
            read_token(text)
        assert str(error.value) == f"the token is corrupt or incomplete: {COPY}"


@pytest.mark.parametrize(
    ("text", "refusal"),
    [
        ("", f"this is not a join token, which starts with gradkv3_: {COPY}, or pass HOST:PORT"),
        (TOKEN[1:], f"this is not a join token, which starts with gradkv3_: {COPY}, or pass HOST:PORT"),
        (
            TOKEN.replace("3_", "2_", 1),
            "the token is from a different version: it starts with gradkv2_, and this version reads gradkv3_. Install "
            "the same version of gradkv on all machines",
        ),
    ],
)
def test_what_is_no_token_of_ours(text: str, refusal: str) -> None:
    with pytest.raises(ConfigError, match=f"^{re.escape(refusal)}$"):
        read_token(text)


@pytest.mark.parametrize(
    "name", ["LD_PRELOAD", "PATH", "PYTHONPATH", "DMLC_ROLE", "KVSTORE_TRACE", "KVSTORE_PROXY", ""]
)
def test_one_that_a_stranger_made_sets_nothing_but_settings(name: str) -> None:
    made = _pack("\0".join([*JOB.values(), f"{name}=x"]).encode())
    with pytest.raises(ConfigError, match=f"^the token sets {name}, which is not a job setting: do not trust it$"):
        read_token(made)
