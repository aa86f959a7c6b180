"""Which optimizer is installed: rank 0's n-th call installs, the other ranks' n-th calls are compared with it. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from kvstore.errors import ConfigError, KVStoreError, MismatchError, ProtocolError
from kvstore.group.mismatch import differences
from kvstore.optimizer.spec import Optimizer, create_optimizer, spec_from_json, spec_to_json, with_learning_rate
from kvstore.optimizer.table import is_elementwise, no_own_optimizer
from kvstore.server.shard.rows.chunk import RowChunk
from kvstore.server.shard.stored import StoredKey
from kvstore.shared_types import Key


class Optimizers:
    """The optimizers in force: the store's `default`, and those that single row-sparse keys have as their `own`."""

    def __init__(self) -> None:
        self.default: Optimizer[Any] | None = None
        self.own: dict[Key, Optimizer[Any]] = {}

    def of(self, stored: StoredKey) -> Optimizer[Any] | None:
        if stored.row_sparse and stored.key in self.own:
            return self.own[stored.key]
        return self.default

    def install(self, optimizer: Optimizer[Any], keys: Iterable[StoredKey], key: Key | None = None) -> None:
        """Use this optimizer from now on, as the store's or as that of one `key`. Its keys get fresh state."""
        self.replace(optimizer, key)
        for stored in keys:
            if self.of(stored) is optimizer:
                stored.state = None
                for chunk in stored.chunks.values():
                    chunk.reset_optimizer()

    def replace(self, optimizer: Optimizer[Any], key: Key | None) -> None:
        """`install`, but keep the state."""
        if key is None:
            self.default = optimizer
        else:
            self.own[key] = optimizer


class InstalledOptimizer:
    """Installs optimizers. `current` is the installed specification as JSON, with the learning rate in force."""

    def __init__(self, optimizers: Optimizers, key: Key | None = None) -> None:
        """With a `key`, it installs the optimizers of that row-sparse key alone."""
        self._key = key
        self._optimizers = optimizers
        self._turns: list[tuple[str, KVStoreError | None]] = []  # each call of rank 0: its spec, and its error if any
        self.current: str | None = None

    def has_turn(self, turn: int) -> bool:
        """Return whether rank 0 has made its `turn`-th call, which may come more than once."""
        return 0 < turn <= len(self._turns)

    def offer(self, rank: int, turn: int, spec: str, keys: Mapping[Key, StoredKey]) -> bool:
        """Install rank 0's optimizer, or compare another rank's with it; False if rank 0 has not called this turn yet.

        Turns count from 1. Turn 0 installs a checkpoint's optimizer, and comes only from the rank that loads it.

        Raises:
            MismatchError: this rank's differs from rank 0's. UnknownNameError, ParameterError: see `create_optimizer`.
            ProtocolError: a call of rank 0 was left out.
            ConfigError: it needs whole arrays, and a key is already spread over several chunks.
        """
        if self.has_turn(turn):
            installed, error = self._turns[turn - 1]
            if error is not None:
                raise error
            if spec != installed:
                theirs, ours = differences([spec, installed])
                raise MismatchError(f"set_optimizer: rank {rank} passed {theirs}, but rank 0 passed {ours}", rank=rank)
            return True
        if turn and rank != 0:
            return False
        if turn > len(self._turns) + 1:
            raise ProtocolError(
                f"set_optimizer: call {turn} of rank 0 arrived after call {len(self._turns)}", rank=rank
            )
        try:
            self._install(spec, keys)
        except KVStoreError as error:
            if turn:
                self._turns.append((spec, error))  # the other ranks' calls of this turn fail in the same way
            raise
        if turn:
            self._turns.append((spec, None))
        return True

    def _install(self, spec: str, keys: Mapping[Key, StoredKey]) -> None:
        optimizer = create_optimizer(spec_from_json(spec))
        if self._key is not None:
            keys = {key: stored for key, stored in keys.items() if key == self._key}
        spread = [key for key, stored in keys.items() if self._is_too_spread(stored, optimizer)]
        if spread:
            raise ConfigError(
                f"optimizer {spec_from_json(spec).name!r} requires whole arrays, but key {spread[0]!r} is already "
                "sharded across servers: call set_optimizer before init",
                key=spread[0],
            )
        self._optimizers.install(optimizer, keys.values(), self._key)
        self.current = spec

    def _is_too_spread(self, stored: StoredKey, optimizer: Optimizer[Any]) -> bool:
        if not stored.row_sparse:
            return optimizer.whole and not stored.on_one_server and stored.spread
        applies = self._key is not None or stored.key not in self._optimizers.own
        spread = any(isinstance(chunk, RowChunk) and chunk.table.parts > 1 for chunk in stored.chunks.values())
        return applies and spread and not is_elementwise(type(optimizer))

    def set_learning_rate(self, learning_rate: float | None, multipliers: Mapping[str, float] | None) -> None:
        """Change the rate in force; the optimizer's state stays.

        Raises:
            ConfigError: no optimizer is set. ParameterError: a number is out of range.
        """
        if self.current is None and self._key is not None:
            raise no_own_optimizer(self._key)
        if self.current is None:
            raise ConfigError("set_learning_rate: no optimizer is set on the servers; call set_optimizer first")
        spec = with_learning_rate(spec_from_json(self.current), learning_rate, multipliers)
        self._optimizers.replace(create_optimizer(spec), self._key)
        self.current = spec_to_json(spec)
