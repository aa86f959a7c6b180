"""Creates keys: rank 0 sends their values to the servers, and the other ranks wait for that and compare definitions.

    rank 0                                                    rank 1
    Assign(chunks)          ──▶ the chunks' servers
                                       every server ◀──   Declare(keys): are shape, dtype and settings these?
    Declare(keys, defines)  ──▶        every server ──▶   Declared: they are, and this is where the keys lie

Rank 0 declares keys only when all their chunks are in place, so no push can come before the value.

A replacement worker sends no values, even as rank 0. At its first push it *enters* the rounds: it declares its keys
again, with the round after which it will push. Each server answers with that round, or with a later one if that round
is already complete. From then on, the server's rounds wait for this worker. The declaration is repeated with the latest
of all answers until the servers agree. `LocalSteps` enters earlier, at a round of its choice (`startup/catch_up`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

from msgspec import structs

from kvstore.config import Config
from kvstore.distributed.calls import OperationRunner
from kvstore.distributed.key import DistKey, listed
from kvstore.distributed.operation import UNTIL_DEADLINE, Answer, Request
from kvstore.distributed.rows.key import RowKey
from kvstore.distributed.rows.state import write_value
from kvstore.distributed.settings import to_all_servers
from kvstore.errors import ConfigError, KeyNotInitializedError, PeerLostError
from kvstore.network.messages import Assign, AssignEntry, Declare
from kvstore.network.messages.participation import Position
from kvstore.network.wire import batched, frame_bytes
from kvstore.runtime.state_machine import server_address
from kvstore.shared_types import MAX_ENTRIES, Frame, Role
from kvstore.values.arrays import host_view
from kvstore.values.chunks import Placement
from kvstore.values.digests import ZEROS, is_zero
from kvstore.values.dtypes import DType, NDArray, as_bytes_view, named_dtype
from kvstore.values.rows import initial_value

type Supplied = Mapping[tuple[DistKey, int], str]
"""By key and chunk, the digests of values that the servers got from other workers (`distributed/startup/broadcast`)."""


class Assigner:
    """One rank's part in giving keys their values on the servers, and in entering their rounds.

    It also remembers the placement of each key.
    """

    def __init__(self, calls: OperationRunner, config: Config, rank: int, incarnation: int) -> None:
        """Start with no keys placed. Only an original worker starts as entered into the rounds.

        `incarnation` is the number of processes that held this rank before.
        """
        self.entered = not incarnation
        """Whether the servers wait for this worker's pushes. It is False at first for a replacement."""
        self.positions: list[Position | None] = []
        """The position of the training according to each answer to the last declaration."""
        self._calls = calls
        self._rank = rank
        self._incarnation = incarnation
        self._message_bytes = config.message_bytes
        self._placement = Placement(config.num_servers)

    def place(self, keys: Iterable[DistKey]) -> None:
        """Set each key's `first` server, largest key first, by the bytes that the servers already hold.

        This does nothing unless this is rank 0 and it has entered the rounds. Keys that were placed before keep their
        server. Nothing is sent.
        """
        if self._sends_values:
            for key in sorted(keys, key=lambda key: key.nbytes, reverse=True):
                key.first = self._placement.place(key.key, key.placement_sizes)

    @property
    def _sends_values(self) -> bool:
        """Whether this worker sends the values: it is rank 0, and has entered the rounds."""
        return self._rank == 0 and self.entered

    def check_new(self, new: Sequence[DistKey]) -> None:
        """Raise ConfigError if a replacement worker creates keys after its first push."""
        if new and self._incarnation and self.entered:
            raise ConfigError(
                f"rank {self._rank} has joined the running job, so it cannot know whether the job has key "
                f"{new[0].key!r}: initialize all keys before the first push",
                key=new[0].key,
                rank=self._rank,
            )

    def assign(self, values: Mapping[DistKey, Any], supplied: Supplied | None = None) -> None:
        """Block until the servers have rank 0's `values` of the keys, and each key knows its servers.

        Rank 0 sends the values, except the chunks that other workers have `supplied`. None means zeros. The other ranks
        declare their keys, which the servers compare with rank 0's.
        """
        # A table, which is a row-sparse key, is first assigned zeros (None), and gets its rows afterwards.
        tables = {
            key: initial_value(key.template, value, key.key) for key, value in values.items() if isinstance(key, RowKey)
        }
        if self._sends_values:
            self._give({key: None if key in tables else value for key, value in values.items()}, supplied, tables)
        else:
            self._declare(list(values))

    def defined_dtypes(self, keys: Sequence[DistKey]) -> dict[DistKey, DType]:
        """Wait until rank 0 has defined `keys`, and return their dtypes there. On rank 0, return an empty dict.

        The dtypes come from the servers' answers to a declaration that accepts any dtype. A replacement of rank 0 that
        has not entered asks them too.
        """
        if self._sends_values:
            return {}
        answers = self._send_declarations(f"rank 0's value of {listed(keys)}", keys, any_dtype=True)
        dtype_names = {
            entry.definition.key: entry.definition.dtype for declared, _ in answers for entry in declared.entries
        }
        return {key: named_dtype(dtype_names[key.key], key.key) for key in keys}

    def enter(self, keys: Collection[DistKey]) -> None:
        """Make the servers wait for this replacement worker's pushes of all `keys`, unless it has already entered.

        Keys that are pushed equally often are at the same round, or at two consecutive ones. All continue with the
        later round, so that this worker and the others push them in the same steps.
        """
        if not self.entered:
            self._enter([key for key in keys if not key.entered], keys)
            self.entered = True

    def enter_pushed(self, keys: Collection[DistKey]) -> None:
        """Enter the rounds of only the keys that the job has pushed.

        These are the keys with a round above 0 that have not entered yet. This blocks until the servers agree, and
        leaves the worker's own `entered` unchanged.

        Until its first push, this worker may create others.
        """
        self._enter([key for key in keys if key.round and not key.entered], keys)

    def _enter(self, keys: list[DistKey], all_keys: Collection[DistKey]) -> None:
        """Declare `keys` as entering until all servers agree on their rounds, and then mark them as entered.

        A key that is one round behind the latest of `all_keys` is moved up to that round.
        """
        # `_declare` raises a key's round to the servers' answer. Repeat until a declaration changes no round.
        agreed = not keys
        while not agreed:
            proposed_rounds = [key.round for key in keys]
            self._declare(keys, enters=True)
            latest_round = max(key.round for key in all_keys)
            for key in keys:
                if key.round == latest_round - 1 and key.round:  # A key that is still at round 0 may never be pushed.
                    key.round = latest_round
            agreed = proposed_rounds == [key.round for key in keys]

        for key in keys:
            key.entered = True

    def _give(self, values: Mapping[DistKey, Any], supplied: Supplied | None, tables: Mapping[RowKey, Any]) -> None:
        """On rank 0, place the keys, send their values to the servers, and then declare them as defined.

        If a supplied chunk is missing on its server, all chunks are sent after all.

        Row-sparse keys are assigned zeros first, and then get the values in `tables`.
        """
        keys = list(values)
        flats = [
            (key, None if value is None else host_view(value, key.key).reshape(-1)) for key, value in values.items()
        ]
        self.place(keys)

        # The progress counts only the bytes that this rank itself sends.
        what = f"value of {listed(keys)}"
        total_bytes = sum(key.nbytes for key, flat in flats if flat is not None or key in tables)
        total_bytes -= sum(key.chunk_bytes(chunk) for key, chunk in supplied or ())
        with self._calls.reporting_progress("sending values", total_bytes):
            try:
                self._calls.run_in_waves(what, assignments(flats, self._message_bytes, supplied))
            except KeyNotInitializedError:  # A supplier has failed, so send all chunks.
                self._calls.run_in_waves(what, assignments(flats, self._message_bytes))
            for table, value in tables.items():
                write_value(self._calls, table, value)

        self._send_declarations(what, keys, defines=True)

    def _declare(self, keys: Sequence[DistKey], enters: bool = False) -> None:
        """Declare `keys` to the servers, wait for rank 0's values, and adopt the placement from the answers.

        The servers compare shape, dtype and settings with rank 0's. A replacement also adopts each key's round and
        epoch. With `enters`, the servers wait for this worker from then on.
        """
        for key in keys:
            key.first = self._placement.first.get(key.key, 0)
        answers = self._send_declarations(f"worker 0's value of {listed(keys)}", keys, enters=enters)
        self.positions = [declared.position for declared, _ in answers]

        # Adopt rank 0's placement. A replacement also continues from the job's round and epoch, which counts the key's
        # assignments.
        by_name = {key.key: key for key in keys}
        for entry in (entry for declared, _ in answers for entry in declared.entries):
            key = by_name[entry.definition.key]
            self._placement.first[key.key] = entry.definition.first
            key.place(entry.definition.first, entry.definition.on_one_server)
            if self._incarnation:
                key.round = key.aborts_raised_until = key.pulled_round = max(key.round, entry.round)
                key.epoch = max(key.epoch, entry.definition.epoch)
                if entry.earlier is not None:
                    key.encoder.earlier = entry.earlier

    def _send_declarations(self, what: str, keys: Sequence[DistKey], **flags: bool) -> list[Answer]:
        """Send the declarations of `keys`, with `flags`, to all servers, and return the answers.

        A lost server is skipped if it holds no chunk of these keys and none of them is new, as in a repeated broadcast.
        """
        lost_servers: set[str] = set()
        while True:
            requests = [
                request for request in declarations(keys, self._incarnation, **flags) if request.to not in lost_servers
            ]
            try:
                return self._calls.run(what, requests)
            except PeerLostError as error:
                # Epoch 1 means that a key is new, so that every server must learn of it.
                is_needed = any(key.epoch == 1 or error.rank in key.servers for key in keys)
                if (
                    is_needed
                    or error.role != Role.SERVER
                    or error.rank is None
                    or server_address(error.rank) in lost_servers
                ):
                    raise
                lost_servers.add(server_address(error.rank))


