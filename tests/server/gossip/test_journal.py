"""The journal's file: whole or not at all, of this job or refused."""

from __future__ import annotations

import logging
from pathlib import Path

import msgspec
import pytest

from kvstore.errors import CheckpointError
from kvstore.network.messages.gossip import Result
from kvstore.server.gossip.journal import Journal, JournalFile, JournalWorker, read_journal

KNOWN = JournalWorker(rank=2, wanted_rank=1, endpoint="tcp://h:1", host="h", pid=5, schema="s")
JOURNAL = Journal(job="j", settings="{}", schema="s", round=7, ranks=3, workers=[KNOWN])


def test_what_is_written_is_read(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    assert read_journal(path) is None
    JournalFile(path, lambda: JOURNAL, lambda: None).update()
    JournalFile(path, lambda: JOURNAL, lambda: None).update()
    assert read_journal(path) == read_journal(path, "j") == JOURNAL
    assert [path.name for path in tmp_path.iterdir()] == ["journal"], "no draft is left"


def test_journal_of_another_job_is_refused(tmp_path: Path) -> None:
    JournalFile(tmp_path / "journal", lambda: JOURNAL, lambda: None).update()
    with pytest.raises(CheckpointError, match="journal of job 'j', but this is job 'k'"):
        read_journal(tmp_path / "journal", "k")


@pytest.mark.parametrize("text", [b"", b"{}", b"[1, 2]", b'{"job": 5}', b"\xff\x00"])
def test_what_is_no_journal_is_refused(text: bytes, tmp_path: Path) -> None:
    (tmp_path / "journal").write_bytes(text)
    with pytest.raises(CheckpointError, match="is not a valid gossip journal"):
        read_journal(tmp_path / "journal")


def test_stored_journal_of_version_3_opens() -> None:
    assert read_journal(Path(__file__).with_name("journal_v3.json")) == JOURNAL


def test_journal_of_a_later_version_is_refused(tmp_path: Path) -> None:
    (tmp_path / "journal").write_bytes(msgspec.json.encode(JOURNAL).replace(b'"version":3', b'"version":4'))
    with pytest.raises(CheckpointError, match=r"is not a valid gossip journal.*version"):
        read_journal(tmp_path / "journal")


def test_file_is_written_once_a_second(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = 100.0
    monkeypatch.setattr("kvstore.server.gossip.journal.time.monotonic", lambda: now)
    notes: list[Journal | None] = [None, JOURNAL, msgspec.structs.replace(JOURNAL, round=8)]
    file = JournalFile(tmp_path / "journal", lambda: notes.pop(0), lambda: None)
    file.update()
    assert not (tmp_path / "journal").exists()
    now += 1.0
    file.update()
    now += 0.9
    file.update()
    assert read_journal(tmp_path / "journal") == JOURNAL
    now += 0.2
    file.update()
    assert notes == []
    file.remove()
    file.remove()
    assert not (tmp_path / "journal").exists()


def test_a_final_model_is_noted_at_once(tmp_path: Path) -> None:
    """Should everybody who has it leave and the coordinator die, the next one still knows that there was one."""
    journal = JOURNAL
    file = JournalFile(tmp_path / "journal", lambda: journal, lambda: journal.final)
    file.update()
    journal = msgspec.structs.replace(JOURNAL, final=Result(7, 1, "d"))
    file.update()
    assert read_journal(tmp_path / "journal") == journal


def test_full_disk_does_not_end_the_job(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        JournalFile(tmp_path / "missing" / "journal", lambda: JOURNAL, lambda: None).update()
    assert "cannot be written" in caplog.text
