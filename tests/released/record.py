"""Freezes the guides' new programs, and records each program's results under this version, unless it has them.

    python -m tests.released.record             all programs
    python -m tests.released.record -k start    arguments go to pytest

A program must first match the results of the earlier versions.
"""

import os
import subprocess
import sys

from tests.released.guides import PROGRAMS, freeze

RECORD = "GRADKV_TEST_RECORD"

if __name__ == "__main__":
    freeze()
    command = [sys.executable, "-m", "pytest", PROGRAMS.with_name("test_programs.py"), *sys.argv[1:]]
    sys.exit(subprocess.call(command, env=os.environ | {RECORD: "1"}))
