"""The layout of periodic checkpoints: how their files are named, written, found, read and pruned.

Each server writes its chunks to a *part* such as DIR/round-400.3f2a9c1e.server-0-of-2, in the format of `save`. If the
workers hold the model, one of them writes it as if it were one more server. The names say how many parts there are, so
a checkpoint exists as soon as its last part does. The hex digits are a hash of the job's id.

Per-worker state, such as residuals, is stored beside the parts as DIR/round-400.3f2a9c1e.worker-0. A job can resume
without these files, which dead workers do not write. Workers on other machines keep theirs locally (`local_disk`).

A *run* is a job together with the jobs that resumed from it. Every part names its run by the hash of the first job, and
lists the jobs that have led to it. A joined machine's copy of a checkpoint names a new run (`continuations`).
"""

from __future__ import annotations

import hashlib
import json
import logging
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from kvstore.checkpoint.format import USER_STATE, Checkpoint, SavedTable, read_checkpoint, read_header, write_checkpoint
from kvstore.checkpoint.late_uploads import spared
from kvstore.errors import CheckpointError, ConfigError
from kvstore.shared_types import Key
from kvstore.values.progress import UserState, check_user_state
from kvstore.values.rows import width_of
from kvstore.values.state import MASTER, VALUE, Arrays, joined
from kvstore.values.streamed import interleaved

log = logging.getLogger("kvstore")

KEPT_CHECKPOINTS = 2
"""How many complete checkpoints of a job are kept. Older ones are removed."""

PAUSE_BUDGET = 60.0
"""The total seconds for which the writer of one file may pause, so that it does not slow down the training."""

_PART = re.compile(r"round-([0-9]{1,18})\.([0-9a-f]{8})\.server-([0-9]{1,4})-of-([0-9]{1,4})")
"""The name of a server's file. Its groups are the round, the job's hash, the part's number and the number of parts."""
_OWN = re.compile(r"round-([0-9]{1,18})\.([0-9a-f]{8})\.worker-([0-9]{1,7})")
"""The name of a worker's file. Its groups are the round, the job's hash and the rank."""
_REGISTERED = re.compile(r"([0-9]+/)?kept state .+")  # In this layout, registered state is stored as keys.

# The names of the entries in a part's `extra`.
CHUNKS = "chunks"
_RUN = "run"
_JOBS = "jobs"
_ABSENT = "absent"
_NUM_WORKERS = "num_workers"
"""The entry with the number of workers whose files make the checkpoint whole, as a JSON integer.

This is its format 1; another format would get another name. It is 0 once a worker has left or was replaced, and absent
in parts of 0.10.0 and earlier. A resume then falls back by at most one checkpoint to find a worker's file.
"""


class WorkerFile(NamedTuple):
    """The location of one worker's file of a periodic checkpoint. `job` is the job's `job_hash`."""

    folder: Path
    round: int
    job: str
    rank: int

    @property
    def path(self) -> Path:
        """The file's path, such as FOLDER/round-400.3f2a9c1e.worker-0. It need not exist."""
        return self.folder / f"round-{self.round}.{self.job}.worker-{self.rank}"

    def read(self) -> Checkpoint:
        """Read and verify the worker's state. Raise `CheckpointError` if the file is missing or damaged."""
        return _with_registered(read_checkpoint(self.path))

    def __str__(self) -> str:
        return f"worker {self.rank}'s checkpoint of round {self.round}"


