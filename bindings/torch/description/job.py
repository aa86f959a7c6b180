"""`JobDescription`: compares one worker's description with the job's and a checkpoint's, and puts it into new ones."""

from __future__ import annotations

from collections.abc import Collection

from kvstore.group.description import Part, Subject, compare_in, decode, encode, has_grown, refuse_or_warn, report
from kvstore.group.mismatch import accepts_mismatch
from kvstore.store import KVStore
from kvstore.values.progress import DESCRIPTION

_NEW_TRAINING = ". For a new training, choose an empty checkpoint directory"
_GROWN = ". The data has grown, so the checkpoint's model trains on. It may have seen samples of a new test split"
_STATE_WINS = (
    ". What the optimizer and the scheduler have saved, such as the base learning rate, keeps its saved value. A "
    "schedule that is a function, as the Trainer's is, follows this run"
)


class JobDescription:
    """All workers call `compare` for the same subjects, in the same order."""

    def __init__(self, store: KVStore) -> None:
        self._store = store
        self._own: dict[Subject, Part] = {}
        self._saved: dict[Subject, Part] = {}
        if store.replaces or store.checkpoints.resuming:
            self._saved = self._recorded()
        self._job = dict(self._saved)
        self._is_loaded = False
        """Whether the script itself has chosen the checkpoint. It may well mean to continue with other data."""

    def compare(self, subject: Subject, own: Part) -> None:
        """Raise MismatchError unless the job and its checkpoint have this part, or the difference is accepted."""
        own.accepts = accepts_mismatch()
        self._own[subject] = job = own
        parts = compare_in(self._store.group, subject, own)
        if parts:
            job = parts[parts.root]
        # A joiner needs the checkpoint only if the scheduler was replaced, and so has no record.
        if not (parts and self._store.replaces):
            is_accepted = any(part.accepts for part in (own, *parts.values()))
            self._compare_with_saved(subject, job, is_accepted)
        if subject is Subject.OPTIMIZER:
            job = self._saved.get(subject, job)
        self._job[subject] = job
        self._record()

    def forget_weights(self, names: Collection[str]) -> None:
        """These parameters are trained or modified now. Checkpoints have them, so their initial values are free."""
        for parts in (self._own, self._job):
            weights = parts.get(Subject.WEIGHTS, Part()).weights
            if described := weights.keys() & names:
                for name in described:
                    del weights[name]
                self._record()

    def after_load(self, modified: Collection[str]) -> None:
        """Warn of differences from the checkpoint that the script has loaded, which has set the `modified` weights."""
        self._saved, self._is_loaded = self._recorded(), True
        self.forget_weights(modified)
        for subject, own in self._own.items():
            self._compare_with_saved(subject, own, is_accepted=True)
        self._record()

    def _compare_with_saved(self, subject: Subject, part: Part, is_accepted: bool) -> None:
        text = report(subject, "this run", part, "its checkpoint", self._saved.get(subject, Part()))
        advice = _STATE_WINS if subject is Subject.OPTIMIZER else ""
        if subject is Subject.DATA and has_grown(part, self._saved.get(subject, Part())):
            advice, is_accepted = _GROWN, True
        if not self._is_loaded:
            advice += _NEW_TRAINING
        refuse_or_warn(subject, text, is_accepted or self._is_loaded, advice)

    def _recorded(self) -> dict[Subject, Part]:
        return decode(str(self._store.checkpoints.user_state.get(DESCRIPTION, "")))

    def _record(self) -> None:
        self._store.checkpoints.user_state[DESCRIPTION] = encode(self._job)
