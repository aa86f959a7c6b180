"""Connects a worker's `Reader` to the rounds and the checkpoints of `LocalSteps`."""

from __future__ import annotations

import logging
from typing import Literal

import msgspec

from kvstore.errors import CheckpointError
from kvstore.local_steps.sampling.ledger import MAX_WORKERS, Ledger
from kvstore.local_steps.sampling.reader import Reader
from kvstore.piggyback import Piggyback
from kvstore.store import KVStore
from kvstore.validation import wrong_parameter
from kvstore.values.dtypes import NDArray
from kvstore.values.progress import LEDGER

log = logging.getLogger("kvstore")


class _Saved(msgspec.Struct, omit_defaults=True):
    """The format in checkpoints, as JSON. `arrived` is the ledger of a round that is not applied yet."""

    format: Literal[1]
    ledger: Ledger
    reader: Reader | None = None
    arrived: Ledger | None = None


class LedgerPiggyback(Piggyback):
    """Every checkpoint of the store has the ledger. `LocalSteps.state_dict` also has this worker's reader."""

    def __init__(self, kv: KVStore, size: int, seed: int, share_in_flight: float) -> None:
        """All ranks call it with the same `size` and `seed`. `share_in_flight` is `delay / sync_every`."""
        kv.group.check_settings("ElasticSampler", {"len(dataset)": size, "seed": seed})
        if kv.num_workers > MAX_WORKERS:
            raise wrong_parameter("ElasticSampler", "num_workers", kv.num_workers, f"at most {MAX_WORKERS} replicas")
        if size < 2 * kv.num_workers:
            allowed = f"at least {2 * kv.num_workers} samples, two for each replica that the job may have"
            raise wrong_parameter("ElasticSampler", "len(dataset)", size, allowed)
        self.reader = Reader.new(Ledger.new(size, seed, kv.num_workers), kv.rank)
        super().__init__("sampler", self.reader.ledger.table_shape)
        self._kv, self._share_in_flight = kv, share_in_flight
        self._arrived: Ledger | None = None

    def before_round(self) -> NDArray:
        self._arrived = None
        self.own[self._kv.rank] = self.reader.row(self._share_in_flight)
        return self.own

    def after_round(self) -> None:
        super().after_round()
        self.reader.adopt(self._next_ledger())
        self._arrived = None
        self._kv.checkpoints.user_state[LEDGER] = _encode(_Saved(1, self.reader.ledger))

    def after_abort(self) -> None:
        self.reader.adopt(self.reader.ledger)

    def after_reset(self) -> None:
        self.reader.discard_progress()

    def state(self, round_arrived: bool) -> str:
        saved = _Saved(1, self.reader.ledger, self.reader)
        if round_arrived:
            saved.arrived = self._next_ledger()
        return _encode(saved)

    def load_state(self, state: str | None) -> None:
        kv, own = self._kv, self.reader.ledger
        saved = _decode(state or str(kv.checkpoints.user_state.get(LEDGER, "")))
        if saved is None or (saved.ledger.size, saved.ledger.seed) != (own.size, own.seed):
            text = "ElasticSampler starts from the beginning: the checkpoint has no state for %d samples and seed %d"
            log.warning(text, own.size, own.seed)
            saved = _Saved(1, Ledger.new(own.size, own.seed, kv.num_workers))
        if saved.ledger.workers != kv.num_workers:
            saved = _Saved(1, (saved.arrived or saved.ledger).dealt_evenly(kv.num_workers))
        if saved.reader is not None and saved.reader.rank == kv.rank:
            self.reader, self._arrived = saved.reader, saved.arrived
        else:
            self.reader, self._arrived = Reader.new(saved.arrived or saved.ledger, kv.rank), saved.arrived
        kv.checkpoints.user_state[LEDGER] = _encode(_Saved(1, self.reader.ledger))

    def _next_ledger(self) -> Ledger:
        return self._arrived or self.reader.ledger.after(self.table)


def _encode(saved: _Saved) -> str:
    return msgspec.json.encode(saved).decode()


def _decode(text: str) -> _Saved | None:
    try:
        return msgspec.json.decode(text, type=_Saved) if text else None
    except msgspec.DecodeError as error:
        raise CheckpointError(f"the state of ElasticSampler in the checkpoint cannot be read: {error}") from error
