"""Detects the script's edits of the tensors that one process holds: the whole model, or its shards.

Nothing here communicates, because it runs in the optimizers' hooks. `EditObserver` acts on the findings.
"""

from __future__ import annotations

from collections.abc import Callable

from kvstore.bindings.torch.edits import EditDetector, FrozenEdits
from kvstore.bindings.torch.local_steps.optim.hooks import Action
from kvstore.bindings.torch.local_steps.optim.optimizers import InnerOptimizers
from kvstore.bindings.torch.model.parameters import Parameters
from torch.optim import Optimizer

UNOBSERVED_FROM = 3
"""The number of `LocalSteps.step` calls without an optimizer's step from which the script seems to use none."""


class ProcessEdits:
    """Detects loaded weights and edited frozen parameters among the tensors of one process.

    A worker has one, and so does every process that holds shards. The optimizers' hooks call `before_step` and
    `after_step`.
    """

    def __init__(
        self,
        parameters: Parameters,
        optimizers: InnerOptimizers,
        report: Callable[[list[str]], None],
        enabled: bool,
        resumed: bool,
        watches_frozen: bool,
    ) -> None:
        """Create the detectors, and start observing the optimizers' steps.

        Args:
            report: Called with the names of trained parameters that were loaded, before an optimizer changes them.
            enabled: The setting `detect_edits`. If it is False, no weight is read.
            resumed: Whether the job has resumed, which is passed to `EditDetector`.
            watches_frozen: Whether to detect edits of frozen parameters too.
        """
        self._parameters = parameters
        self._optimizers = optimizers
        self._report = report
        self._edits = EditDetector(parameters, resumed=resumed, enabled=enabled)
        self._frozen_edits = FrozenEdits(parameters.frozen, enabled and watches_frozen, parameters)

        # The counter holds the calls of `LocalSteps.step` since an observed optimizer last stepped this model.
        self._steps_since_optimizer = 0
        optimizers.observe(Action.EDITS, self)

    def before_step(self, optimizer: Optimizer) -> None:
        """Detect and report loaded weights before `optimizer` steps, if it trains this model.

        The optimizers of other models are ignored, since they may be stepping in another thread.
        """
        # An optimizer trains the model directly, or through master copies of its weights.
        if self._parameters.names_in(optimizer) or self._optimizers.copies.masters_of(optimizer):
            self._steps_since_optimizer = 0
            self._edits.before_step(optimizer)
            self._report_updates()

    def after_step(self, optimizer: Optimizer) -> None:
        """Tell the detector that `optimizer` has stepped, so that its changes do not count as edits."""
        self._edits.after_step(optimizer)

    def count_local_step(self) -> None:
        """Count a call of `LocalSteps.step`."""
        self._steps_since_optimizer += 1

    def detect(self) -> None:
        """Report weights that were loaded or reinitialized since the last optimizer step.

        This does nothing if the script seems to train without an optimizer, or Schedule-Free is in evaluation mode.
        """
        if self._steps_since_optimizer >= UNOBSERVED_FROM:
            return  # Its progress would look like an edit, and rank 0's would replace the mean.
        if self._optimizers.copies.awaits_train_mode:
            return  # The weights that Schedule-Free has swapped in for an evaluation would look like an edit too.
        self._edits.detect(self._edits.optimized())
        self._report_updates()

    def accept(self) -> None:
        """Take the current values of all trained parameters as known, because the library has written them."""
        self._edits.accept(self._parameters.tensors)

    def end_window(self) -> None:
        """Start the detector's next window of steps over which it measures how far the weights move."""
        self._edits.end_window()

    def trust_next_edit(self) -> None:
        """Stop undoing external updates in a resumed job, because the script is loading a checkpoint on purpose."""
        self._edits.trust_next_edit()

    def after_rebind(self, defined: list[str], replaced: list[str]) -> None:
        """Take the newly `defined` parameters as known, and report the `replaced` ones whose values were loaded."""
        self._edits.accept(defined)
        self._edits.detect(replaced)
        self._report_updates()

    def edited_frozen(self) -> list[str]:
        """Return the names of the frozen parameters that have changed by more than rounding since the last call.

        Parameters that keep changing, as an EMA teacher's do, are left out. The list is always empty unless both
        `enabled` and `watches_frozen` were set.
        """
        return list(self._frozen_edits.changed(self._parameters.frozen))

    def accept_frozen(self, names: list[str]) -> None:
        """Take the current values of these frozen parameters as known, so that they are not reported as edited."""
        self._frozen_edits.accept({name: self._parameters.frozen[name] for name in names})

    def _report_updates(self) -> None:
        """Pass the names of the newly detected loads, if there are any, to the `report` callback."""
        updated = self._edits.take()
        if updated:
            self._report(updated)
