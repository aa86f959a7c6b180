"""A server's side of lossless pulls: the result of a round of compressed pushes in few bytes, bit for bit. Pure.

The server computes and stores a chunk's value as always. A worker on a slow link is sent the round's *gradient* in a
short, exact form instead (`exact_forms.py`), and repeats the server's steps from there
(`kvstore/distributed/lossless.py`):

- Without an optimizer, the gradient is the value.
- With a built-in optimizer, the worker also gets the rule and its rates, and updates its own *copy* of the weights and
  of the optimizer's state. A worker that lacks the copy gets it uncompressed, once.
- A codec that accumulates, such as `ef21`, pushes increments. Their running sum is then part of the copy.

Each pull states the worker's *terms*: what its CPU time is worth in bytes, and how much it can keep. Whenever a
condition fails, or no form is cheaper under these terms, the value is sent uncompressed.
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
from kvstore.server.shard.exact_forms import Form, cheapest, encoded
from kvstore.shared_types import Frame, Key

ROUNDS_BEFORE_TERMS = 2
"""A chunk's first rounds are prepared for lossless pulls although no worker may have asked yet. A fast worker opens the
second round before a slow one has pulled the first."""


@dataclass(eq=False, slots=True)
class Recipe:
    """How a worker arrives at the `version` of a chunk that `round` has made.

    Attributes:
        forms: those of the round's gradient. Only the ones that a worker was expected to choose are encoded.
        increments: the running sum of a codec that accumulates, after this round.
        state: the optimizer's state, or None if the value is the sum. It is the chunk's own dictionary, so that it is
            noticed when a checkpoint or `set_optimizer` replaces that.
        is_repeatable: False if a copy of the version before does not lead to this one.
        checksum: that of the resulting master weights, if a form is encoded.
        copy: the frame for workers that lack a copy, once one has asked.
    """

    round: int
    forms: list[Form]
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
        return self.state is not None or self.increments is not None


class LosslessPulls:
    """The lossless pulls of one chunk, whose uncompressed value has `plain_bytes`."""

    __slots__ = ("_inherited_until", "_plain_bytes", "_recipe", "_rounds", "_terms", "is_wanted")

    def __init__(self, plain_bytes: int) -> None:
        self.is_wanted = True
        """Whether the next round should be prepared for lossless pulls."""
        self._plain_bytes = plain_bytes
        self._terms: dict[int, LosslessTerms] = {}
        """By rank, the terms of its latest pull."""
        self._inherited_until: dict[int, int] = {}
        """By rank, the last round that may contain the push of an earlier process with that rank."""
        self._recipe: Recipe | None = None
        self._rounds = 0

    # --- who wants what -----------------------------------------------------------------------------------------------

    def note_terms(self, rank: int, terms: LosslessTerms | None) -> None:
        """Remember a worker's terms for the next round. None stands for a pull of uncompressed values."""
        if terms is None:
            self._terms.pop(rank, None)
        else:
            self._terms[rank] = terms
        self.is_wanted = bool(self._terms) or self._rounds < ROUNDS_BEFORE_TERMS
        if not self.is_wanted:
            self._recipe = None

    def note_round(self) -> None:
        """Count a round that was completed while `is_wanted`."""
        self._rounds += 1
        self.is_wanted = bool(self._terms) or self._rounds < ROUNDS_BEFORE_TERMS

    def forget_worker(self, rank: int, latest_round: int) -> None:
        """Note that a process has left, whose pushes may be in the rounds up to `latest_round`."""
        self.note_terms(rank, None)
        self._inherited_until[rank] = latest_round

    # --- a round ------------------------------------------------------------------------------------------------------

    def begin_recipe(self, recipe: Recipe, earlier_increments: Array | None) -> None:
        """Encode those forms of a round's gradient that the workers would choose under their latest terms.

        This has to come before the update, which overwrites the gradient. `earlier_increments` is the running sum to
        which the round's increments were added.
        """
        if recipe.increments is not None:
            # An aborted round adds its increments too, and then no worker has their sum.
            known = None if self._recipe is None else self._recipe.increments
            recipe.is_repeatable = known is not None and known is earlier_increments

        forms = recipe.forms
        for rank, terms in self._terms.items():
            own = rank if terms.has_own_push else None
            while (form := cheapest(forms, terms, own, self._plain_bytes)) is not None:
                if form.frame is not None or self._encode(form, recipe):
                    break
                forms.remove(form)

        for form in forms:
            form.release()

    def _encode(self, form: Form, recipe: Recipe) -> bool:
        if (reservation := recipe.memory.reserve(form.nbytes)) is None:
            return False
        try:
            form.encode()
        except MemoryError:
            return False
        if form.frame is not None:
            recipe.reservations.append(reservation)
        return form.frame is not None

    def take_recipe(self) -> Recipe | None:
        """Remove and return the previous round's recipe. An update that fails may change the state, and leaves none."""
        recipe = self._recipe
        self._recipe = None
        return recipe

    def finish_recipe(self, recipe: Recipe, version: int, master: Array) -> None:
        """Offer a recipe, now that its round has made this `version` with these `master` weights."""
        recipe.version = version
        if encoded(recipe.forms):
            if not np.isfinite(master).all():  # the bits of a NaN depend on the machine
                return
            recipe.checksum = checksum(master)
        self._recipe = recipe

    # --- a pull -------------------------------------------------------------------------------------------------------

    def answer(
        self, asked: ChunkEntry, rank: int, version: int, master: Array, state: State | None
    ) -> tuple[ValueEntry, Frame] | None:
        """Return the answer to a lossless pull, or None if the value is best sent uncompressed.

        `version`, `master` and `state` are the chunk's current ones.
        """
        terms = asked.lossless
        recipe = self._recipe
        if asked.held == version:
            return ValueEntry(asked, version), b""
        if terms is None or recipe is None or recipe.version != version:
            return None

        is_own_round = asked.round == recipe.round > self._inherited_until.get(rank, 0)
        own = rank if terms.has_own_push and is_own_round else None
        can_repeat = not recipe.needs_copy or (recipe.is_repeatable and asked.held == version - 1)
        form = cheapest(encoded(recipe.forms), terms, own, self._plain_bytes) if can_repeat else None
        if form is not None:
            entry, frame = form.answer(own)
            entry = structs.replace(entry, update=recipe.update, checksum=recipe.checksum)
            return ValueEntry(asked, version, base=asked.held if recipe.needs_copy else 0, lossless=entry), frame

        # A copy is worth its bytes if a next round like this one would have a short form.
        own = rank if terms.has_own_push else None
        if recipe.needs_copy and cheapest(recipe.forms, terms, own, self._plain_bytes) is not None:
            return _copy_for(asked, terms, recipe, master, state)
        return None


