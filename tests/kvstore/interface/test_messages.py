"""Where messages appear, and whether their remedies can be typed."""

from __future__ import annotations

import shlex
import subprocess
import sys

import pytest

from kvstore.local_steps.launch_options import DEFAULTS, decode_options, encode_options
from kvstore.wording import OPTION, settings

START = "import logging.config, kvstore; from kvstore.terminal import always_show_messages, inform, log\n"


def screen(code: str) -> list[str]:
    """The last state of each line on standard error."""
    written = subprocess.run([sys.executable, "-c", START + code], capture_output=True, check=True).stderr.decode()
    return [line.rpartition("\r")[2] for line in written.removesuffix("\n").split("\n")]


@pytest.mark.slow
def test_a_message_appears_above_a_progress_bar():
    code = "from tqdm import tqdm; kvstore.create()\nwith tqdm(total=3, bar_format='bar'): log.warning('heard')"
    assert screen(code) == ["gradkv: heard", "bar"]


@pytest.mark.parametrize(
    "configure", ["logging.basicConfig()", "logging.basicConfig(level=50)", "logging.config.dictConfig({'version': 1})"]
)
def test_a_tool_neither_hides_nor_repeats_a_message(configure):
    assert screen(f"{configure}; always_show_messages('WARNING'); log.warning('heard')") == ["gradkv: heard"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("configure", "lines"),
    [
        ("pass", ["gradkv: 1 %"]),
        ("logging.basicConfig()", ["INFO:kvstore:1 %"]),
        ("logging.basicConfig(level='INFO')", ["INFO:kvstore:1 %"]),
        ("log.setLevel('ERROR')", []),
    ],
)
def test_a_routine_message_is_no_warning_and_has_its_own_line(configure, lines):
    code = f"from tqdm import tqdm; {configure}; kvstore.create()\nwith tqdm(bar_format='bar'): inform('%d %%', 1)"
    assert screen(code) == [*lines, "bar"]


def test_a_script_s_own_handler_writes_alone():
    assert screen("log.addHandler(logging.StreamHandler()); kvstore.create(); log.warning('heard')") == ["heard"]


def test_a_script_is_told_keyword_arguments():
    assert settings(delay="auto", balance=True) == "delay='auto', balance=True"


def test_launch_accepts_the_options_that_a_remedy_names(monkeypatch):
    monkeypatch.setenv("KVSTORE_LOCAL_STEPS", "{}")
    values = {"sync_every": 100, "delay": "auto", "auto_scale": True, "exclude": ["a.*"], "outlier_factor": None}
    words = shlex.split(settings(**values))
    assert set(words[::2]) == {OPTION}
    assert decode_options(encode_options(words[1::2])) == DEFAULTS | values
