"""Builds the errors for ranks that passed different values. For settings, they show only the fields that differ."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Mapping, Sequence
from typing import Any

from kvstore.config import ALLOW_MISMATCH
from kvstore.errors import MismatchError, listed_ranks
from kvstore.validation import convert_value

NEW_TRAINING_ADVICE = ". For a new training, choose an empty checkpoint directory"
RESUME_ADVICE = (
    f"{NEW_TRAINING_ADVICE}. To continue from the checkpoint despite the "
    "difference, name its directory with --resume or KVSTORE_RESUME"
)
"""The end of every error about a run that differs from the job whose checkpoint it has found."""
_CHARACTERS_COMPARED = 10_000
_CHARACTERS_SHOWN = 300
_VALUES_SHOWN = 8


def accepts_mismatch() -> bool:
    """Return whether KVSTORE_ALLOW_MISMATCH is set to true. Raises ParameterError if its value is no boolean."""
    return bool(convert_value(os.environ.get(ALLOW_MISMATCH) or False, bool, ALLOW_MISMATCH, "the environment"))


def abridged(value: str, characters: int = _CHARACTERS_COMPARED) -> str:
    """Return `value`, cut to `characters` and followed by its length and digest if it is longer.

    The results are short enough to send to all ranks, and are equal only if the values are.
    """
    if len(value) <= characters:
        return value
    digest = hashlib.blake2b(value.encode(), digest_size=16).hexdigest()
    return f"{value[:characters]}... ({len(value)} characters, digest {digest})"


def is_abridged(text: str) -> bool:
    """Return whether this result of `abridged` was cut: whether it is longer than the default limit."""
    return len(text) > _CHARACTERS_COMPARED


def mismatch_error(topic: str, values: Mapping[int, str], member: str = "rank") -> MismatchError:
    """Return a MismatchError that lists the distinct `values`, each with the ranks that passed it.

    For JSON objects, it shows only the differing fields. `member` is the word for a rank. The message is one line,
    because the ranks' tracebacks interleave in a launcher's output.
    """
    ranks_by_value: dict[str, list[int]] = {}
    for rank in sorted(values):
        ranks_by_value.setdefault(values[rank], []).append(rank)

    parts = [f"agreement on {topic} failed: every {member} must pass the same value"]
    shown = list(zip(ranks_by_value.values(), differences(list(ranks_by_value)), strict=True))
    for ranks, text in shown[:_VALUES_SHOWN]:
        if len(text) > _CHARACTERS_SHOWN:
            text = f"{text[:_CHARACTERS_SHOWN]}... ({len(text)} characters)"
        plural = "s" * (len(ranks) > 1)
        parts.append(f"{member}{plural} {listed_ranks(ranks)}: {text}")
    if len(shown) > _VALUES_SHOWN:
        parts.append(f"and {len(shown) - _VALUES_SHOWN} other values")
    return MismatchError("; ".join(parts))


def late_mismatch_error(topic: str, rank: int, value: str, job_value: str) -> MismatchError:
    """Return the MismatchError for a worker that has joined a running job with another `value` than the job's."""
    worker, job = differences([value, job_value])
    return MismatchError(
        f"worker {rank} has joined a running job, and {topic} differ from the job's: it has {worker}, but the job has "
        f"{job}. Start it with the job's values",
        rank=rank,
    )


def differences(settings: Sequence[str]) -> list[str]:
    """Return, for each of several JSON objects, text such as 'bits=4' with the fields that not all of them share.

    Nested fields get dotted paths. An object with only shared fields gives 'no additional settings'.

    If any text is not a JSON object, all are returned unchanged.
    """
    if not all(text.startswith("{") for text in settings):
        return list(settings)
    try:
        flattened = [dict(_fields("", json.loads(text))) for text in settings]
    except ValueError, RecursionError:
        return list(settings)

    # A field is common if all texts have it with the same value.
    common = set.intersection(*(set(fields.items()) for fields in flattened))
    texts = []
    for fields in flattened:
        differing = [f"{name}={value}" for name, value in fields.items() if (name, value) not in common]
        texts.append(", ".join(differing) or "no additional settings")
    return texts


def _fields(path: str, value: Any) -> list[tuple[str, str]]:
    """Flatten nested JSON into (path, text) pairs, with dotted paths such as 'per_key.*.bias.type'.

    A list of pairs is treated as a mapping. Strings are kept as they are, and other leaves become JSON text.

    `path` is the path of `value` itself. A leading 'params.' is dropped.
    """
    if isinstance(value, list) and all(isinstance(pair, list) and len(pair) == 2 for pair in value):
        value = {str(name): inner for name, inner in value}  # A mapping whose order matters is sent as pairs.

    if isinstance(value, dict):
        fields = []
        for name, inner in value.items():
            fields += _fields(f"{path}.{name}" if path else str(name), inner)
        return fields

    if not isinstance(value, str):
        value = json.dumps(value)
    return [(path.removeprefix("params."), value)]