def describe_update(recipe: Recipe, rule: ElementwiseRule[Any], key: Key, step: int) -> None:
    """Add to a recipe the update that `rule` has made as the key's `step`-th."""
    if encoded(recipe.forms):
        recipe.update = UpdateEntry(rule_to_json(rule), *rule.rates(key, step))


def _copy_for(
    asked: ChunkEntry, terms: LosslessTerms, recipe: Recipe, master: Array, state: State | None
) -> tuple[ValueEntry, Frame] | None:
    """Return an answer with all that a worker needs to repeat the next round, or None if it cannot have that."""
    arrays = dict(recipe.state or {})
    if recipe.increments is not None:
        arrays[INCREMENTS] = recipe.increments
    is_replaced = recipe.state is not None and recipe.state is not state
    if is_replaced or 1 + len(arrays) > terms.arrays:
        return None

    # The optimizer changes its state in place, so that is copied, but only once for all workers.
    if recipe.copy is None and arrays:
        if (reservation := recipe.memory.reserve(master.nbytes * (1 + len(arrays)))) is None:
            return None
        recipe.reservations.append(reservation)
        recipe.copy = np.concatenate([master, *arrays.values()]).view(np.uint8).data

    entry = LosslessEntry("copy", state=tuple(arrays))
    frame = master.view(np.uint8).data if recipe.copy is None else recipe.copy
    return ValueEntry(asked, recipe.version, lossless=entry), frame
