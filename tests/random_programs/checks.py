"""Compares what the ranks of a program have observed with what the model expects."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import NamedTuple

import numpy as np

from kvstore.checkpoint.format import read_checkpoint
from tests.random_programs import program as p
from tests.random_programs.model import Expected, predict
from tests.random_programs.program import Key, Program
from tests.random_programs.script import Log, Options
from tests.random_programs.threads import run_in_threads


class Fault(Enum):
    WRONG_VALUE = "wrong value"
    OLDER_VALUE = "older value"
    WRONG_ERROR = "wrong error"
    WRONG_COUNT = "wrong count"
    EXTRA_DOWNLOAD = "extra download"
    WRONG_FILE = "wrong file"
    FAILED_PULL = "failed lossless pull"


class Finding(NamedTuple):
    fault: Fault
    step: int
    text: str


@dataclass
class Run:
    """A program that has run: each rank's log, and the folder with its checkpoints."""

    program: Program
    logs: list[Log]
    folder: Path

    def saved_arrays(self) -> Iterator[tuple[int, str, Key, str, np.ndarray]]:
        """Yield all that `kv.save` has written: the step, the file's name, the key, the array's name and the array."""
        for number, (ranks, action) in enumerate(self.program.steps):
            if not isinstance(action, p.Save):
                continue
            for name in action.name, *(f"{action.name}.rank{rank}" for rank in ranks):
                if name != action.name and not (self.folder / name).exists():  # this rank had nothing to save
                    continue
                saved = read_checkpoint(self.folder / name)
                for key in self.program.keys:
                    counts = np.array([saved.steps.get(key, -1), saved.rounds.get(key, -1)], np.int64)
                    for part, array in sorted((saved.arrays.get(key, {}) | {"counts": counts}).items()):
                        yield number, name, key, part, array


def bits(array: np.ndarray) -> bytes:
    """Return an array's dtype, shape and contents. All NaNs count as one, since their bits depend on the processor."""
    if array.dtype.kind == "f" and np.isnan(array).any():
        array = np.where(np.isnan(array), array.dtype.type("nan"), array)
    return f"{array.dtype.str}{array.shape}".encode() + array.tobytes()


def check(run: Run) -> list[Finding]:
    """Return all that is wrong with a run, in the order of the steps."""
    expected, last_step = predict(run.program), len(run.program.steps) - 1
    findings = [
        *_check_errors(run, expected),
        *_check_reads(run, expected),
        *_check_stats(run, expected),
        *_check_files(run, expected),
        *(Finding(Fault.FAILED_PULL, last_step, text) for log in run.logs for text in log.failed_pulls),
    ]
    return sorted(findings, key=lambda finding: finding.step)


def _check_errors(run: Run, expected: Expected) -> Iterator[Finding]:
    raised = {(number, rank): error for rank, log in enumerate(run.logs) for number, error in log.errors.items()}
    for number, rank in raised.keys() | expected.errors.keys():
        got, wanted = raised.get((number, rank)), expected.errors.get((number, rank))
        if got != wanted:
            yield Finding(Fault.WRONG_ERROR, number, f"rank {rank} got the NonFiniteError {got}, not {wanted}")


def _check_reads(run: Run, expected: Expected) -> Iterator[Finding]:
    # The first read of a value that the model cannot compute stands for it, so all ranks must read the same.
    known = {
        (key, version.number): bits(version.value)
        for key, versions in expected.history.items()
        for version in versions
        if version.value is not None
    }
    for (number, rank), versions in sorted(expected.reads.items()):
        if number in run.logs[rank].errors:
            continue
        for key, version in versions.items():
            array = run.logs[rank].reads[number][key]
            got = bits(array)
            if got == known.setdefault((key, version.number), got):
                continue
            text = f"rank {rank} read key {key!r}"
            if older := [earlier for earlier in range(version.number) if known.get((key, earlier)) == got]:
                yield Finding(Fault.OLDER_VALUE, number, f"{text} at version {older[-1]}, not {version.number}")
            else:
                yield Finding(Fault.WRONG_VALUE, number, f"{text}: {_difference(array, version.value)}")


def _difference(got: np.ndarray, wanted: np.ndarray | None) -> str:
    if wanted is None:
        return "it differs from an earlier read of the same version"
    if (got.dtype, got.shape) != (wanted.dtype, wanted.shape):
        return f"it is {got.dtype}{list(got.shape)}, not {wanted.dtype}{list(wanted.shape)}"
    wrong = [
        at for at in range(got.size) if bits(got.reshape(-1)[at : at + 1]) != bits(wanted.reshape(-1)[at : at + 1])
    ]
    first = wrong[0]
    return f"{len(wrong)} of {got.size} elements differ; [{first}] is {got.flat[first]!r}, not {wanted.flat[first]!r}"


