"""The training `a` has run as the jobs a and b. One machine has taken over as run x, with job c; another as run y."""

import json

import pytest

from kvstore.checkpoint import continuations
from kvstore.checkpoint.format import Checkpoint
from kvstore.checkpoint.local_disk import LocalDisk
from kvstore.checkpoint.periodic import PeriodicCheckpoint, jobs_resumed, parts_in, resume_text, write_part
from kvstore.errors import ConfigError


@pytest.fixture(autouse=True)
def state(tmp_path, monkeypatch):
    monkeypatch.setenv("KVSTORE_STATE_DIR", str(tmp_path / "state"))
    return tmp_path / "state"


def disk(lineage, resumed=None):
    *earlier, job = (8 * {"x": "1", "y": "2"}.get(letter, letter) for letter in lineage)
    return LocalDisk("saved", job, earlier, resumed)


@pytest.mark.parametrize(
    ("trained_in", "joins", "is_refused"),
    [
        ("ab", "xabc", False),
        ("a", "xabc", False),
        ("abd", "abe", False),
        ("xabc", "yxabcd", False),
        ("xabc", "ef", False),
        ("xabc", "abd", True),
        ("xabc", "ab", True),
        ("abd", "xabc", True),
        ("xabc", "yabd", True),
    ],
)
def test_a_machine_stays_with_one_continuation(state, trained_in, joins, is_refused):
    disk(trained_in).write(1, 1, Checkpoint())
    [folder] = state.iterdir()
    if is_refused:
        with pytest.raises(ConfigError, match=f"has trained in run .* this job is run .*: delete {folder}"):
            disk(joins).claim()
    else:
        disk(joins).claim()


def test_a_machine_belongs_to_the_new_run_before_its_first_checkpoint():
    disk("ab").write(1, 1, Checkpoint())
    disk("xabc").claim()
    disk("xabe").claim()
    with pytest.raises(ConfigError):
        disk("abd").claim()


def test_version_1_of_the_record(tmp_path):
    (tmp_path / "lineage").write_text(json.dumps({"version": 1, "jobs": ["aaaaaaaa", "bbbbbbbb"]}))
    assert continuations.read(tmp_path) == ["aaaaaaaa", "bbbbbbbb"]


def test_a_checkpoint_names_the_jobs_whose_files_are_gone(tmp_path):
    checkpoint = PeriodicCheckpoint(tmp_path, 1, "cccccccc", 1)
    write_part(checkpoint, 0, [], {}, {}, ["11111111", "aaaaaaaa"])
    assert jobs_resumed(resume_text(checkpoint)) == ["11111111", "aaaaaaaa", "cccccccc"]


def test_one_copy_stays_and_a_finished_training_leaves_none(state):
    own = disk("a")
    for number in range(1, 6):
        own.write(number, 1, Checkpoint(), copy=Checkpoint())
    assert list(parts_in(own.latest_copy().folder)) == [own.latest_copy()] and own.latest_copy().round == 5
    own.remove()
    assert not list(state.iterdir())


@pytest.mark.parametrize(("resumed", "rounds"), [(4, [4, 3, 5]), (6, [5, 4, 3]), (1, [3, 4, 5])])
def test_a_machine_keeps_its_state_if_another_has_taken_over_at_another_round(state, resumed, rounds):
    for number in range(1, 6):
        disk("a").write(number, 1, Checkpoint())
    assert [file.round for file in disk("xac", PeriodicCheckpoint(state, resumed, "a" * 8, 1)).files()] == rounds
