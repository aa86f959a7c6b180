"""What a call of `push` or `pull` sends: one round of each of its keys, chunk after chunk, encoded while others travel.

Every round that a worker counts is pushed or void, also when the worker refuses a gradient, or fails while it encodes
one. A push that has begun is completed, and Ctrl-C is raised after that (`machines/interrupts`). Where a push cannot be
completed, the servers get the reason in place of the chunks that are missing.

Each pull says in `told` up to which round its worker needs no news of void rounds; `heard` is explained below. Say that
two workers push key 'w', and rank 0 has NaN in round 7:

    rank 0                                            rank 1
    push 7: raises NonFiniteError, `heard` = 7        push 7: returns, it does not wait for the sum
    push 8                                            push 8
    pull: asks for round 8, `told` = 7                pull: asks for round 8, `told` = 6, the round of its last pull
    gets the value of round 8                         raises the error of round 7, `heard` = 8
                                                      pull: `told` = 8, gets the value of round 8

Servers keep the reasons of void rounds, and answer a pull with that of the first one after `told`
(`Updates.why_aborted`),
so each rank is told of it once. `DistKey.pull_entry` reckons `told` as max(heard, min(asked, round - 1)):

- `asked` is the round that the latest pull was for. Its answer told of every void round up to then. A pull of the same
  round again may follow one that failed for another reason, such as a deadline, so it asks for that round's error too.
- `heard` is the round that this worker's latest pull with such an error was for, or that this worker made void itself.
  One error stands for all void rounds up to there.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias
from weakref import WeakSet

import numpy as np
from msgspec import structs

from kvstore.compression.codec import Params
from kvstore.compression.codecs.sparse import DgcParams
from kvstore.compression.codecs.twobit import TwoBitParams
from kvstore.compression.encoder import EncodedChunk, Prepared
from kvstore.compression.kernels.choose import encodes_on_device
from kvstore.compression.policy import RAW, CompressionPolicy
from kvstore.compression.registry import make_codec
from kvstore.distributed.calls import Calls
from kvstore.distributed.key import Destination, DistKey, Receiver, listed
from kvstore.distributed.operation import Operation, Part, Pull, Push
from kvstore.distributed.rows.key import RowKey
from kvstore.distributed.rows.parts import RowDestination, RowPush
from kvstore.errors import ConfigError, KVStoreError, NonFiniteError, to_wire
from kvstore.network.messages import PushEntry
from kvstore.runtime.handle import Handle
from kvstore.runtime.trace import ENCODE, Trace
from kvstore.shared_types import Failure, Key
from kvstore.store import Keys
from kvstore.values.arrays import encoder_state, steps_on
from kvstore.values.contribution import Contribution, PseudoGradient
from kvstore.values.dtypes import is_float
from kvstore.values.keys import mirrored
from kvstore.values.machine_sum import MachineSum
from kvstore.values.magnitude import LeftOut

BATCH_BYTES = 4 << 20
"""What the sending thread gets at once: large enough to fuse small keys, small enough to overlap.

A compressed chunk counts with at least a third of its uncompressed size, which stands for the time to encode it.
"""
LONGEST_REASON = 500
"""Characters of the reason for a void round that travel with each chunk."""


# --- the parts of a call ----------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class SumPush:
    """The push of a `MachineSum`. It is empty if `prepared` is None. `momentum` is that of the key's codec."""

    value: MachineSum
    prepared: Prepared | None
    round: int
    parts: int
    momentum: float = 0.0

    @property
    def flat(self) -> Any:
        return np.empty(0) if self.prepared is None else self.prepared.flat


@dataclass(frozen=True)
class WithheldPush:
    """The push of a `Contribution` that is not finite: its chunks have `error` in place of a payload."""

    error: NonFiniteError
    round: int
    parts: int
    flat = np.empty(0)


PreparedPush: TypeAlias = Prepared | RowPush | SumPush | WithheldPush


