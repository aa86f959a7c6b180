"""Stops a job whose optimizer undoes its rounds. It checks until one round gives enough evidence, and is then free."""

from __future__ import annotations

from kvstore.bindings.torch.local_steps.link import WorkerLink
from kvstore.bindings.torch.model.parameters import Parameters
from kvstore.bindings.torch.weight_copies.copies import WeightCopies
from kvstore.bindings.torch.weight_copies.undone import (
    MIN_CHECKED_ROUND_STEPS,
    MIN_STEPS_BEFORE_CHECK,
    Evidence,
    Sample,
    sample,
    weigh,
)
from kvstore.errors import ConfigError
from kvstore.wording import remedy, setting


def _undone_round_message(step: int) -> str:
    """Return the error message that the optimizer's step has undone the round at `step`."""
    advice = remedy(
        script="Pass it to LocalSteps as optimizer=..., and name the copies with weight_copies='an entry of its state' "
        "or with weight_copies={parameter: copy}",
        command=f"Choose another optimizer, or name the copies in its state with {setting('weight_copies', 'ENTRY')}",
    )
    return (
        f"the step after the round at step {step} has undone that round, so the replicas would train separate models. "
        f"The optimizer seems to have its own copy of the weights, such as float32 master weights. {advice}. If there "
        f"are none, pass {setting('weight_copies', ())}"
    )


class RoundCheck:
    """Samples the weights around a round, to detect an optimizer that restores its own copy of the old weights.

    Every process calls `before_step` and `after_step` in `LocalSteps.step`, and all reach the same decision.
    """

    def __init__(self, link: WorkerLink, parameters: Parameters, copies: WeightCopies, fragments: int | None) -> None:
        """Set the number of rounds to examine, from `fragments`. No weights are sampled yet.

        The check is off from the start if the script has declared that there are no weight copies, or `sync_every` is
        below `MIN_CHECKED_ROUND_STEPS`.
        """
        self._link = link
        self._parameters = parameters
        self._copies = copies
        is_off = copies.named.denies_copies or link.status.sync_every < MIN_CHECKED_ROUND_STEPS
        self._tries = 0 if is_off else 2 * (fragments or 1) + 2
        """The number of rounds left to examine, or 0 once the check is over.

        It allows for a delay, with which the steps that begin rounds write nothing.
        """
        self._steps = 0
        self._early: list[Sample] = []
        """The weights after each of the first two optimizer steps."""
        self._previous: Sample | None = None
        """The weights one step before the next round."""
        self._around_round: list[Sample] = []
        """The weights one step before the last round, just before it, and after it."""

    def before_step(self) -> None:
        """Judge the previous round if it was sampled, and sample the weights in the first steps and before a round.

        Raises `ConfigError` if the optimizer's step has undone that round.
        """
        if not self._tries:
            return

        self._steps += 1

        # The optimizer has stepped once since the sampled round, so the weights show whether it has undone that round.
        if self._around_round:
            self._decide()

        if len(self._early) < 2:
            self._early.append(self._sample())

        # `_decide` may just have ended the check. Otherwise, begin to watch the round that this step runs.
        if self._tries and self._previous is not None and self._link.status.syncs_next:
            self._around_round = [self._previous, self._sample()]

    def after_step(self) -> None:
        """Sample the weights if a watched round has just run, or the next step has a round of several workers."""
        if not self._tries:
            return

        status = self._link.status
        if self._around_round:
            self._around_round.append(self._sample())

        # A sample from one step before the round shows how far an ordinary step moves the weights.
        is_due = len(status.workers) > 1 and self._steps + 1 >= MIN_STEPS_BEFORE_CHECK and status.syncs_next
        self._previous = self._sample() if is_due else None

    def reset(self) -> None:
        """Drop all samples and restart the step count. The number of remaining tries is kept."""
        self._steps = 0
        self._early = []
        self._previous = None
        self._around_round = []

    def _decide(self) -> None:
        """Weigh the samples around the last round in all processes, and raise `ConfigError` if the round was undone.

        The check ends if the evidence is sufficient, and otherwise uses up one try.
        """
        samples = self._around_round
        self._around_round = []
        if len(samples) < 3:  # The round has failed.
            return

        local_evidence = weigh(
            first=self._early[0],
            second=self._early[1],
            previous=samples[0],
            before=samples[1],
            after=samples[2],
            now=self._sample(),
        )

        # Sum each field over the replica's processes, so that all reach the same decision.
        by_process = self._link.replica.run_on_all_ranks(lambda: list(local_evidence))
        evidence = Evidence(*(sum(values) for values in zip(*by_process, strict=True)))

        self._tries = 0 if evidence.is_enough else self._tries - 1
        if not self._tries:
            self.reset()  # This frees the samples.
        if evidence.is_undone:
            raise ConfigError(_undone_round_message(self._link.steps), parameter="weight_copies")

    def _sample(self) -> Sample:
        """Return a sample of the trained weights, except those whose copies in the optimizer are already handled."""
        handled_names = self._copies.accounted_for()
        return sample({name: tensor for name, tensor in self._parameters.tensors.items() if name not in handled_names})