class PeriodicCheckpoint(NamedTuple):
    """The location of one periodic checkpoint's files, which need not exist yet.

    `job` is the job's `job_hash`, and `parts` is the number of the servers' files.
    """

    folder: Path
    round: int
    job: str
    parts: int

    def part(self, number: int) -> Path:
        """Return the path of the part that the server with this `number` writes."""
        return self.folder / f"round-{self.round}.{self.job}.server-{number}-of-{self.parts}"

    def worker_file(self, rank: int) -> Path:
        """Return the path of the file that worker `rank` writes for this checkpoint. It need not exist."""
        return WorkerFile(self.folder, self.round, self.job, rank).path

    def ranks(self) -> set[int]:
        """Return the ranks whose workers' files of this checkpoint exist in the folder.

        Only the file names are examined. An unreadable folder gives an empty set.
        """
        return {file.rank for file in worker_files_in(self.folder) if (file.round, file.job) == (self.round, self.job)}

    def read(self) -> Checkpoint:
        """Read all parts, and return the servers' state and the replicated registered state as one checkpoint."""
        return read_parts(self)

    def header(self) -> Checkpoint:
        """Read all parts, and return their content without the keys' arrays.

        Unlike `SavedFile.header`, this reads and verifies everything, and only then drops the arrays. Registered state
        is included.
        """
        return replace(self.read(), arrays={})

    def read_worker(self, rank: int) -> Checkpoint:
        """Read the own state of worker `rank`. Raise `CheckpointError` if its file is missing or damaged."""
        return WorkerFile(self.folder, self.round, self.job, rank).read()

    def __str__(self) -> str:
        return f"the checkpoint of round {self.round} in {self.folder}"


class CapturedChunk(NamedTuple):
    """A chunk as captured from a server: the elements from `start` on of a key of `shape`, after `step` updates.

    A chunk of a row-sparse key has a `table`, and consists of the rows `start`, `start + table.parts`, and so on.
    """

    key: Key
    shape: tuple[int, ...]
    start: int
    step: int
    arrays: Arrays
    table: SavedTable | None = None
    trainable: bool = True


def job_hash(job: str) -> str:
    """Return the 8 hex digits that identify a job in file names: a hash of its id."""
    return hashlib.blake2b(job.encode(), digest_size=4).hexdigest()


def keep_marker(folder: Path, round_number: int, job: str) -> Path:
    """Return the path of the empty file that protects a checkpoint from pruning. `--resume` creates it."""
    return folder / f"round-{round_number}.{job}.keep"


def part_of(
    job: str,
    chunks: Sequence[CapturedChunk],
    optimizer: Mapping[str, Any],
    user_state: UserState,
    earlier_jobs: Sequence[str],
    absent: Sequence[int] = (),
    num_workers: int = 0,
) -> Checkpoint:
    """Build the content of one part's file. See `write_part` for the arguments.

    The chunks are stored under their index in `chunks`. `extra` has each chunk's key, shape and start, the user's
    state, the run and its jobs, the absent ranks, and `num_workers`.
    """
    jobs = [*earlier_jobs, job]
    return Checkpoint(
        arrays={number: chunk.arrays for number, chunk in enumerate(chunks)},
        steps={number: chunk.step for number, chunk in enumerate(chunks)},
        optimizer=dict(optimizer) or None,
        optimizer_name=optimizer.get("name"),
        tables={number: chunk.table for number, chunk in enumerate(chunks) if chunk.table is not None},
        untrainable={number for number, chunk in enumerate(chunks) if not chunk.trainable},
        extra={
            CHUNKS: [[chunk.key, list(chunk.shape), chunk.start] for chunk in chunks],
            USER_STATE: user_state,
            _RUN: jobs[0],
            _JOBS: jobs,
            _ABSENT: list(absent),
            _NUM_WORKERS: num_workers,
        },
    )