def prepare_round(
    gradients: Sequence[tuple[DistKey, Sequence[Any]]], policy: CompressionPolicy | None, on_device: bool, limit: int
) -> list[PreparedPush]:
    """Sum over devices and check everything. Errors: as `prepare_pushes` and `check_whole`, which takes `limit`."""
    dense = {key: arrays for key, arrays in gradients if not key.template.row_sparse}
    for key in dense:
        if key.void:  # drop the residual of a void round, whose gradient is often a thousand times too large
            key.encoder.forget_unsent()
            key.void = False
    if (contribution := _note_contribution(dense, policy)) is not None and contribution.error is not None:
        return [WithheldPush(contribution.error, key.round + 1, len(key.chunks)) for key, _ in gradients]
    params = {key: RAW if policy is None else policy.params_for(key.key, key.elements, key.dtype) for key in dense}
    sums = {key: arrays[0] for key, arrays in dense.items() if isinstance(arrays[0], MachineSum)}
    for key, value in sums.items():
        if value.workers:
            dense[key], params[key] = [value.array], _for_sum(params[key], value.workers)
        else:
            del dense[key]
    try:
        encoded = prepare_pushes([*dense], [*dense.values()], [params[key] for key in dense], on_device)
    except NonFiniteError as error:
        if not sums:
            raise
        text = f"{error}. This gradient is the sum over all workers of that rank's machine"
        raise NonFiniteError(text, **error.facts) from None
    prepared = dict(zip(dense, encoded, strict=True))
    check_whole(prepared.items(), limit)
    if policy is not None:
        policy.watch.look(encoded)  # warns of ill-suited settings
    pushes: dict[DistKey, PreparedPush] = {**prepared}
    for key, value in sums.items():
        parts = prepared[key].parts if value.workers else len(key.chunks)
        pushes[key] = SumPush(value, prepared.get(key), key.round + 1, parts, params[key].momentum)
    return [RowPush(key, arrays[0]) if isinstance(key, RowKey) else pushes[key] for key, arrays in gradients]


def _note_contribution(dense: Mapping[DistKey, Sequence[Any]], policy: CompressionPolicy | None) -> Contribution | None:
    """Give the keys the contribution that their call is, if any. Servers cannot do without an accumulating push."""
    values = (arrays[0] for arrays in dense.values())
    contribution = next((value.contribution for value in values if isinstance(value, PseudoGradient)), None)
    if contribution and policy and any(make_codec(params).accumulates for params in policy.all_params()):
        contribution = None
    for key in dense:
        key.contribution = contribution
    if contribution is not None:
        contribution.on_discard = partial(_discard, WeakSet(dense), contribution.magnitude.norm)
    return contribution


def _discard(keys: Iterable[DistKey], norm: float) -> None:
    for key in keys:
        key.encoder.forget_unsent()
        key.left_out = LeftOut(key.left_out.times + 1 if key.left_out else 1, key.rounds_in_all, norm)


def _for_sum(params: Params, workers: int) -> Params:
    """Scale the settings that are in units of one worker's gradient, so that a sum may send as much as its parts."""
    if isinstance(params, TwoBitParams) and params.threshold != "auto":
        return structs.replace(params, threshold=params.threshold * workers)
    return structs.replace(params, clip=params.clip * workers) if isinstance(params, DgcParams) else params


def prepare_pushes(
    keys: Sequence[DistKey], values: Sequence[Sequence[Any]], params: Sequence[Params], on_device: bool
) -> list[Prepared]:
    """Check the next round's gradients, and encode those that can be on their PyTorch device. Changes nothing.

    `values`: the arrays of each key. `on_device`: as for `DistKey.reduce`. Errors: as `KeyEncoder.prepare`.
    """
    pushes = list(zip(keys, values, params, strict=True))
    tensors = [
        (key.encoder, arrays[0], setting, key.round + 1)
        for key, arrays, setting in pushes
        if len(arrays) == 1 and encodes_on_device(arrays[0])
    ]
    done = {}
    if tensors:
        from kvstore.compression.batched.pushes import Gradient, prepare_on_device  # imports PyTorch
        from kvstore.compression.batched.transfers import to_host

        done = prepare_on_device([Gradient(*arguments) for arguments in tensors])
        rest = {encoder.key: tensor for encoder, tensor, _, _ in tensors if encoder.key not in done}
        on_host = {name: [tensor] for name, tensor in zip(rest, to_host([*rest.values()]), strict=True)}
        pushes = [(key, on_host.get(key.key, arrays), setting) for key, arrays, setting in pushes]
    return [done.get(key.key) or key.prepare(key.reduce(arrays, on_device), setting) for key, arrays, setting in pushes]