def assignments(
    values: Iterable[tuple[DistKey, NDArray | None]], message_bytes: int, supplied: Supplied | None = None
) -> Iterator[Request]:
    """Yield the `Assign` requests that send rank 0's flat values to the servers, in batches of `message_bytes`.

    A chunk that is all zeros or was `supplied` is sent as a digest only. Other chunks are copied as they are needed.
    """

    def chunks() -> Iterator[tuple[str, AssignEntry, Frame]]:
        """Yield the server, the entry and the frame of each chunk. The frame is empty if the entry has a digest."""
        for key, flat in values:
            fields = structs.asdict(key.entry())
            for chunk in key.chunks:
                frame: Frame = b""
                if flat is None or is_zero(flat[key.part(chunk)]):
                    digest = ZEROS
                elif not (digest := (supplied or {}).get((key, chunk), "")):
                    frame = as_bytes_view(flat[key.part(chunk)].copy())
                yield server_address(key.server(chunk)), AssignEntry(**fields, chunk=chunk, digest=digest), frame

    for server, entries, frames in batched(chunks(), message_bytes):
        message = Assign(sequence=0, rank=0, entries=entries, timeout=UNTIL_DEADLINE)
        yield Request(server, message, frames, size=sum(map(frame_bytes, frames)))


def declarations(
    keys: Sequence[DistKey],
    incarnation: int,
    *,
    defines: bool = False,
    enters: bool = False,
    withdraws: bool = False,
    any_dtype: bool = False,
) -> list[Request]:
    """Return the `Declare` requests that send this rank's definitions of `keys` to all servers.

    Each server gets the keys in batches of `MAX_ENTRIES`. A key that has not entered is declared with round 0, unless
    `enters` is set. Nothing is sent here.

    `Declare` explains the flags.
    """
    # An entry's `round` tells servers how often this worker has pushed, which is never if it has not entered.
    entries = [key.entry() if key.entered or enters else structs.replace(key.entry(), round=0) for key in keys]

    requests = []
    for start in range(0, len(keys), MAX_ENTRIES):
        message = Declare(
            sequence=0,
            rank=keys[0].rank,
            entries=entries[start : start + MAX_ENTRIES],
            timeout=UNTIL_DEADLINE,
            incarnation=incarnation,
            defines=defines,
            enters=enters,
            withdraws=withdraws,
            any_dtype=any_dtype,
        )
        requests += to_all_servers(keys[0].num_servers, message)
    return requests