def write_part(
    periodic: PeriodicCheckpoint,
    part: int,
    chunks: Sequence[CapturedChunk],
    optimizer: Mapping[str, Any],
    user_state: UserState,
    earlier_jobs: Sequence[str] = (),
    absent: Sequence[int] = (),
    upload_rate: float = 0.0,
    num_workers: int = 0,
) -> None:
    """Write one part of a periodic checkpoint, and prune old checkpoints.

    Once this job has `KEPT_CHECKPOINTS` complete checkpoints, the older ones of its run are removed. So are old
    incomplete ones of this job. The last one with the files of all `num_workers` workers stays, and so does any with a
    `keep_marker`. Raises `CheckpointError`.

    Args:
        periodic: The checkpoint to which the part belongs.
        part: The part's number.
        chunks: The captured chunks.
        optimizer: The specification of the servers' optimizer as plain data, or empty if there is none.
        user_state: The user's state to store with the checkpoint.
        earlier_jobs: The result of `jobs_resumed`. Files of any other job are never removed.
        absent: The ranks that were out of the job, and so write no file.
        upload_rate: If not 0, the MB/s of a background upload, for which more checkpoints are kept. See `late_uploads`.
        num_workers: The number of workers, or 0 if one has left or was replaced, so that its old file is of no use.
    """
    content = part_of(
        job=periodic.job,
        chunks=chunks,
        optimizer=optimizer,
        user_state=user_state,
        earlier_jobs=earlier_jobs,
        absent=absent,
        num_workers=num_workers,
    )
    write_checkpoint(periodic.part(part), content, PAUSE_BUDGET)

    # Find this job's complete checkpoints. Those in `needed` are spared for a background upload.
    try:
        present = parts_in(periodic.folder)
        needed = _needed_in_bucket(periodic, present, earlier_jobs, upload_rate) if upload_rate else set()
        of_this_job = {other: parts for other, parts in present.items() if other.job == periodic.job}
        complete_rounds = [earlier.round for earlier in complete(of_this_job)]

        # A worker may miss several checkpoints in a row, and the job then resumes from the last one that has its file.
        with_all_workers = [earlier for earlier in complete(of_this_job) if 0 < len(earlier.ranks()) == num_workers]
        needed |= {(earlier.round, earlier.job) for earlier in with_all_workers[-1:]}

        # Remove old incomplete checkpoints too. While one server cannot write, the others' files would fill the disk.
        failed_rounds = sorted({other.round for other in of_this_job}.difference(complete_rounds))[:-KEPT_CHECKPOINTS]

        # In both kinds of file name, `name[1]` is the round and `name[2]` is the job's hash.
        for path in periodic.folder.iterdir():
            if not (name := _PART.fullmatch(path.name) or _OWN.fullmatch(path.name)):
                continue
            round_number = int(name[1])
            is_own = name[2] == periodic.job
            is_old = len(complete_rounds) >= KEPT_CHECKPOINTS and (
                name[2] in earlier_jobs or (is_own and round_number < complete_rounds[-KEPT_CHECKPOINTS])
            )

            # With background uploads, a job may not live long enough to write two checkpoints.
            is_old |= bool(upload_rate) and name[2] in earlier_jobs
            is_kept = (round_number, name[2]) in needed or keep_marker(periodic.folder, round_number, name[2]).exists()
            if (is_old or (is_own and round_number in failed_rounds)) and not is_kept:
                path.unlink(missing_ok=True)  # Another server may have been faster.
    except OSError as error:
        folder = str(periodic.folder)
        raise CheckpointError(f"old checkpoints in {folder} cannot be removed: {error}", path=folder) from error


def _needed_in_bucket(
    latest: PeriodicCheckpoint, found: Mapping[PeriodicCheckpoint, set[int]], earlier_jobs: Sequence[str], rate: float
) -> set[tuple[int, str]]:
    """Return the `(round, job)` of the checkpoints to keep because they may be the last to have reached the bucket.

    These are the ones that `late_uploads.spared` picks by file age. The last `KEPT_CHECKPOINTS` complete checkpoints of
    `earlier_jobs` are added, or without any, this job's first.

    Ages are measured against the files of `latest`. `found` is the result of `parts_in`, and `rate` is in MB/s.
    """
    # Find the time at which each checkpoint was last written, and the size of the largest.
    written_at = {}
    size = 0
    for checkpoint, parts in found.items():
        with suppress(FileNotFoundError):  # Another server has removed it.
            files = [
                path.stat() for path in (*map(checkpoint.part, parts), *map(checkpoint.worker_file, checkpoint.ranks()))
            ]
            written_at[checkpoint] = max(file.st_mtime for file in files)
            size = max(size, sum(file.st_size for file in files))

    whole = complete({checkpoint: found[checkpoint] for checkpoint in written_at})
    own = sorted(checkpoint for checkpoint in written_at if checkpoint.job == latest.job)
    own_whole = [checkpoint for checkpoint in own if checkpoint in whole]
    earlier = [checkpoint for checkpoint in whole if checkpoint.job in earlier_jobs]

    # The upload may be far slower than assumed. So keep the checkpoints that the job has resumed from, or else its
    # first one.
    needed = set(earlier[-KEPT_CHECKPOINTS:] or own_whole[:1] or own[:1])
    for group in (earlier, own_whole, own):  # The parts of other machines may show up late.
        needed |= spared(
            {checkpoint: written_at.get(latest, 0.0) - written_at[checkpoint] for checkpoint in group}, size, rate
        )
    return {(checkpoint.round, checkpoint.job) for checkpoint in needed}


