"""`InitialWeights`: records what a job's script began from, and refuses a resumed script that begins elsewhere.

A resumed store replaces the script's weights with the checkpoint's. Without this check, the command of a second project
would continue the first project's model. `signatures` has the rule.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any, Literal

import msgspec

from kvstore.errors import CheckpointError, MismatchError
from kvstore.group.command import checksum, seed_arguments
from kvstore.group.group import Group, SingleProcessGroup
from kvstore.group.mismatch import RESUME_ADVICE, accepts_mismatch
from kvstore.group.seeds import chosen_seeds
from kvstore.group.signatures import Signature, Versions, foreign_keys, signature_of
from kvstore.shared_types import BROADCAST, Key
from kvstore.values.arrays import describe
from kvstore.values.user_state import LibraryState

MAX_TENSORS = 96
"""The maximum number of recorded tensors. The record must fit into an environment variable, KVSTORE_RESUME."""
MAX_TENSORS_PER_CALL = 24
"""The maximum number that one `init` or `broadcast` adds, which leaves room for a script's other models."""


class _Record(msgspec.Struct):
    """The JSON form of what the script began from. A checkpoint without it is not checked.

    Attributes:
        tensors: The signatures of some tensors, by the `checksum` of their keys, which may be long.
        settings: The `checksum` of each optimizer setting that the script has made before its first push.
    """

    format: Literal[1] = 1
    tensors: dict[int, Signature] = {}
    settings: list[int] = []


class InitialWeights:
    """One worker's record of the script's initial weights and optimizer settings, kept in the checkpoints' user state.

    Only rank 0's weights count, since they replace the other ranks'. It exists until the worker's first push.

    Attributes:
        pretrained: The keys whose values a library has read from a file, so that they are no random draw.
        script_resumes: Whether the script has evidently loaded a checkpoint of its own, so that any weights pass.
    """

    def __init__(self, state: Callable[[], LibraryState], is_root: bool, is_named: bool) -> None:
        """Read the record of the resumed checkpoint, if there is one. Raise CheckpointError if it is unreadable.

        `state` returns the store's hidden user state. `is_named` says that `--resume` names the checkpoint.
        """
        self.pretrained: set[Key] = set()
        self.script_resumes = False
        self._is_named = is_named
        self._state = state
        self._is_root = is_root
        self._saved = _decode(state().initial_weights)
        self._script: dict[Key, Signature] = {}

        # The job's original weights stay recorded through every resume. The settings are this script's.
        self._record = _Record(tensors=dict(self._saved.tensors))

    def observe(self, arrays: Mapping[Key, Any]) -> bool:
        """Take the signatures of some of the script's values for new keys, and record them if the job has none.

        Return whether there are any, so that the other ranks should `adopt` the record.
        """
        if not (self._is_root and arrays):
            return False

        # The last tensors are a model's head. Checksums choose the others regardless of the period of its layers.
        keys = list(arrays)
        chosen = [key for key in keys if checksum(key) in self._saved.tensors]
        if not chosen:
            room = min(MAX_TENSORS_PER_CALL, MAX_TENSORS - len(self._record.tensors))
            chosen = [*keys[-2:], *sorted(keys[:-2], key=checksum)][:room]

        for key in chosen:
            self._script[key] = signature_of(arrays[key], key, _seed_of(arrays[key], key))
            self._record.tensors.setdefault(checksum(key), self._script[key])
        if chosen:
            self._store()
        return bool(chosen)

    def adopt(self, text: str) -> None:
        """Take rank 0's record of the weights, unless `text` is empty. Any rank may come to write the checkpoints."""
        if text:
            self._record.tensors = _decode(text).tensors
            self._store()

    def check(self, keys: Collection[Key], saved: Mapping[Key, Any], group: Group | None) -> None:
        """Raise MismatchError if the values that `observe` saw for `keys` are not those of the checkpoint's job.

        Args:
            keys: The keys to check, which are the same on all ranks.
            saved: On rank 0, the checkpoint's value for each key that is to be compared. A scratch key, such as that
                of a frozen parameter, keeps the script's value if the checkpoint has none.
            group: The ranks that make this call together, and all raise. With None, rank 0 raises alone.
        """
        if not any(checksum(key) in self._saved.tensors for key in keys):
            return
        group = group or SingleProcessGroup()
        self.adopt(group.run_on_all_ranks(lambda: self._compare(saved), "the initial weights")[0])

    def _compare(self, saved: Mapping[Key, Any]) -> str:
        """Compare the script's values with the job's on rank 0, and return the record if it has changed, or ''."""
        tensors = []
        for key, script in self._script.items():
            original = self._saved.tensors.get(checksum(key))
            if key in saved and original is not None and original.size == script.size:
                restored = signature_of(saved[key], key)
                is_unsaved = str(key).startswith(BROADCAST) and restored.kept == script.kept
                tensors.append(
                    Versions(key, original, script, None if is_unsaved else restored, key in self.pretrained)
                )

        if self.script_resumes or not (foreign := foreign_keys(tensors)):
            return ""
        if not (self._is_named or accepts_mismatch()):
            raise MismatchError(
                f"this run's initial weights are not those from which the checkpoint's job began: {len(foreign)} of "
                f"{len(tensors)} compared tensors differ, such as {foreign[0]!r}. "
                f"To resume that job, load the same model and use the same seed{RESUME_ADVICE}"
            )

        # The user means these weights, so the same script must resume from the later checkpoints too.
        self._record.tensors |= {checksum(tensor.key): tensor.script for tensor in tensors}
        return self._store()

    def note_setting(self, setting: object) -> bool | None:
        """Record an optimizer setting of the script, by its `repr`, and return whether it is new to the job.

        It is new if the script that wrote the checkpoint did not make it. None means that no such record exists.
        """
        digest = checksum(setting)
        if digest not in self._record.settings:
            self._record.settings.append(digest)
            self._store()
        return digest not in self._saved.settings if self._saved.settings else None

    def _store(self) -> str:
        """Put the record into the user state for later checkpoints, and return its text."""
        text = msgspec.json.encode(self._record).decode()
        self._state().initial_weights = text
        return text


def _decode(text: str) -> _Record:
    """Parse a record. Empty text gives an empty one, and text of an unknown format raises CheckpointError."""
    try:
        return msgspec.json.decode(text or "{}", type=_Record)
    except msgspec.DecodeError as error:
        raise CheckpointError(f"the checkpoint's initial weights cannot be read ({error}): upgrade gradkv") from error


def _seed_of(array: Any, key: Key) -> int:
    """Return the checksum that stands for the script's seeds in the signature of `array`.

    Only PyTorch tells its seed. For other libraries, the seeds among the script's arguments take its place.
    """
    return checksum(chosen_seeds() if describe(array, key).kind == "torch" else seed_arguments())
