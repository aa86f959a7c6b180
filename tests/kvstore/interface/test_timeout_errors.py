"""Every error about a timeout names the setting that changes it."""

from __future__ import annotations

import ast
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
SETTING = re.compile(r"KVSTORE_\w*(TIMEOUT|DEAD_AFTER)|--timeout|`timeout`|process group's timeout")
REPEATS_ANOTHER = re.compile(r"except OperationTimeoutError as error:\s+raise OperationTimeoutError\(f.\{error\}")
TIME_LIMIT = re.compile(r"(within|after) \{[^}]*\} s|timed out|\bin time\b")
COMPLETED_BY_WAITER = tuple(f"server/shard/{name}.py" for name in ("shard", "push_pull", "assignments", "declarations"))
"""Their errors pass through `PendingRequest.timed_out`; tests/server/clusters/test_busy_workers.py reads the result."""
CHOSEN_BY_STATE = "{setting} allows more time"
"""The one error of `join` whose setting depends on the job's state; tests/server/command/test_join.py checks each."""


def timeout_errors():
    """Yield the place and the strings of each function that makes such an error."""
    for folder in ("kvstore", "compression", "server", "bindings"):
        for path in (ROOT / folder).rglob("*.py"):
            text = path.read_text()
            for function in ast.walk(ast.parse(text)) if "Error(" in text else ():
                if isinstance(function, ast.FunctionDef):
                    code = "\n".join(map(ast.unparse, function.body[bool(ast.get_docstring(function)) :]))
                    if "TimeoutError(" in code.replace("TimeoutError()", "") or (
                        "JoinError(" in code and TIME_LIMIT.search(code)
                    ):
                        yield f"{path.relative_to(ROOT)}:{function.name}", code


def test_every_timeout_error_names_its_setting():
    found = {place: code for place, code in timeout_errors() if not place.startswith(COMPLETED_BY_WAITER)}
    assert len(found) > 10, "the search no longer finds the errors"

    unnamed = [code for code in found.values() if not (SETTING.search(code) or REPEATS_ANOTHER.search(code))]
    assert len(unnamed) == 1 and CHOSEN_BY_STATE in unnamed[0], "\n\n".join(unnamed)
