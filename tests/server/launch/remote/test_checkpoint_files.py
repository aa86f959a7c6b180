"""How a remote worker 0 gets the checkpoint that the job resumes from."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

from kvstore.checkpoint.periodic import CapturedChunk, PeriodicCheckpoint, resume_text, resumed, write_part
from kvstore.errors import CheckpointError
from kvstore.server.launch.remote import checkpoint_files
from kvstore.server.launch.remote.checkpoint_files import CheckpointDownload, are_here, files_to_resume, read_piece
from kvstore.values.state import VALUE


def test_periodic_checkpoint_arrives_whole_although_pieces_are_lost_and_reordered(tmp_path, monkeypatch):
    rng = np.random.default_rng(0)
    monkeypatch.setattr(checkpoint_files, "PIECE", 100)
    value, checkpoint = rng.random(4000, np.float32), PeriodicCheckpoint(tmp_path / "saved", 7, "0123abcd", 2)
    checkpoint.folder.mkdir()
    for part, half in enumerate(np.split(value, 2)):
        write_part(checkpoint, part, [CapturedChunk("w", value.shape, part * 2000, 7, {VALUE: half})], {}, {"epoch": 3})
    resume = resume_text(checkpoint)
    files = files_to_resume(resume)
    assert are_here(resume, files)
    with pytest.raises(IndexError):
        read_piece(files, 1000)
    download = CheckpointDownload(resume, files, patience=2.0, now=0.0)
    for now in range(100):
        for piece in reversed(download.take_requests(now)):
            if rng.random() < 0.7:
                download.add(piece, read_piece(files, piece), now)
    shutil.rmtree(checkpoint.folder)
    copy, user_state = resumed(download.resume)
    assert (download.share, user_state, are_here(resume, files)) == (1, {"epoch": 3}, False)
    np.testing.assert_array_equal(copy.read().arrays["w"][VALUE], value)
    download.remove()
    assert not copy.folder.exists()


def test_a_repeated_piece_is_ignored_and_one_that_cannot_be_stored_is_an_error(monkeypatch):
    monkeypatch.setattr(checkpoint_files, "PIECE", 2)
    download = CheckpointDownload('["saved"]', [("saved", 4)], patience=2.0, now=0.0)
    download.take_requests(0.0)
    download.add(0, b"ab", 0.0)
    download.add(0, b"xx", 0.0)
    assert Path(json.loads(download.resume)[0]).read_bytes() == b"ab"
    download.remove()
    with pytest.raises(CheckpointError, match="TMPDIR chooses the directory"):
        download.add(1, b"cd", 0.0)
