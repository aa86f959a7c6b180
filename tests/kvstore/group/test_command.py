"""The command stands in for the data that gradkv does not see."""

import os
import shutil
import sys
import time
from pathlib import Path

import pytest

from kvstore.errors import CheckpointError
from kvstore.group import command
from kvstore.group.command import Command, seed_arguments

SOURCE = "EPOCHS = 3  # enough\nrows = read('a1.csv')\n"


@pytest.fixture
def describe(tmp_path, monkeypatch):
    """Describe a command line as if its process began now, or at `began`, in a folder with a project's old files."""
    (tmp_path / "project/images").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    for name, text in {"train.py": SOURCE, "other.py": "pass", "a.csv": "1,2", "b.csv": "1,3", "images/0": "0"}.items():
        Path(name).write_text(text)
        os.utime(name, (1000, 1000))

    def of(line, began=None):
        command._describe_script.cache_clear()
        monkeypatch.setattr(sys, "argv", line.split())
        monkeypatch.setattr(command, "_start_of_process", lambda: began or time.time() + 1)
        return Command.decode(Command.of_process().encode())

    yield of
    command._describe_script.cache_clear()


@pytest.mark.parametrize(
    ("first", "second", "if_finished", "if_unfinished"),
    [
        ("train.py --epochs 3 --data a.csv", "train.py --epochs 5 --data a.csv", "", ""),
        ("train.py --data a.csv", "train.py --epochs=5 lr=1e-3 --data=./a.csv --warmup 0.1 7", "", ""),
        ("train.py --out run-20250101-1200", "train.py --out run-20250102-0900", "", ""),
        ("train.py --data a.csv", "train.py --data b.csv", "first in 'b.csv'", "'b.csv'"),
        ("train.py data=a.csv", "train.py data=images", "arguments", "'images'"),
        ("train.py", "train.py --data b.csv", "arguments", "'b.csv'"),
        ("train.py --dataset cifar10", "train.py --dataset cifar100", "arguments", ""),
        ("train.py s3://one/rows", "train.py s3://two/rows", "arguments", ""),
        ("train.py --fp16 --data a.csv --init b.csv", "train.py --data a.csv --bf16", "arguments", ""),
        ("train.py", "other.py", "script", "another script"),
    ],
)
def test_arguments(describe, first, second, if_finished, if_unfinished):
    earlier = describe(first)
    own = describe(second)
    for difference, expected in [
        (own.difference_from_finished(earlier), if_finished),
        (own.difference_from_unfinished(earlier), if_unfinished),
    ]:
        assert expected in difference and bool(difference) == bool(expected)


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("train.py", SOURCE.replace("3  # enough", "50"), ""),
        ("train.py", SOURCE.replace("a1", "a2"), "its script differs in more than numbers"),
        ("a.csv", "1,4", "'a.csv' has other content"),
        ("images/1", "1", "'images' has other content"),
        ("images/.cache", "1", ""),
    ],
)
def test_edits_count_only_once_the_training_has_finished(describe, name, text, expected):
    earlier = describe("train.py a.csv images")
    Path(name).write_text(text)
    own = describe("train.py a.csv images")
    assert (own.difference_from_finished(earlier), own.difference_from_unfinished(earlier)) == (expected, "")


def test_a_copy_in_another_directory_passes_and_another_project_there_does_not(describe, tmp_path, monkeypatch):
    earlier = describe(f"train.py --data a.csv --out {tmp_path}/project/model")
    shutil.copytree(".", "../copy", copy_function=shutil.copy)
    monkeypatch.chdir(tmp_path)
    own = describe("copy/train.py --data copy/a.csv --out /elsewhere/model")
    assert own.difference_from_finished(earlier) == own.difference_from_unfinished(earlier) == ""

    shutil.copy("copy/b.csv", "copy/a.csv")
    own = describe("copy/train.py --data copy/a.csv --out /elsewhere/model")
    assert "'copy/a.csv'" in own.difference_from_finished(earlier)
    assert "'copy/a.csv'" in own.difference_from_unfinished(earlier)


def test_what_the_training_writes_is_no_input(describe):
    line = "train.py --data a.csv --out model --log b.csv --samples images"
    first = describe(line, began=2000)
    for name in ("model", "b.csv", "images/1", "step-40"):
        Path(name).write_text("written")
    assert describe(f"{line} --continue-from step-40").difference_from_unfinished(first) == ""

    ended = describe(line, began=2000)
    Path("b.csv").write_text("appended")
    assert describe(line).difference_from_finished(ended) == ""


def test_the_checkpoints_in_a_named_folder_are_no_input(describe, monkeypatch):
    Path("images/saved").mkdir()
    monkeypatch.setenv("KVSTORE_CHECKPOINT_DIR", str(Path("images/saved").resolve()))
    earlier = describe("train.py images")
    Path("images/saved/finished").write_text("written")
    assert describe("train.py images").difference_from_finished(earlier) == ""


def test_a_huge_file_is_read_in_part_up_to_its_end(describe):
    with Path("huge").open("wb") as file:
        file.truncate(1 << 40)
    earlier = describe("train.py huge")
    with Path("huge").open("r+b") as file:
        file.seek(-1, os.SEEK_END)
        file.write(b"1")
    assert describe("train.py huge").difference_from_finished(earlier) == "'huge' has other content"
    Path("huge").unlink()


def test_a_pipe_and_words_that_are_no_paths_are_not_read(describe):
    os.mkfifo("pipe")
    assert [word.content for word in describe(f"train.py pipe {'x' * 5000} \udcff --name=").words] == [0] * 5


def test_the_arguments_of_a_ray_worker_are_not_the_users(describe):
    assert describe("ray/default_worker.py --session-name=first a.csv").words == []


def test_only_the_arguments_that_name_a_seed_stand_for_it(describe):
    describe("train.py --epochs 3 --seed 1 data_seed=2")
    assert seed_arguments() == ["1", "2"]


FORMAT_1 = (
    '{"format":1,"began":2000.0,"script":[1726112653,2380630902,640429378,0.0],'
    '"words":[[3874854008,2119776360,0,0.0],[2305060873,3896416847,3990711840,1000.0],[3392364870,236884319,0,0.0],[2925845547,1031396103,0,0.0]]}'
)


def test_format_1_opens(describe):
    earlier = Command.decode(FORMAT_1)
    own = describe("train.py --data a.csv --out model")
    assert own.difference_from_finished(earlier) == own.difference_from_unfinished(earlier) == ""
    assert "'b.csv'" in describe("train.py --data b.csv --out model").difference_from_unfinished(earlier)
    with pytest.raises(CheckpointError, match="upgrade gradkv"):
        Command.decode(FORMAT_1.replace('"format":1', '"format":2'))
