"""The server's side of lossless pulls, which send the exact result of a round of compressed pushes in few bytes.

The server computes and stores a chunk's value as usual. But a worker on a slow link is sent the round's *gradient* in a
short, exact form (`exact_forms.py`), and repeats the server's remaining steps (`kvstore/distributed/lossless.py`):

- Without an optimizer, the gradient is the value.
- With a built-in optimizer, the worker also gets the update rule and its rates. It updates its own *copy* of the
  weights and of the optimizer state. A worker that lacks the copy gets it uncompressed, once.
- A codec that accumulates, such as `ef21`, pushes increments. Their running sum is then part of the copy.

Each pull states the worker's *terms*: how many bytes its CPU time is worth, and how many arrays it can keep. Whenever a
condition fails, or no form is cheaper under these terms, the value is sent uncompressed.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import numpy as np
from msgspec import structs

from kvstore.network.messages import ChunkEntry, ValueEntry
from kvstore.network.messages.data import INCREMENTS, LosslessEntry, LosslessTerms, UpdateEntry
from kvstore.optimizer.replay import checksum, rule_to_json
from kvstore.optimizer.rules import ElementwiseRule
from kvstore.optimizer.spec import Array, State
from kvstore.runtime.spare_memory import Reservation, SpareMemory
from kvstore.server.shard.exact_forms import ExactForm, cheapest, encoded
from kvstore.shared_types import Frame, Key

ALWAYS_PREPARED_ROUNDS = 2
"""How many of a chunk's first rounds are prepared for lossless pulls even if no worker has asked for one.

