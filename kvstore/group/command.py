"""Describes the command of a training script, and decides whether another command continues the same training.

gradkv does not see the data of a script that loads its own dataset. The command stands in for that data: the script,
its arguments, and the files and folders that they name. Only checksums are stored, since an argument may be a secret.
"""

from __future__ import annotations

import os
import re
import sys
import time
import zlib
from contextlib import suppress
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Literal

import msgspec

from kvstore.config import ENVIRONMENT
from kvstore.errors import CheckpointError

MAX_WORDS = 100
"""The maximum number of described words. The description must fit into an environment variable, KVSTORE_RESUME."""
MAX_FILES_PER_FOLDER = 256
"""The maximum number of a folder's files that are read."""
MAX_READ_BYTES = 1 << 22
"""The maximum number of bytes that are read of one file or folder."""
_BLOCKS = 16
"""The number of evenly spaced blocks in which a file is read."""

GENERATED = re.compile(r"tmp\w{8}|[0-9a-f]{8}(?:-?[0-9a-f]{4}){6}|(?:[0-9][-_.:T/]?){7,}[0-9]|[0-9]{6,}")
"""Matches a part of a name that differs in each launch: a temporary directory, a UUID, a time or a job's number."""
_NUMBER = re.compile(r"[-+]?\.?[0-9][-+0-9_.e]*")
_NUMBER_OR_COMMENT = re.compile(rb"\b[0-9][0-9_.]*(?:e[-+]?[0-9]+)?|#.*")
_HOST_PROGRAMS = ("default_worker.py", "ipykernel_launcher.py")
"""The programs of Ray and Jupyter, which run a user's code with arguments of their own."""


class Word(msgspec.Struct, array_like=True):
    """The checksums of one word of a command.

    Attributes:
        name: The word without its directories, which may differ between machines.
        path: The word as an absolute path.
        content: The file or folder at that path. It is 0 if there is none, or if this process has written to it.
        modified: When that content was last modified, in seconds since 1970.
    """

    name: int
    path: int
    content: int = 0
    modified: float = 0.0

    def is_same_file(self, other: Word) -> bool:
        """Return whether both words have the same path or content, or the same name while one has no content yet."""
        if self.content and other.content:
            return self.path == other.path or self.content == other.content
        return self.path == other.path or self.name == other.name


class Command(msgspec.Struct, kw_only=True):
    """The description of a command, which checkpoints store as JSON.

    Attributes:
        began: When its process began, in seconds since 1970.
        script: The script. Its content is that without numbers and comments.
        words: The arguments, without numbers and the options that take them.
    """

    format: Literal[1] = 1
    began: float
    script: Word
    words: list[Word]

    @classmethod
    def of_process(cls) -> Command:
        """Describe this process's command, with the present content of the files that it names."""
        began = _start_of_process()
        words = [_describe(word, began) for word in _words()]
        return cls(began=began, script=_describe_script(sys.argv[0]), words=words)

    @classmethod
    def decode(cls, text: str) -> Command:
        """Parse the result of `encode`. Raise CheckpointError if it has an unknown format."""
        try:
            return msgspec.json.decode(text, type=cls)
        except msgspec.DecodeError as error:
            raise CheckpointError(f"the checkpoint's command cannot be read ({error}): upgrade gradkv") from error

    def encode(self) -> str:
        """Serialize the description as JSON."""
        return msgspec.json.encode(self).decode()

    def difference_from_finished(self, ended: Command) -> str:
        """Return how this process's command differs from that of a finished training, or '' if it is a longer run.

        `ended` was described at the end of that training, so its outputs have no content.
        """
        if self.script.content != ended.script.content:
            return "its script differs in more than numbers"
        if len(self.words) != len(ended.words):
            return "its arguments differ in more than numbers"

        for text, word, earlier in zip(_words(), self.words, ended.words, strict=False):
            if word.name != earlier.name:
                return f"its arguments differ in more than numbers, first in {text!r}"
            if word.content and earlier.content and word.content != earlier.content:
                return f"{text!r} has other content"
        return ""

    def difference_from_unfinished(self, first: Command) -> str:
        """Return how this process's command differs from the one that began a training, or '' if it may resume that.

        The script and its flags may have been edited to mend a crash, so only another script or input file counts.
        """
        if not self.script.is_same_file(first.script):
            return "it is another script"

        # A file that is newer than the training may be its output, unless it takes the place of an input.
        lacks_input = any(earlier.content and not any(map(earlier.is_same_file, self.words)) for earlier in first.words)
        for text, word in zip(_words(), self.words, strict=False):
            is_new = word.content and not any(map(word.is_same_file, first.words))
            if is_new and (lacks_input or word.modified < first.began):
                return f"that training did not begin with {text!r}"
        return ""


