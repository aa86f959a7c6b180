"""A description of what a job trains, in a few kilobytes, and the rules by which two descriptions differ.

A description has one `Part` for each `Subject`. Only names that both sides have are compared. So a side omits anything
that it cannot know, such as quantized weights, or a setting that its version of a library lacks.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Any, Literal

import msgspec

from kvstore.config import ALLOW_MISMATCH
from kvstore.errors import CheckpointError, MismatchError
from kvstore.group.group import Gathered, Group
from kvstore.group.mismatch import abridged
from kvstore.terminal import inform

DATASET_LENGTH = "len(dataset)"
STREAM_SHARDS = "num_shards"
LAST_STEP = "last step"
"""A setting of `Subject.OPTIMIZER`, for a framework whose machines each count the epochs of their own data."""
_ROUNDING = 2**-7
"""Twice the relative error of bfloat16, the coarsest format whose weights are compared."""
_DECODING = 0.02
"""The relative amount by which the mean of an image or a recording may depend on the library that decoded it."""
_PRECOMPUTED = re.compile(r"sample\['(ref|reference)_(chosen_|rejected_|KL_)?logps'\]")
"""The columns that TRL's `precompute_ref_log_probs` adds, with each machine's own model."""
_QUANTIZATION = 0.25
"""The fraction by which such a column's sum may differ, since that model may have any precision or quantization."""
_UNEVEN_SHARDS = 0.1
"""The fraction by which step counts, and factors of the learning rate, may differ, as the sizes of shards do."""
_NUMBER = re.compile(r"-?[0-9]+(?:\.[0-9]+)?(?:e[-+]?[0-9]+)?")
_DIFFERENCES_SHOWN = 4
_CHARACTERS_KEPT = 120


class Subject(StrEnum):
    """An aspect of a training job that is described and compared between machines, named as in messages."""

    CONFIGURATION = "model configuration"
    WEIGHTS = "frozen model"
    DATA = "data"
    OPTIMIZER = "optimizer"
    """The optimizer's class, settings and schedule.

    A worker knows them only at its first step. So that no worker waits, each compares its own with those of the worker
    that stepped first.
    """

    @property
    def topic(self) -> str:
        """The topic of the all-gather that compares this subject, such as 'the description of the data'."""
        return f"the description of the {self}"


_REMEDIES = {
    Subject.CONFIGURATION: "Use the same model and adapter settings, and number the labels in a sorted order",
    Subject.WEIGHTS: "Load the same base model, and seed it and its adapters, by the tool's seed or torch.manual_seed",
    Subject.DATA: "Use the same files and tokenizer, seed every split and shuffle, and number labels in a sorted order",
    Subject.OPTIMIZER: "Use the same optimizer, schedule and gradient clipping",
}
"""The advice in the error about a difference in each subject."""


class Part(msgspec.Struct, omit_defaults=True):
    """The description of one `Subject` on one machine, such as its data or its frozen model.

    Attributes:
        settings: Results of `as_text` by name, which must be equal.
        by_size: More settings, under a name for the machine's size. They are compared only between machines of the same
            size, because other sizes count other steps.
        weights: A few values of each tensor, which may be rounded differently.
        samples: For each field of the data, a checksum (int) or a mean (float) of each sample that was read.
        accepts: Whether the process has set `ALLOW_MISMATCH`.
    """

    settings: dict[str, str] = {}
    by_size: dict[str, dict[str, str]] = {}
    weights: dict[str, list[float]] = {}
    samples: dict[str, list[int | float]] = {}
    accepts: bool = False


class _Saved(msgspec.Struct):
    """The versioned form in which checkpoints store a description, as JSON."""

    format: Literal[1]
    parts: dict[Subject, Part]


def encode(parts: Mapping[Subject, Part]) -> str:
    """Serialize a description as JSON for a checkpoint."""
    return msgspec.json.encode(_Saved(1, dict(parts))).decode()


def decode(text: str) -> dict[Subject, Part]:
    """Parse the description in a checkpoint. Empty text, from a checkpoint without one, gives no parts.

    Raises CheckpointError if the text is malformed or has an unknown format.
    """
    if not text:
        return {}
    try:
        return msgspec.json.decode(text, type=_Saved).parts
    except msgspec.DecodeError as error:
        raise CheckpointError(f"the checkpoint's description cannot be read ({error}): upgrade gradkv") from error


def as_text(value: Any) -> str:
    """Return a setting as short text that does not depend on the order of a dict, or on the type of a number.

    A float gets 9 significant digits. Any other value becomes JSON, abridged to `_CHARACTERS_KEPT` characters. Only the
    keys of the outermost mapping are sorted.
    """
    if isinstance(value, float):
        return f"{value:.9g}"
    if isinstance(value, Mapping):
        value = dict(sorted((str(key), item) for key, item in value.items()))
    return abridged(json.dumps(value, default=str), _CHARACTERS_KEPT)


def differences(own: Part, other: Part) -> list[str]:
    """Return a phrase for each setting, tensor or data field in which `own` differs from `other`.

    Names that only one side has are ignored.
    """
    phrases = _different_settings(own.settings, other.settings)
    for size in own.by_size.keys() & other.by_size.keys():
        phrases += _different_settings(own.by_size[size], other.by_size[size], are_in_steps=True)
    for name, values in own.weights.items():
        if not _are_same_weights(values, other.weights.get(name, [])):
            phrases.append(f"other values in {name!r}")
    for name, samples in own.samples.items():
        pairs = list(zip(samples, other.samples.get(name, []), strict=False))
        if count := _count_different(name, pairs):
            phrases.append(f"another {name} in {count} of {len(pairs)} compared samples")
    return phrases


