"""Computes a chunk's value from the short answer to a lossless pull, by the same steps as its server. No I/O.

`LosslessEntry` describes the answers. All functions raise ProtocolError or PayloadError if an answer is invalid, and a
third-party codec may raise anything.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable

import numpy as np

from kvstore.compression.codec import Context, Payload
from kvstore.compression.levels import MAX_LEVELS, are_valid, decode_levels, packed_bytes
from kvstore.compression.registry import codec_named
from kvstore.compression.sums import add_decoded
from kvstore.distributed.receiver import invalid_answer_error
from kvstore.network.messages import ValueEntry
from kvstore.network.messages.data import UpdateEntry
from kvstore.network.wire import frame_bytes
from kvstore.optimizer.replay import rule_from_json
from kvstore.optimizer.rules import Rates
from kvstore.optimizer.spec import State
from kvstore.shared_types import Frame
from kvstore.values.dtypes import NDArray, accumulator


def sum_of_levels(value: ValueEntry, levels: int, frame: Frame, elements: int) -> NDArray:
    """Validate and decode a frame of the form "levels", and return the sum as `elements` float32 numbers.

    The frame has a table of `levels` float32 values, followed by one packed code for each element.
    """
    if not 3 <= levels <= MAX_LEVELS:
        raise invalid_answer_error(value, f"it has {levels} levels, expected 3 to {MAX_LEVELS}")

    # Each float32 in the table takes 4 bytes.
    expected_bytes = 4 * levels + packed_bytes(elements, levels)
    if frame_bytes(frame) != expected_bytes:
        raise invalid_answer_error(value, f"it has {frame_bytes(frame)} bytes, expected {expected_bytes}")
    packed = np.frombuffer(frame, np.uint8, offset=4 * levels)
    if not are_valid(packed, levels):
        raise invalid_answer_error(value, f"it has a code beyond its {levels} levels")

    total = np.empty(elements, np.float32)
    decode_levels(packed, np.frombuffer(frame, np.float32, levels), total)
    return total


def sum_of_pushes(pushes: Iterable[tuple[str, Payload, Context]]) -> tuple[NDArray, bool]:
    """Decode a round's pushes and add them in rank order, as the server does.

    Each push is its codec's `wire_name`, its payload and its context. There must be at least one. Return the sum, and
    whether it is an increment of a codec that accumulates.
    """
    # Each push is a tuple whose index 0 is the codec's name, and whose index 2 is the context.
    ordered = sorted(pushes, key=lambda push: push[2].rank)
    context = ordered[0][2]
    total = np.empty(context.n, accumulator(context.dtype))

    # Consecutive ranks with the same codec are added in one call. The first call initializes `total`.
    for index, (codec_name, group) in enumerate(itertools.groupby(ordered, key=lambda push: push[0])):
        codec = codec_named(codec_name)
        opened = [codec.open(payload, context) for _, payload, context in group]
        add_decoded(codec, opened, total, is_first=index == 0)
    return total, codec.accumulates


def repeat_update(
    value: ValueEntry, update: UpdateEntry, weights: NDArray, gradient: NDArray, state: State
) -> tuple[NDArray, State]:
    """Apply the server's optimizer `update` to `weights`, and return the new weights and optimizer state.

    `gradient` and `state` are overwritten. Raise ProtocolError if `state` lacks the arrays of that optimizer, or has
    others.
    """
    rule = rule_from_json(update.rule)

    # A state for 0 elements gives the names of the optimizer's arrays without allocating them.
    state_names = rule.create_state(0, gradient.dtype).keys()
    if not state_names:
        state = {}  # The previous optimizer may have had state.
    if state_names != state.keys():
        raise invalid_answer_error(value, f"optimizer {rule.spec.name!r} does not have the state {sorted(state)}")

    rates = Rates(update.lr, update.wd, update.step, update.powers)
    return rule.apply(weights, gradient, state, rates), state
