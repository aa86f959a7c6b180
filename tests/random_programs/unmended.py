"""The faults that the store is known to have. With none listed, every test of this folder must pass in full."""

from __future__ import annotations

import pytest

from tests.random_programs.checks import Fault, Finding

UNMENDED: set[Fault] = {Fault.OLDER_VALUE, Fault.EXTRA_DOWNLOAD}

fails_until_mended = pytest.mark.xfail(
    bool(UNMENDED), reason="the store fetches values before the script pulls them", strict=True, raises=AssertionError
)


def without_unmended(findings: list[Finding]) -> list[Finding]:
    return [finding for finding in findings if finding.fault not in UNMENDED]