def parts_in(folder: Path) -> dict[PeriodicCheckpoint, set[int]]:
    """Return all checkpoints in `folder`, complete or not, each with the numbers of its existing parts.

    Only the file names are examined, so a listed part may be damaged.

    Raises `OSError`.
    """
    found: defaultdict[PeriodicCheckpoint, set[int]] = defaultdict(set)
    for path in folder.iterdir():
        if name := _PART.fullmatch(path.name):
            found[PeriodicCheckpoint(folder, int(name[1]), name[2], int(name[4]))].add(int(name[3]))
    return dict(found)


def worker_files_in(folder: Path) -> list[WorkerFile]:
    """List the workers' files of all checkpoints in `folder`, or [] if it cannot be read."""
    try:
        names = [name for path in folder.iterdir() if (name := _OWN.fullmatch(path.name))]
    except OSError:
        return []
    return [WorkerFile(folder, int(name[1]), name[2], int(name[3])) for name in names]


def complete(found: Mapping[PeriodicCheckpoint, set[int]]) -> list[PeriodicCheckpoint]:
    """Return the checkpoints in a result of `parts_in` that have all their parts, sorted with the latest last."""
    return sorted(periodic for periodic, parts in found.items() if len(parts) == periodic.parts)


def latest_round(folder: Path) -> int:
    """Return the round of the latest complete checkpoint in `folder`, or 0 if there is none. Raises `OSError`.

    Completeness is judged by the file names alone, and the checkpoints of all jobs count.
    """
    return max((checkpoint.round for checkpoint in complete(parts_in(folder))), default=0)


def run_of(periodic: PeriodicCheckpoint, part: int = 0) -> str:
    """Return the name of the run that wrote a checkpoint, from the header of one part.

    Older files name no run. Each job then counts as a run of its own.
    """
    return str(read_header(periodic.part(part)).extra.get(_RUN, periodic.job))


def resume_text(periodic: PeriodicCheckpoint) -> str:
    """Return the value of `KVSTORE_RESUME` that makes a job resume from `periodic`.

    It is a JSON list of the folder, the round, the job, the number of parts, the user's state, and the run followed by
    its other jobs. The user's state is included because only rank 0 reads the parts.
    """
    extra = read_header(periodic.part(0)).extra
    run = run_of(periodic)
    user_state = extra.get(USER_STATE)

    # Earlier jobs of this run may have left checkpoints that this one's header does not list.
    jobs = set(extra.get(_JOBS, ()))
    for other, parts in parts_in(periodic.folder).items():
        with suppress(CheckpointError):  # A damaged file is not known to belong to this run.
            if run_of(other, min(parts)) == run:
                jobs.add(other.job)

    return json.dumps([str(periodic.folder), *periodic[1:], user_state, [run, *sorted(jobs - {run})]])


def resumed(text: str) -> tuple[PeriodicCheckpoint, UserState]:
    """Parse a value of `KVSTORE_RESUME` into the checkpoint to resume from, and the user's state in it.

    A file of `save` is given as a checkpoint with 0 parts, which `layouts.source_of` recognizes. Raises `ConfigError`
    if the text is malformed.
    """
    folder, number, job, parts, user_state, _ = _decoded(text)
    return PeriodicCheckpoint(Path(folder), number, job, parts), check_user_state(user_state)


def jobs_resumed(text: str) -> list[str]:
    """Return the run's earlier jobs, the first job first, from a value of `KVSTORE_RESUME`, or [] if it is empty."""
    return _decoded(text)[-1] if text else []


def named(text: str) -> str:
    """Return the value of `KVSTORE_RESUME` `text`, with a mark that the user has named its checkpoint."""
    return json.dumps([*_decoded(text), True])


def is_named(text: str) -> bool:
    """Return whether a valid value of `KVSTORE_RESUME` has the mark of `named`."""
    return bool(json.loads(text)[6:] == [True])