A fast worker opens the second round before a slow worker has pulled the first.
"""


@dataclass(eq=False, slots=True)
class ReplayRecipe:
    """The data from which a worker reproduces the `version` of a chunk that the round `round` has produced.

    Attributes:
        forms: The exact forms of the round's gradient. Only those that a worker was expected to get are encoded.
        memory: The budget from which the encoded forms and `copy` are reserved.
        reservations: The parts of that budget that this recipe holds.
        increments: The running sum of an accumulating codec, after this round.
        state: The optimizer state, or None if the value is the sum. It is the chunk's own dictionary, so an identity
            check shows when a checkpoint or `set_optimizer` has replaced it.
        update: The optimizer's rule and rates in this round, if a form is encoded.
        is_repeatable: False if a worker cannot derive this version from its copy of the previous version.
        checksum: The checksum of the resulting master weights, if a form is encoded.
        copy: The frame for workers that lack a copy. It is built when the first one asks.
    """

    round: int
    forms: list[ExactForm]
    memory: SpareMemory
    reservations: list[Reservation] = field(default_factory=list)
    increments: Array | None = None
    version: int = 0
    state: State | None = None
    update: UpdateEntry | None = None
    is_repeatable: bool = True
    checksum: int = 0
    copy: Frame | None = None

    @property
    def needs_copy(self) -> bool:
        """Whether a worker needs its copy of the previous version to use this recipe, and not only the gradient.

        That is so if the recipe has optimizer state or increments.
        """
        return self.state is not None or self.increments is not None


class LosslessPulls:
    """One chunk's state for lossless pulls: the workers' terms, and the recipe of the latest round.

    `plain_bytes` is the size of the chunk's uncompressed value, which a form has to beat.
    """

    __slots__ = ("_inherited_until", "_plain_bytes", "_recipe", "_rounds", "_terms", "is_wanted")

    def __init__(self, plain_bytes: int) -> None:
        """Start without a recipe or any worker's terms, and with `is_wanted` set for the first rounds."""
        self.is_wanted = True
        """Whether the next round should be prepared for lossless pulls."""
        self._plain_bytes = plain_bytes
        self._terms: dict[int, LosslessTerms] = {}
        """By rank, the terms of the worker's latest pull."""
        self._inherited_until: dict[int, int] = {}
        """By rank, the last round that may contain the push of an earlier process with that rank."""
        self._recipe: ReplayRecipe | None = None
        self._rounds = 0

    # --- the workers' terms -------------------------------------------------------------------------------------------

    def note_terms(self, rank: int, terms: LosslessTerms | None) -> None:
        """Record a worker's *terms* for the next round, or with None that it pulls uncompressed values.

        The terms say how many bytes the worker's CPU time is worth, and how many arrays it can keep. This updates
        `is_wanted`. If no worker wants lossless pulls and the first rounds are over, the latest round's recipe is
        dropped.
        """
        if terms is None:
            self._terms.pop(rank, None)
        else:
            self._terms[rank] = terms

        self.is_wanted = bool(self._terms) or self._rounds < ALWAYS_PREPARED_ROUNDS
        if not self.is_wanted:
            self._recipe = None

    def note_round(self) -> None:
        """Count a round that was completed while `is_wanted` was set, and update `is_wanted`.

        That stays set only if a worker has stated terms, or fewer than `ALWAYS_PREPARED_ROUNDS` rounds have been
        counted.
        """
        self._rounds += 1
        self.is_wanted = bool(self._terms) or self._rounds < ALWAYS_PREPARED_ROUNDS

    def forget_worker(self, rank: int, latest_round: int) -> None:
        """Drop the terms of a worker that has left, whose pushes may be in the rounds up to `latest_round`.

        Its replacement does not hold those pushes, so it is sent them like any other rank's.
        """
        self.note_terms(rank, None)
        self._inherited_until[rank] = latest_round

    # --- a round ------------------------------------------------------------------------------------------------------

    def begin_recipe(self, recipe: ReplayRecipe, earlier_increments: Array | None) -> None:
        """Encode the forms (exact encodings) of a round's gradient that the workers would get under their latest terms.

        Call this before the update, which overwrites the gradient: all forms then release their arrays. Forms that fail
        to encode are removed from `recipe`. `earlier_increments` is the running sum to which the round's increments
        were added. The recipe is repeatable only if the previous recipe led to that sum.
        """
        if recipe.increments is not None:
            # An aborted round adds its increments too, and then no worker has their sum.
            known_increments = None if self._recipe is None else self._recipe.increments
            recipe.is_repeatable = known_increments is not None and known_increments is earlier_increments

        # Encode each worker's cheapest form. If that fails, discard the form and try the next cheapest.
        forms = recipe.forms
        for rank, terms in self._terms.items():
            own_rank = rank if terms.has_own_push else None
            while (form := cheapest(forms, terms, own_rank, self._plain_bytes)) is not None:
                if form.frame is not None or self._encode(form, recipe):
                    break
                forms.remove(form)

        for form in forms:
            form.release()

    def _encode(self, form: ExactForm, recipe: ReplayRecipe) -> bool:
        """Encode `form` within the recipe's memory budget, and return whether that succeeded.

        On success, the recipe keeps the reservation. The result is False if the budget is exhausted, MemoryError is
        raised, or the form produces no frame.
        """
        if (reservation := recipe.memory.reserve(form.nbytes)) is None:
            return False

        try:
            form.encode()
        except MemoryError:
            return False

        # A reservation that the recipe does not keep is returned to the budget.
        if form.frame is not None:
            recipe.reservations.append(reservation)
        return form.frame is not None

    def take_recipe(self) -> ReplayRecipe | None:
        """Remove and return the previous round's recipe, if there is one.

        Call this before an update. An update that fails may still change the state, and must then leave no recipe.
        """
        recipe = self._recipe
        self._recipe = None
        return recipe

    def finish_recipe(self, recipe: ReplayRecipe, version: int, master: Array) -> None:
        """Make `recipe` available to pulls, once its round has produced `version` with the weights `master`.

        The recipe gets the weights' checksum if it has an encoded form. It is discarded in that case if the weights are
        not all finite.
        """
        recipe.version = version
        if encoded(recipe.forms):
            if not np.isfinite(master).all():  # The bits of a NaN depend on the machine.
                return
            recipe.checksum = checksum(master)
        self._recipe = recipe

    # --- a pull -------------------------------------------------------------------------------------------------------

    def answer(
        self, asked: ChunkEntry, rank: int, version: int, master: Array, state: State | None
    ) -> tuple[ValueEntry, Frame] | None:
        """Return the entry and the frame that answer a lossless pull, or None to send the value uncompressed.

        The answer is empty if the worker is up to date. Otherwise it is the cheapest encoded form that the worker can
        use, or a full copy from which the worker can reproduce later rounds. `version`, `master` and `state` are the
        chunk's current version, master weights and optimizer state.
        """
        terms = asked.lossless
        recipe = self._recipe

        # `asked.held` is the version that the worker has. The recipe, the data for replaying a round, helps only if it
        # leads to the current version.
        if asked.held == version:
            return ValueEntry(asked, version), b""
        if terms is None or recipe is None or recipe.version != version:
            return None

        # The worker's own push can be omitted only if this very process pushed it, in the recipe's round.
        is_own_round = asked.round == recipe.round > self._inherited_until.get(rank, 0)
        own_rank = rank if terms.has_own_push and is_own_round else None

        # A recipe with optimizer state or increments works only on the worker's copy of the directly preceding version.
        can_repeat = not recipe.needs_copy or (recipe.is_repeatable and asked.held == version - 1)
        form = cheapest(encoded(recipe.forms), terms, own_rank, self._plain_bytes) if can_repeat else None
        if form is not None:
            entry, frame = form.answer(own_rank)
            entry = structs.replace(entry, update=recipe.update, checksum=recipe.checksum)
            return ValueEntry(asked, version, base=asked.held if recipe.needs_copy else 0, lossless=entry), frame

        # A copy is worth its bytes if a next round like this one would have a short form.
        own_rank = rank if terms.has_own_push else None
        if recipe.needs_copy and cheapest(recipe.forms, terms, own_rank, self._plain_bytes) is not None:
            return _copy_for(asked, terms, recipe, master, state)
        return None