def _check_stats(run: Run, expected: Expected) -> Iterator[Finding]:
    wasted = set()
    for (number, rank), counts in expected.counts.items():
        for key in run.program.keys:
            pushes, pulls, pulled_bytes = run.logs[rank].stats[number][key]
            if (pushes, pulls) != (wanted := (counts.pushes[key], counts.pulls[key])):
                text = f"rank {rank} counts {pushes, pulls} pushes and pulls of key {key!r}, not {wanted}"
                yield Finding(Fault.WRONG_COUNT, number, text)

            # No prefetch can know when a script changes its habit. That may cost a key's value, but only once.
            extra = pulled_bytes - counts.max_bytes[key]
            if 0 < extra <= run.program.keys[key].nbytes and key in counts.predictable and (rank, key) not in wasted:
                wasted.add((rank, key))
            elif extra > 0:
                text = f"rank {rank} downloaded {pulled_bytes} bytes of key {key!r}, but pulled {counts.max_bytes[key]}"
                yield Finding(Fault.EXTRA_DOWNLOAD, number, text)


def _check_files(run: Run, expected: Expected) -> Iterator[Finding]:
    saved = {(name, key, part): array for _, name, key, part, array in run.saved_arrays()}
    for number, (ranks, action) in enumerate(run.program.steps):
        for key, state in expected.files[action.name].items() if isinstance(action, p.Save) else ():
            if not state.is_exact:
                continue
            spec = run.program.keys[key]
            zeros = np.zeros(spec.size, np.float32)
            arrays = {(action.name, "value"): np.asarray(state.value).astype(spec.dtype)}
            for rank in ranks:
                arrays[f"{action.name}.rank{rank}", "residual"] = state.residuals.get(rank, zeros).reshape(-1)
            for (name, part), wanted in arrays.items():
                got = saved.get((name, key, part), zeros)
                if bits(got) != bits(wanted):
                    text = f"the {part} of key {key!r} in {name}: {_difference(got, wanted)}"
                    yield Finding(Fault.WRONG_FILE, number, text)


def compare_with_key_by_key(run: Run) -> list[Finding]:
    """Run the program again with a call for each key, and return how the values and the files of `run` differ.

    This covers the codecs that the model does not know. Calls that raise stay whole, since an error concerns all keys
    of its call.
    """
    folder = run.folder / "key-by-key"
    folder.mkdir()
    options = Options(unsplit_steps={number for number, _ in predict(run.program).errors})
    return compare(run, Run(run.program, run_in_threads(run.program, folder, options), folder), "key by key")


def compare(run: Run, plain: Run, name_of_plain: str) -> list[Finding]:
    """Return how the values and the files of `run` differ from those of a plainer run of the same steps."""
    findings = []
    for rank, (log, plain_log) in enumerate(zip(run.logs, plain.logs, strict=True)):
        for number in log.reads.keys() & plain_log.reads.keys():
            for key, array in log.reads[number].items():
                if bits(array) != bits(wanted := plain_log.reads[number][key]):
                    findings.append((number, rank, key, _difference(array, wanted)))

    # `check` reports a read of an older value as such.
    stale = {finding.step for finding in _check_reads(run, predict(run.program)) if finding.fault is Fault.OLDER_VALUE}
    results = [
        Finding(Fault.WRONG_VALUE, number, f"rank {rank} read key {key!r}, unlike {name_of_plain}: {text}")
        for number, rank, key, text in findings
        if number not in stale
    ]
    ours, theirs = ({(*place, bits(array)) for *place, array in each.saved_arrays()} for each in (run, plain))
    for number, name, key, part, _ in ours ^ theirs:
        text = f"the {part} of key {key!r} in {name} is unlike {name_of_plain}"
        results.append(Finding(Fault.WRONG_FILE, number, text))
    return sorted(results, key=lambda finding: finding.step)


def digests(run: Run) -> dict[str, str]:
    """Return digests of the program's text, of every value read, of the ranks' residuals and of the shared files."""
    hashes = {name: hashlib.sha256() for name in ("program", "reads", "residuals", "checkpoints")}
    hashes["program"].update(str(run.program).encode())
    for log in run.logs:
        for number, arrays in sorted(log.reads.items()):
            for key, array in arrays.items():
                hashes["reads"].update(f"{number} {key!r}".encode() + bits(array))
    for _, name, key, part, array in run.saved_arrays():
        hashes["residuals" if ".rank" in name else "checkpoints"].update(
            f"{name} {key!r} {part}".encode() + bits(array)
        )
    return {name: digest.hexdigest()[:16] for name, digest in hashes.items()}


def report(program: Program, findings: list[Finding], most: int = 8) -> str:
    """Return the program up to its first finding, and then the first findings with their steps."""
    lines = str(program).splitlines()[: findings[0].step + 3]
    lines.append(f"seed {program.seed} has {len(findings)} findings:")
    for finding in findings[:most]:
        lines += [program.line(finding.step)[:200], f"         {finding.fault.value}: {finding.text}"]
    return "\n".join(lines)