def _decoded(text: str) -> tuple[str, int, str, int, object, list[str]]:
    """Decode the JSON list that `resume_text` produces. Raise `ConfigError` if `text` is not such a list."""
    try:
        # The decoder of msgspec refuses the surrogates of a path that is not valid UTF-8.
        items = msgspec.convert(json.loads(text), list[object])
        return msgspec.convert(items[:6], tuple[str, int, str, int, object, list[str]])
    except (ValueError, msgspec.MsgspecError) as error:
        raise ConfigError(
            f"KVSTORE_RESUME={text} requires a launcher: start the job with `gradkv launch`, torchrun, srun or Ray"
        ) from error


def latest_whole(folder: Path) -> PeriodicCheckpoint:
    """Return the latest complete and undamaged checkpoint in `folder`, and warn of later ones that are skipped.

    If it lacks a worker's file, the job's last checkpoint with the files of all workers is chosen instead. Failing
    that, the checkpoint before it is chosen if it has the files of more workers. But the file of a worker that was
    already out of the job is worth the loss of one round, and no more.

    Raises:
        CheckpointError: There is no such checkpoint, or the folder cannot be read.
    """
    try:
        found = parts_in(folder)
    except OSError as error:
        raise CheckpointError(f"{folder} cannot be read: {error}", path=str(folder)) from error

    # The generator verifies the checkpoints lazily, the latest first.
    usable = (periodic for periodic in sorted(found, reverse=True) if _is_whole(periodic, len(found[periodic])))
    if (latest := next(usable, None)) is None:
        advice = "pass the --checkpoint-dir of an earlier job, or a file written by kv.save"
        raise CheckpointError(f"{folder} contains no {'complete ' * bool(found)}checkpoint: {advice}", path=str(folder))

    # Look for the last checkpoint with every worker. Parts of 0.10.0 and earlier do not say how many there are.
    ranks = _undamaged_ranks(latest)
    extra = read_header(latest.part(0)).extra
    num_workers = extra.get(_NUM_WORKERS, 0)
    earlier = [other for other in complete(found) if other.job == latest.job and other.round < latest.round]
    with_all_workers = (
        other
        for other in reversed(earlier)
        if len(ranks) < num_workers == len(_undamaged_ranks(other)) and _is_whole(other, other.parts)
    )
    previous = next(with_all_workers, None)

    # Otherwise, try the previous checkpoint if some checkpoint has more workers. For sets, `>` is a strict superset.
    if previous is None and any(periodic.ranks() > ranks for periodic in found):
        previous = next(usable, None)
    if previous is None or not (previous_ranks := _undamaged_ranks(previous)) > ranks:
        return latest

    # Ranks that were out of the job justify going back by one round only.
    missing = previous_ranks - ranks
    if latest.round > previous.round + 1:
        missing -= set(extra.get(_ABSENT, ()))
    if not missing:
        return latest

    log_skipped(latest.round, f"{latest.worker_file(min(missing))} is missing or corrupt")
    return previous


def log_skipped(number: int, cause: object) -> None:
    """Warn that the checkpoint of round `number` is not written, or is not used for resuming, because of `cause`."""
    log.warning("skipping the checkpoint of round %d: %s", number, cause)


def _is_whole(periodic: PeriodicCheckpoint, parts: int) -> bool:
    """Return whether a checkpoint with `parts` existing parts is complete and undamaged. If not, log a warning.

    Every part is read to verify its digest. The workers' files are not considered.
    """
    if parts < periodic.parts:
        fault = f"only {parts} of its {periodic.parts} parts exist"
    else:
        fault = "; ".join(filter(None, (_damage(periodic.part(number)) for number in range(parts))))
    if fault:
        log_skipped(periodic.round, fault)
    return not fault


def _undamaged_ranks(periodic: PeriodicCheckpoint) -> set[int]:
    """Return the ranks whose workers' files of `periodic` exist and pass verification."""
    return {rank for rank in periodic.ranks() if not _damage(periodic.worker_file(rank))}


def _damage(path: Path) -> str:
    """Verify the file at `path`, and return the error's message if it is unreadable or damaged, or else ''."""
    try:
        read_header(path, verify=True)
    except CheckpointError as error:
        return str(error)
    return ""