def describe_update(recipe: ReplayRecipe, rule: ElementwiseRule[Any], key: Key, step: int) -> None:
    """Record in `recipe` the optimizer `rule`, and its rates at the key's step `step`, if any form is encoded."""
    if encoded(recipe.forms):
        recipe.update = UpdateEntry(rule_to_json(rule), *rule.rates(key, step))


def _copy_for(
    asked: ChunkEntry, terms: LosslessTerms, recipe: ReplayRecipe, master: Array, state: State | None
) -> tuple[ValueEntry, Frame] | None:
    """Return an answer with a full *copy*: the master weights, the optimizer state and the sum of increments.

    The frame is built once, reserved from the budget and cached in `recipe.copy`. Without state and increments, it is a
    view of `master`.

    A worker needs these to reproduce the next round. Return None if the state has been replaced since the recipe's
    round, if the worker cannot keep that many arrays, or if the memory budget is exhausted.
    """
    arrays = dict(recipe.state or {})
    if recipe.increments is not None:
        arrays[INCREMENTS] = recipe.increments

    # The worker would have to keep the master weights too, which is the 1 in the count.
    is_replaced = recipe.state is not None and recipe.state is not state
    if is_replaced or 1 + len(arrays) > terms.arrays:
        return None

    # The optimizer changes its state in place, so the state is copied, but only once for all workers.
    if recipe.copy is None and arrays:
        if (reservation := recipe.memory.reserve(master.nbytes * (1 + len(arrays)))) is None:
            return None
        recipe.reservations.append(reservation)
        recipe.copy = np.concatenate([master, *arrays.values()]).view(np.uint8).data

    entry = LosslessEntry("copy", state=tuple(arrays))
    frame = master.view(np.uint8).data if recipe.copy is None else recipe.copy
    return ValueEntry(asked, recipe.version, lossless=entry), frame
