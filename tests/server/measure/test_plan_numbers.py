"""`gradkv plan` refuses numbers that it cannot compute with, and suggests none that it would refuse."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from kvstore.server.cli import cli

RATES = ["--bandwidth", "--upload", "--download", "--first-bandwidth"]


@pytest.mark.parametrize("value", ["inf", "nan", "1e999", "1e300", "-1"])
@pytest.mark.parametrize("option", ["--step-time", "--latency", "--loss", "--params", "--workers", "--floor", *RATES])
def test_impossible_numbers_are_refused_by_name(option, value):
    result = CliRunner().invoke(cli, ["plan", f"{option}={value}{'MB/s' * (option in RATES)}"])
    assert result.exit_code == 2 and option in result.stderr


@pytest.mark.parametrize(("value", "hint"), [("0", "above 0"), ("-5M", "above 0"), ("5", "5Mbit/s or 5MB/s")])
def test_a_unit_is_suggested_only_if_it_would_help(value, hint):
    assert hint in CliRunner().invoke(cli, ["plan", f"--first-bandwidth={value}"]).stderr
