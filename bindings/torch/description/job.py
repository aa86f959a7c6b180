"""`JobDescription`: compares one worker's description with the job's and a checkpoint's, and records it."""

from __future__ import annotations

from collections.abc import Collection

from kvstore.bindings.torch.description.optimizer import as_saved, has_other_class
from kvstore.errors import MismatchError
from kvstore.group.description import (
    Part,
    Subject,
    compare_in,
    decode,
    differences,
    encode,
    refuse_unless_accepted,
    report,
)
from kvstore.group.mismatch import NEW_TRAINING_ADVICE, RESUME_ADVICE, accepts_mismatch
from kvstore.store import KVStore

_STATE_WINS = (
    ". Settings that the optimizer and the scheduler have saved keep their saved values on all machines, except that "
    "--resume applies this run's learning rate, betas and weight decay. A schedule that is a function, like the "
    "Trainer's, uses this run's settings"
)
_FINISHED = (
    ". That training has finished, so the result would be its model, not one of these settings. To train it further, "
    "raise the epochs or steps"
)
_NEW_OPTIMIZER = ". The new optimizer starts without state, with this run's settings"


class JobDescription:
    """Checks that this worker's model, data and optimizer match those of the other workers and the checkpoint.

    All workers must call `compare` for the same subjects, in the same order.
    """

    def __init__(self, store: KVStore) -> None:
        """Start with no description of this worker's own, without communicating.

        A worker that joins later, or resumes, reads the description that the job's checkpoint has saved.
        """
        self._store = store

        # Each dict maps a subject, such as the data, to its description: this worker's, the checkpoint's, and the
        # job's.
        self._own: dict[Subject, Part] = {}
        self._saved: dict[Subject, Part] = {}
        if store.checkpoints.start.continues_training:
            self._saved = self._recorded()
        self._job = dict(self._saved)
        self._is_loaded = False
        """Whether the script itself has loaded the checkpoint. It may then well intend to continue with other data."""

    def compare(self, subject: Subject, own: Part) -> None:
        """Compare this worker's description of `subject` with the other workers' and with the checkpoint's.

        This is a collective. The job's description is the root's. It describes the script, and not the settings that a
        checkpoint has restored, so the same script matches it at the next resume.

        Raises MismatchError for a difference that is not accepted. Otherwise, the job's description is recorded for
        later checkpoints.
        """
        # The optimizer is described at the first step. Data that has no description by then cannot be compared.
        if subject is Subject.OPTIMIZER and Subject.DATA not in self._own:
            self._store.checkpoints.refuse_other_command()

        # The job's description is that of the first worker that takes part, the root.
        own.accepts = accepts_mismatch()
        self._own[subject] = job_part = own
        parts = compare_in(self._store.group, subject, own)
        if parts:
            job_part = parts[parts.root]

        # A joiner needs the checkpoint only if the scheduler was replaced, and so has no record.
        if not (parts and self._store.replaces):
            is_accepted = any(part.accepts for part in (own, *parts.values()))
            self._compare_with_saved(subject, job_part, is_accepted)

        # A script that has loaded its optimizer's state cannot tell all settings, so the job keeps those that it has.
        if subject is Subject.OPTIMIZER and not has_other_class(job_part, saved := self._saved.get(subject, Part())):
            job_part = Part(settings=saved.settings | job_part.settings, by_size=job_part.by_size)
        self._job[subject] = job_part
        self._record()

    def refuse_changed_optimizer(self, own: Part) -> None:
        """Raise MismatchError if the optimizer's settings differ from the checkpoint's, unless that is accepted.

        This check is for a job whose checkpoint shows that it has already finished.
        """
        saved = self._saved.get(Subject.OPTIMIZER, Part())
        text = report(Subject.OPTIMIZER, "this run", as_saved(own), "its checkpoint", saved)
        if text and not (accepts_mismatch() or self._store.checkpoints.is_named):
            raise MismatchError(f"{text}{_FINISHED}{RESUME_ADVICE}")

    def overrides_settings(self, own: Part) -> bool:
        """Return whether the script's optimizer settings, `own`, take precedence over those that a checkpoint restores.

        They do if `--resume` names the checkpoint, and the script that wrote it had other settings.
        """
        saved = self._saved.get(Subject.OPTIMIZER, Part())
        return self._store.checkpoints.is_named and bool(differences(Part(settings=own.settings), saved))

    def forget_weights(self, names: Collection[str]) -> None:
        """Remove these parameters from the description of the frozen weights, since they are trained or modified.

        This changes this worker's description and the job's, which is then recorded again. Checkpoints hold their
        values, so their initial values no longer have to match.
        """
        for parts in (self._own, self._job):
            weights = parts.get(Subject.WEIGHTS, Part()).weights
            if described := weights.keys() & names:
                for name in described:
                    del weights[name]
                self._record()

    def compare_loaded(self, modified: Collection[str]) -> None:
        """Report differences from a checkpoint that the script has loaded, ignoring the `modified` weights.

        `modified` names the frozen weights that the load has set. The loaded description becomes the saved one, and the
        job's is then recorded over it in the library's state. Later differences from that checkpoint are only
        reported too.
        """
        self._saved = self._recorded()
        self._is_loaded = True
        self.forget_weights(modified)
        for subject, own in self._own.items():
            self._compare_with_saved(subject, own, is_accepted=True)
        self._record()

    def _compare_with_saved(self, subject: Subject, part: Part, is_accepted: bool) -> None:
        """Compare `part` with the checkpoint's description, and raise MismatchError if they differ.

        It is only reported if the difference `is_accepted`, or if the script has loaded the checkpoint. The same holds
        if `--resume` names it, except for the configuration, without which the saved weights mean something else.
        """
        saved = self._saved.get(subject, Part())
        is_overridable = subject is not Subject.CONFIGURATION
        is_accepted |= self._is_loaded or (is_overridable and self._store.checkpoints.is_named)

        # The advice says what happens to the differing values.
        advice = ""
        if subject is Subject.OPTIMIZER:
            part, advice = as_saved(part), _NEW_OPTIMIZER if has_other_class(part, saved) else _STATE_WINS

            # A longer run of the same job has other step counts, which its registered schedulers keep.
            if not self._is_loaded:
                part = Part(settings=part.settings)
        if not is_accepted:
            advice = RESUME_ADVICE if is_overridable else NEW_TRAINING_ADVICE

        refuse_unless_accepted(subject, report(subject, "this run", part, "its checkpoint", saved), is_accepted, advice)

    def _recorded(self) -> dict[Subject, Part]:
        """Return the description that is stored in the library's checkpoint state, by subject."""
        return decode(self._store.checkpoints.library_state.description)

    def _record(self) -> None:
        """Store the job's description in the library's checkpoint state, so that later checkpoints include it."""
        self._store.checkpoints.library_state.description = encode(self._job)
