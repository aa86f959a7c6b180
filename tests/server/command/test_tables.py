"""What people see on a terminal."""

from __future__ import annotations

import pytest

from kvstore.server.tables import remark


def test_remarks_are_broken_at_words_on_terminals(monkeypatch: pytest.MonkeyPatch) -> None:
    text = "\n".join(
        ["word-of-13-by " * 8 + "http://127.0.0.1:1/?token=" + "x" * 60, "  kvstore-server join " + "y" * 90]
    )
    assert remark(text) == f"gradkv: {text}", "programs look for whole lines"
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "200")
    first, second, address, command = remark(text).split("\n")
    assert (len(first), second) == (77, "  " + "word-of-13-by " * 2 + "word-of-13-by")
    assert address == "  http://127.0.0.1:1/?token=" + "x" * 60 and command == text.split("\n")[1]


@pytest.mark.parametrize(
    ("program", "name"),
    [("/bin/kvstore-server", "kvstore-server"), ("/bin/gradkv", "gradkv"), ("external.py", "gradkv")],
)
def test_the_older_name_appears_only_if_it_was_typed(program, name, monkeypatch):
    monkeypatch.setattr("sys.argv", [program])
    assert remark("text") == f"{name}: text"