def push_parts(
    pushes: Sequence[tuple[DistKey, PreparedPush]],
    destinations: Sequence[Destination] | None,
    priority: int,
    trace: Trace | None = None,
) -> Iterator[list[Part]]:
    """Encode gradients, and ask for the new values where `destinations` are given; yields batches of parts.

    Counts a round for each key first. Where a codec fails, what it encoded before still leaves: residuals and the state
    of codecs take it for sent.
    """
    for key, prepared in pushes:
        key.round = prepared.round
    batch: list[Part] = []
    batch_bytes = 0
    try:
        for position, (key, prepared) in enumerate(pushes):
            key.counters.pushes += 1
            if isinstance(prepared, RowPush):
                for push in prepared.pushes(priority, destinations[position] if destinations else None):
                    batch.append(push)
                    batch_bytes += push.size
                    if batch_bytes >= BATCH_BYTES:
                        yield batch
                        batch, batch_bytes = [], 0
                batch += pull_parts(destinations[position : position + 1], priority) if destinations else ()
                continue
            if isinstance(prepared, WithheldPush):
                batch += refusals([key], priority, prepared.error, withheld=True)
                batch += pull_parts(destinations[position : position + 1], priority) if destinations else ()
                continue
            workers = 1
            if isinstance(prepared, SumPush):
                if prepared.prepared is None:
                    batch += _empty_pushes(key, prepared, priority)
                    batch += pull_parts(destinations[position : position + 1], priority) if destinations else ()
                    continue
                workers, prepared = prepared.value.workers, prepared.prepared
            if prepared.done is not None:
                key.counters.encode_seconds += prepared.done.seconds
            started = time.perf_counter()
            for chunk in steps_on(prepared.flat, key.encoder.encode(prepared)):
                key.counters.encode_seconds += time.perf_counter() - started
                if trace is not None:
                    trace.add(ENCODE, key.key, key.round, started)
                batch.append(_push(key, chunk, priority, workers))
                if destinations:
                    pushed = key.chunks if chunk.whole else (chunk.index,)
                    batch += [_pull(destinations[position], index, priority) for index in pushed]
                batch_bytes += max(chunk.nbytes, chunk.raw_nbytes // 3)
                if batch_bytes >= BATCH_BYTES:
                    yield batch
                    batch, batch_bytes = [], 0
                started = time.perf_counter()
            if destinations:
                key.asked = key.round
    except GeneratorExit:  # whoever takes the batches has failed
        raise
    except BaseException:
        yield batch
        raise
    yield batch


def pull_parts(destinations: Sequence[Destination], priority: int) -> list[Pull]:
    """Ask for the values of keys at the version that contains all pushes of this worker."""
    parts: list[Pull] = []
    for destination in destinations:
        if isinstance(destination, RowDestination):
            parts += destination.pulls(priority)
        else:
            parts += [_pull(destination, chunk, priority) for chunk in destination.key.chunks]
        destination.key.asked = destination.key.round
    return parts


def refusals(keys: Iterable[DistKey], priority: int, error: KVStoreError, withheld: bool = False) -> list[Push]:
    """Return parts that tell the servers why the last counted round of `keys` is not pushed.

    Servers ignore them for chunks that were pushed before. If the push is `withheld`, the round may go on without it.
    """
    name, text, facts = to_wire(error)
    failure = Failure(name, text[:LONGEST_REASON], facts)
    parts = []
    for key in keys:
        magnitude = key.contribution.magnitude if withheld and key.contribution else None
        entry = partial(PushEntry, key.key, round=key.round, codec="none", failure=failure, magnitude=magnitude)
        parts += [Push(key.server(chunk), entry(chunk), b"", priority) for chunk in key.chunks]
    return parts


def _empty_pushes(key: DistKey, push: SumPush, priority: int) -> list[Push]:
    """Return parts without payload. The key's error feedback moves to the caller, since no push would send it."""
    state = encoder_state(key.encoder)
    key.encoder.reset()
    # The momentum would have added m + m² + ... times itself to later pushes.
    factors = {"residual": 1.0, "momentum": push.momentum / (1 - push.momentum)}
    if unsent := [state[name] * factor for name, factor in factors.items() if name in state]:
        push.value.residual = sum(unsent[1:], unsent[0])
    return [
        Push(key.server(chunk), PushEntry(key.key, chunk, key.round, "none", workers=0), b"", priority)
        for chunk in key.chunks
    ]


def _push(key: DistKey, chunk: EncodedChunk, priority: int, workers: int) -> Push:
    key.counters.raw_bytes += chunk.raw_nbytes
    key.counters.sent_bytes += chunk.nbytes
    key.sent_as[chunk.codec] += chunk.nbytes
    entry = PushEntry(
        key=key.key, chunk=chunk.index, round=key.round, codec=chunk.codec, meta=dict(chunk.payload.meta),
        whole=chunk.whole, workers=workers, magnitude=key.contribution.magnitude if key.contribution else None,
    )  # fmt: skip
    return Push(
        server=key.server(chunk.index),
        entry=entry,
        frame=memoryview(chunk.payload.data),
        priority=priority,
        stands_for=len(key.chunks) if chunk.whole else 1,
    )


def _pull(destination: Destination, chunk: int, priority: int) -> Pull:
    key = destination.key
    return Pull(
        server=key.server(chunk),
        entry=destination.entry(chunk),
        target=destination.chunk(chunk),
        priority=priority,
        receiver=destination.receiver,
        counters=key.counters,
        contribution=key.contribution,
    )


def result_of_pull(names: Keys, out: Any, destinations: Sequence[Destination]) -> Any:
    """Fill the outs of a finished pull, and return the call's result in the form of its `names`."""
    results = [destination.finish() for destination in destinations]
    return mirrored(names, results) if out is None else out


# --- codecs that encode a whole key need all of its chunks on one server ----------------------------------------------


def check_placement(policy: CompressionPolicy, keys: Iterable[DistKey]) -> None:
    """Raise ConfigError if a setting would encode whole a key that lies on several servers already."""
    for key in (key for key in keys if not key.template.row_sparse):
        if len(key.servers) > 1 and is_float(key.dtype) and policy.whole(key.key, key.dtype):
            raise _spread(key, policy.params_for(key.key, key.elements, key.dtype).type)


def check_whole(pushes: Iterable[tuple[DistKey, Prepared]], limit: int) -> None:
    """Raise ConfigError for a push of a whole key that lies on several servers, or that no message can carry.

    Args:
        pushes: keys and what they are to be encoded as.
        limit: bytes of the largest payload that a message takes.
    """
    for key, prepared in pushes:
        codec = prepared.codec
        if codec is None or prepared.parts == len(key.chunks):
            continue
        if len(key.servers) > 1:
            raise _spread(key, codec.params.type)
        size = prepared.whole_bytes
        # A frame may have 8 bytes for each element of a chunk, and the setting has to be a multiple of 64.
        if size > limit:
            raise ConfigError(
                f"key {key.key!r}: as a whole array, its {codec.params.type!r} payload may take {size} bytes, but the "
                f"message size limit is {limit}: set KVSTORE_CHUNK_ELEMENTS to at least {-(-size // 512) * 64} for "
                "every process, or choose another codec for this key with per_key", key=key.key,
            )  # fmt: skip


def _spread(key: DistKey, codec: str) -> ConfigError:
    return ConfigError(
        f"compression {codec!r} encodes whole keys, but key {key.key!r} is already sharded across {len(key.servers)} "
        "servers: call set_gradient_compression before init, or choose another codec for this key with per_key",
        key=key.key,
    )


# --- pulls, and pushes that are completed or made void ----------------------------------------------------------------


@dataclass(frozen=True)
class _BegunPush:
    """The rounds of a push that is being made, and the `error` that keeps it from coming, if that is known."""

    rounds: dict[DistKey, int]
    priority: int
    error: KVStoreError | None = None


class Rounds:
    """Starts pushes and pulls. Only one thread pushes at a time.

    An exception may come anywhere in a push, and another one while the first is handled. So a push first notes its
    rounds in `_begun`, in one assignment. `make_up` voids what is missing of them, and calling it again does no harm.
    """

    def __init__(self, calls: Calls, trace: Trace | None) -> None:
        self._calls = calls
        self._trace = trace
        self._begun: _BegunPush | None = None

    def pull(
        self,
        destinations: Sequence[Destination],
        priority: int,
        finish: Callable[[], Any],
        receivers: Mapping[Key, Receiver] | None = None,
    ) -> Handle:
        """Start a pull. `receivers` take the place of the keys' own."""
        parts = pull_parts(destinations, priority)
        if receivers is not None:
            for part in parts:
                part.receiver = receivers.get(part.entry.key, part.receiver)
        rounds = {destination.key: destination.key.round for destination in destinations}
        operation = self._begin("pull", rounds, len(parts), finish)
        self._calls.feed(operation, [parts])
        return operation.handle

    def push(
        self,
        pushes: Sequence[tuple[DistKey, PreparedPush]],
        destinations: Sequence[Destination],
        priority: int,
        finish: Callable[[], Any],
    ) -> Handle:
        """Submit the next round of keys as it is encoded; if that fails, the round is void where chunks are missing."""
        rounds = {key: prepared.round for key, prepared in pushes}
        parts = sum(prepared.parts for _, prepared in pushes) + sum(pulled.parts for pulled in destinations)
        operation = self._begin("pushpull" if destinations else "push", rounds, parts, finish)
        batches = push_parts(pushes, destinations, priority, self._trace)
        self._begun = _BegunPush(rounds, priority)
        try:
            self._calls.feed(operation, self._until_all_are_taken(batches))
        except BaseException:
            self.make_up()
            raise
        return operation.handle

    def _begin(self, what: str, rounds: dict[DistKey, int], parts: int, finish: Callable[[], Any]) -> Operation:
        def note_aborted_round(error: KVStoreError) -> None:
            if error.round is not None:
                for key, number in rounds.items():
                    key.heard = max(key.heard, number)
                    key.void = True

        def count_wait(seconds: float) -> None:  # only those in which the caller waits, not all that the call takes
            for key in rounds:
                key.counters.wait_seconds += seconds / len(rounds)

        operation = self._calls.begin(f"{what} of {listed([*rounds])}", parts, finish=finish, failed=note_aborted_round)
        operation.handle.on_waited = count_wait
        return operation

    def _until_all_are_taken(self, batches: Iterable[Sequence[Part]]) -> Iterator[Sequence[Part]]:
        yield from batches
        self._begun = None  # `Calls.feed` asks for more, so it has handed over the last batch

    def refuse(self, keys: Sequence[DistKey], priority: int, error: NonFiniteError) -> NonFiniteError:
        """Make the next round of `keys` void, and return the error for all ranks to raise."""
        number = keys[0].round + 1
        text = f"{error}. Round {number} of {listed(keys)} is aborted on all ranks: continue with the next step"
        told = NonFiniteError(text, **{**error.facts, "round": number})
        handle = self.leave_out(keys, priority, told)
        if handle is not None:
            with contextlib.suppress(KVStoreError):  # this process may end now, and the others are to know why
                self._calls.wait(handle)
        return told

    def skip(self, keys: Sequence[DistKey], reason: str) -> KVStoreError:
        """Make the next round of `keys` void at the caller's request, and return the error that pulls raise."""
        number, rank = keys[0].round + 1, keys[0].rank
        text = f"rank {rank} {reason}: round {number} of {listed(keys)} is aborted on all ranks"
        error = KVStoreError(f"{text}: continue with the next step", key=keys[0].key, rank=rank, round=number)
        self.leave_out(keys, 0, error)
        return error

    def leave_out(self, keys: Sequence[DistKey], priority: int, error: KVStoreError) -> Handle | None:
        """Make the next round of `keys` void for this reason, without waiting for the servers to have it."""
        self._begun = _BegunPush({key: key.round + 1 for key in keys}, priority, error)
        return self.make_up()

    def make_up(self) -> Handle | None:
        """If a push was given up, tell the servers that the rest of it does not come."""
        begun = self._begun
        if begun is None or not begun.rounds:
            return None
        for key, number in begun.rounds.items():
            key.round = key.heard = number
        keys = list(begun.rounds)
        parts = refusals(keys, begun.priority, begun.error or _failed(keys))
        handle = self._calls.start("the rest of a push that failed", parts)
        self._begun = None
        return handle


def _failed(keys: Sequence[DistKey]) -> KVStoreError:
    text = (
        f"rank {keys[0].rank} failed while pushing {listed(keys)}: round {keys[0].round} is aborted on all ranks for "
        "the keys that it did not push: continue with the next step"
    )
    return KVStoreError(text, key=keys[0].key, rank=keys[0].rank)