def checksum(value: object) -> int:
    """Return the CRC-32 of a value's `repr`."""
    return zlib.crc32(ascii(value).encode())


def seed_arguments() -> list[str]:
    """Return the seeds that the script's arguments name, as in `--seed 1` or `seed=1`."""
    return re.findall(r"seed[\w-]*[ =]([0-9]+)", " ".join(sys.argv[1:]))


def _words() -> list[str]:
    """Return the script's arguments, split at '=' and ',', without numbers and the options that take them."""
    words: list[str] = []
    for argument in [] if Path(sys.argv[0]).name in _HOST_PROGRAMS else sys.argv[1:]:
        parts = re.split("[=,]", argument)
        if not _NUMBER.fullmatch(parts[-1]):
            words += parts
        elif _NUMBER.fullmatch(parts[0]) and words and words[-1].startswith("-"):
            words.pop()
    return words[:MAX_WORDS]


@cache
def _describe_script(word: str) -> Word:
    """Describe the script as it was at the first call, since the user may edit the file while it runs."""
    path = Path(word).absolute()
    source = b""
    with suppress(OSError):  # A program may have no file, as with `python -c`.
        source = _NUMBER_OR_COMMENT.sub(b"", path.read_bytes())
    return Word(checksum(path.name), checksum(path), zlib.crc32(b"".join(source.split())))


def _describe(word: str, began: float) -> Word:
    """Describe one word of the command of a process that `began` at that time."""
    path = Path(word).absolute()
    name = word if "://" in word else Path(word).name
    described = Word(checksum(GENERATED.sub("", name)), checksum(path))

    with suppress(OSError):  # The word need not be a valid path.
        files = _files_at(path) if word else []
        modified = max((file.stat().st_mtime for file in files), default=began)
        if modified < began:
            described.content = checksum([_sample(file, MAX_READ_BYTES // len(files)) for file in files])
            described.modified = modified
    return described


def _files_at(path: Path) -> list[Path]:
    """Return the regular file at `path`, or the first `MAX_FILES_PER_FOLDER` files below it.

    A folder's hidden files are left out, and so is the job's checkpoint directory.
    """
    checkpoint_dir = os.environ.get(ENVIRONMENT["checkpoint_dir"])
    files = [path]
    for folder, subfolders, names in islice(os.walk(path), MAX_FILES_PER_FOLDER):
        if checkpoint_dir and Path(folder).resolve().is_relative_to(checkpoint_dir):
            continue
        subfolders[:] = sorted(name for name in subfolders if not name.startswith((".", "__pycache__")))
        files += [Path(folder, name) for name in sorted(names)[:MAX_FILES_PER_FOLDER] if not name.startswith(".")]
        if len(files) > MAX_FILES_PER_FOLDER:
            break
    return list(islice(filter(Path.is_file, files), MAX_FILES_PER_FOLDER))


def _sample(file: Path, max_bytes: int) -> tuple[int, int]:
    """Return a file's size, and the CRC-32 of up to `max_bytes` bytes from its beginning to its end."""
    size = file.stat().st_size
    block_bytes = min(size // _BLOCKS + 1, max_bytes // _BLOCKS)
    crc = 0
    with file.open("rb") as stream:
        for block in range(_BLOCKS):
            stream.seek(max(size - block_bytes, 0) * block // (_BLOCKS - 1))
            crc = zlib.crc32(stream.read(block_bytes), crc)
    return size, crc


def _start_of_process() -> float:
    """Return when this process began, in seconds since 1970. Without /proc, its processor time gives an estimate."""
    age = time.process_time()
    with suppress(OSError):
        # Field 22 has the clock ticks since the boot. Field 2, the program's name, may contain spaces.
        ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19])
        age = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
    return time.time() - age
