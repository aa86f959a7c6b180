"""Format 1 of the entries that say which workers' files a checkpoint needs, and of the command in its `finished` file.

Two workers wrote `worker_files/`. They pushed 0.375 five times to SGD with rate 1, through the 2-bit codec with
threshold 1, which leaves residuals of 0.875. Worker 1 has no files for the periodic checkpoints of rounds 3 and 4.
"""

import shutil
from pathlib import Path

import numpy as np
import pytest

from kvstore.checkpoint.layouts import SavedFile, resume_text_of
from kvstore.checkpoint.periodic import latest_whole, named, resume_text
from kvstore.errors import CheckpointError, MismatchError

FILES = Path(__file__).with_name("worker_files")


def sixth_push(store):
    store.set_optimizer("sgd", learning_rate=1.0)
    store.set_gradient_compression({"type": "2bit", "threshold": 1.0})
    store.init("w", np.zeros(4, np.float32))
    return store.pushpull("w", np.full(4, 0.375, np.float32))[0]


def test_a_resume_takes_the_last_checkpoint_with_the_files_of_all_workers():
    assert latest_whole(FILES / "periodic").round == 2


@pytest.mark.slow
def test_another_script_must_name_the_finished_training(make_job):
    resume = resume_text(latest_whole(FILES / "periodic"))
    with pytest.raises(MismatchError, match="its script differs"):
        make_job(2, resume=resume)
    assert make_job(2, resume=named(resume)).parallel(sixth_push) == [-2, -2]


@pytest.mark.slow
def test_a_saved_file_resumes_with_its_residuals(make_job):
    assert make_job(2, resume=named(resume_text_of(SavedFile(FILES / "saved")))).parallel(sixth_push) == [-4, -4]


@pytest.mark.slow
def test_a_missing_file_is_refused_unless_its_machine_may_be_lost(make_job, tmp_path, monkeypatch):
    for name in ("saved", "saved.rank0"):
        shutil.copy(FILES / name, tmp_path)
    resume = named(resume_text_of(SavedFile(tmp_path / "saved")))
    with pytest.raises(CheckpointError, match=r"saved\.rank1.* is missing.*KVSTORE_ALLOW_MISMATCH=1"):
        make_job(2, resume=resume)

    assert make_job(2, resume=resume, max_workers=2, min_workers=1).parallel(sixth_push) == [-3, -3]
    monkeypatch.setenv("KVSTORE_ALLOW_MISMATCH", "1")
    assert make_job(2, resume=resume).parallel(sixth_push) == [-3, -3]