def report(subject: Subject, who: str, own: Part, whose: str, other: Part) -> str:
    """Return a sentence that lists the first few differences of `own` from `other`, or '' if there are none.

    If their `LAST_STEP` settings differ, it adds the advice to set the same max_steps.

    `who` and `whose` name the owners of `own` and `other` in it, such as "rank 1" and "the job".
    """
    phrases = differences(own, other)
    if not phrases:
        return ""

    if len(phrases) > _DIFFERENCES_SHOWN:
        phrases[_DIFFERENCES_SHOWN:] = [f"and {len(phrases) - _DIFFERENCES_SHOWN} more"]
    text = f"the {subject} of {who} differs from that of {whose}: it has {'; '.join(phrases)}"

    # Both sides state a last step, and the two differ.
    last_steps = {part.settings.get(LAST_STEP) for part in (own, other)} - {None}
    if len(last_steps) > 1:
        text += ". The model forgets the data of a machine that ends early, so set the same max_steps on all machines"
    return text


def refuse_unless_accepted(subject: Subject, text: str, is_accepted: bool, alternative: str = "") -> None:
    """Raise MismatchError with the `report` in `text` and a remedy, or do nothing if `text` is empty.

    If the user has accepted the difference, it is only reported. `alternative` is appended to the message.
    """
    if not text:
        return
    if is_accepted:
        inform("%s%s", text, alternative)
        return
    raise MismatchError(f"{text}. {_REMEDIES[subject]}{alternative}. {ALLOW_MISMATCH}=1 accepts the difference")


def compare_in(group: Group, subject: Subject, own: Part, member: str = "") -> Gathered[Part]:
    """All-gather the ranks' parts for `subject`, compare each with the root's, and return them.

    A difference raises MismatchError on all ranks, unless any rank accepts mismatches. A worker that has
    joined a running job compares its own part with the job's, and raises alone. So does any worker of a store for its
    optimizer. `member` overrides the group's word for a rank in messages.
    """
    member = member or group.member
    parts: Gathered[Part] = group.all_gather(own, subject.topic, Part)

    # This rank joined after the others had compared, so `parts` holds the job's recorded part.
    if parts.is_late:
        for job_part in parts.values():
            text = report(subject, f"{member} {group.rank}", own, "the job", job_part)
            refuse_unless_accepted(subject, text, admits(subject, own, job_part))
        return parts

    # Every rank checks all ranks, so that they raise together.
    is_accepted = any(part.accepts for part in parts.values())
    for rank, part in parts.items():
        text = report(subject, f"{member} {rank}", part, f"{member} {parts.root}", parts[parts.root])
        refuse_unless_accepted(subject, text, is_accepted)
    return parts


def admits(subject: Subject, own: Part, job_part: Part) -> bool:
    """Return whether a worker whose part differs from the job's recorded one may take part anyway.

    The recorded optimizer is that of the fastest worker, which may be the very one that accepts being different.
    """
    return own.accepts or (subject is Subject.OPTIMIZER and job_part.accepts)


def _count_different(name: str, pairs: Sequence[tuple[int | float, int | float]]) -> int:
    """Return in how many pairs of samples the data field `name` differs."""
    if _PRECOMPUTED.fullmatch(name):
        own_sum = sum(own for own, _ in pairs)
        other_sum = sum(other for _, other in pairs)
        if math.isclose(own_sum, other_sum, rel_tol=_QUANTIZATION):
            return 0
    return sum(not _is_same_sample(own, other) for own, other in pairs)


def _different_settings(own: Mapping[str, str], other: Mapping[str, str], are_in_steps: bool = False) -> list[str]:
    """Return a phrase such as 'lr=1, not 2' for each setting that both sides have with different values.

    `LAST_STEP`, and all settings if they `are_in_steps`, may differ by `_UNEVEN_SHARDS`.
    """
    phrases = []
    for name, value in own.items():
        other_value = other.get(name, value)
        if value != other_value and not ((are_in_steps or name == LAST_STEP) and _are_close(value, other_value)):
            phrases.append(f"{name}={value}, not {other_value}")
    return phrases


def _are_close(own: str, other: str) -> bool:
    """Return whether two texts differ only in their numbers, and these by at most `_UNEVEN_SHARDS`."""
    if _NUMBER.sub("", own) != _NUMBER.sub("", other):
        return False
    pairs = zip(_NUMBER.findall(own), _NUMBER.findall(other), strict=False)
    return all(math.isclose(float(a), float(b), rel_tol=_UNEVEN_SHARDS, abs_tol=_UNEVEN_SHARDS) for a, b in pairs)


def _are_same_weights(own: Sequence[float], other: Sequence[float]) -> bool:
    """Return whether two samples of a tensor are equal up to bfloat16 rounding.

    Extra values on one side are ignored.
    """
    # A weight that was computed, as by merging an adapter, has the rounding error of a typical one even if it is small.
    rms = math.hypot(*own) / math.sqrt(len(own) or 1)
    tolerance = rms * _ROUNDING / 2 + 1e-7  # float16 has no numbers much smaller than 1e-7.
    return all(math.isclose(a, b, rel_tol=_ROUNDING, abs_tol=tolerance) for a, b in zip(own, other, strict=False))


def _is_same_sample(own: int | float, other: int | float) -> bool:
    """Return whether two samples match: means (floats) within `_DECODING`, and checksums exactly."""
    if isinstance(own, float) and isinstance(other, float):
        return math.isclose(own, other, rel_tol=_DECODING)
    return own == other