def read_parts(periodic: PeriodicCheckpoint) -> Checkpoint:
    """Read all parts of `periodic`, and join their chunks into one checkpoint, as `save` would have written it.

    Each key's step count is the highest of its chunks, and its round count is the checkpoint's round. The workers' own
    files are not read.

    Raises `CheckpointError` if a part is missing or damaged, or is not a part of a periodic checkpoint.
    """
    checkpoint = Checkpoint()
    shapes = dict[Key, tuple[int, ...]]()
    pieces: defaultdict[Key, list[tuple[int, Arrays]]] = defaultdict(list)

    for path in map(periodic.part, range(periodic.parts)):
        part = read_checkpoint(path)
        try:
            chunks = msgspec.convert(part.extra.get(CHUNKS), list[tuple[Key, tuple[int, ...], int]])
        except msgspec.ValidationError as error:
            raise CheckpointError(f"{path} is not a part of a periodic checkpoint: {error}", path=str(path)) from error

        checkpoint.extra[USER_STATE] = part.extra.get(USER_STATE, {})
        if part.optimizer:
            checkpoint.optimizer = part.optimizer
            checkpoint.optimizer_name = part.optimizer_name
        for number, (key, shape, start) in enumerate(chunks):
            shapes[key] = shape
            pieces[key].append((start, part.arrays.get(number, {})))
            checkpoint.steps[key] = max(checkpoint.steps.get(key, 0), part.steps[number])
            if number in part.tables:
                checkpoint.tables[key] = part.tables[number]
            if number in part.untrainable:
                checkpoint.untrainable.add(key)

    # Join the chunks of each key.
    for key, key_pieces in pieces.items():
        if table := checkpoint.tables.get(key):
            checkpoint.arrays[key] = _joined_rows(periodic, key, shapes[key], dict(key_pieces), table.parts)
            checkpoint.tables[key] = msgspec.structs.replace(table, parts=1)
        else:
            checkpoint.arrays[key] = joined(shapes[key], key_pieces)

    checkpoint.rounds = dict.fromkeys(checkpoint.arrays, periodic.round)
    return _with_registered(checkpoint)


def _joined_rows(
    periodic: PeriodicCheckpoint, key: Key, shape: tuple[int, ...], parts: Mapping[int, Arrays], count: int
) -> dict[str, Any]:
    """Interleave the `count` parts of a row-sparse key into whole arrays, which are read only on demand.

    `parts` has each part's arrays by part number. Raises `CheckpointError` if they do not add up to `shape`.
    """
    # Part `p` holds the rows p, p + count, and so on.
    fits = bool(shape) and width_of(shape) > 0 and parts.keys() == set(range(count))
    for part, arrays in parts.items() if fits else ():
        fits &= all(array.size == len(range(part, shape[0], count)) * width_of(shape) for array in arrays.values())
    if not fits:
        text = f"{periodic}: the parts of key {key!r} do not add up to its shape {shape}"
        raise CheckpointError(text, path=str(periodic.folder), key=key)

    dtypes = {name: array.dtype for arrays in parts.values() for name, array in arrays.items()}
    joint = {
        name: interleaved(shape, dtype, [parts[part].get(name) for part in range(count)])
        for name, dtype in dtypes.items()
    }
    return joint | {name: joint[name].reshape(shape) for name in (VALUE, MASTER) if name in joint}


def _with_registered(checkpoint: Checkpoint) -> Checkpoint:
    """Move the registered state, which this layout stores as keys, to `checkpoint.registered`. Return `checkpoint`."""
    for key in list(checkpoint.arrays):
        if isinstance(key, str) and _REGISTERED.fullmatch(key) and VALUE in checkpoint.arrays[key]:
            checkpoint.registered[key] = checkpoint.arrays.pop(key)[VALUE]
            checkpoint.steps.pop(key, None)
            checkpoint.rounds.pop(key, None)
    return checkpoint


def latest_worker_state(folder: Path, job: str, ranks: Sequence[int]) -> tuple[str, Checkpoint] | None:
    """Return a description and the content of the latest readable file that one of `ranks` wrote in `job`.

    The job may still be running. The result is None if there is no such file.
    """
    for file in sorted(worker_files_in(folder), key=lambda file: -file.round):
        if file.job == job and file.rank in ranks:
            with suppress(CheckpointError):  # It may have been pruned just now.
                return str(file), file.read()
    return None
