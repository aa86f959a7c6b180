"""Tracks which optimizers are installed on a server.

Rank 0's n-th call of `set_optimizer` installs an optimizer. The n-th call of every other rank is compared with it.

This module is pure: it uses no sockets, threads or clocks.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from kvstore.errors import ConfigError, KVStoreError, MismatchError, ProtocolError
from kvstore.group.mismatch import differences
from kvstore.optimizer.spec import Optimizer, create_optimizer, spec_from_json, spec_to_json, with_learning_rate
from kvstore.optimizer.table import is_elementwise, no_own_optimizer_error
from kvstore.server.shard.rows.chunk import RowChunk
from kvstore.server.shard.stored import StoredKey
from kvstore.shared_types import Key


class ActiveOptimizers:
    """The optimizers in use on a server: the store's `default`, and in `own` those of individual row-sparse keys."""

    def __init__(self) -> None:
        self.default: Optimizer[Any] | None = None
        self.own: dict[Key, Optimizer[Any]] = {}

    def of(self, stored: StoredKey) -> Optimizer[Any] | None:
        """Return the key's own optimizer if it has one, and otherwise the default. None means that neither is set."""
        if stored.row_sparse and stored.key in self.own:
            return self.own[stored.key]
        return self.default

    def install(self, optimizer: Optimizer[Any], keys: Iterable[StoredKey], key: Key | None = None) -> None:
        """Set the default optimizer, or the own optimizer of `key`, and reset the state of the `keys` that use it."""
        self.replace(optimizer, key)
        for stored in keys:
            if self.of(stored) is optimizer:
                stored.state = None
                for chunk in stored.chunks.values():
                    chunk.reset_optimizer()

    def replace(self, optimizer: Optimizer[Any], key: Key | None) -> None:
        """Set the default optimizer, or the own optimizer of `key`, and keep all optimizer state."""
        if key is None:
            self.default = optimizer
        else:
            self.own[key] = optimizer


class OptimizerInstaller:
    """Applies the `set_optimizer` and `set_learning_rate` calls for the store, or for one row-sparse key.

    Attributes:
        current: The installed optimizer's specification as JSON, with the current learning rate. None before the first
            installation.
    """

    def __init__(self, optimizers: ActiveOptimizers, key: Key | None = None) -> None:
        """Manage the default optimizer in `optimizers` or, with a `key`, that row-sparse key's own optimizer."""
        self._key = key
        self._optimizers = optimizers

        # For each call by rank 0: its specification, and its error if it failed.
        self._turns: list[tuple[str, KVStoreError | None]] = []
        self.current: str | None = None

    def has_turn(self, turn: int) -> bool:
        """Return whether rank 0's `set_optimizer` call number `turn` (from 1) has been received.

        The same call may arrive more than once. Turn 0, which loads a checkpoint's optimizer, always gives False.
        """
        return 0 < turn <= len(self._turns)

    def offer(self, rank: int, turn: int, spec: str, keys: Mapping[Key, StoredKey]) -> bool:
        """Handle one rank's `set_optimizer` call: install rank 0's optimizer, or compare another rank's with it.

        `turn` numbers each rank's calls from 1. Turn 0 installs a checkpoint's optimizer, and comes only from the rank
        that loads the checkpoint. If rank 0's call failed, all calls of that turn raise its error.

        Returns:
            False if the call must wait, because rank 0 has not made this call yet.

        Raises:
            MismatchError: This rank's optimizer differs from rank 0's.
            UnknownNameError, ParameterError: `create_optimizer` refuses the specification.
            ProtocolError: An earlier call of rank 0 is missing.
            ConfigError: The optimizer needs whole arrays, and a key is already spread over several chunks.
        """
        # Rank 0 has made this call already, so repeat its outcome and compare the specifications.
        if self.has_turn(turn):
            installed, error = self._turns[turn - 1]
            if error is not None:
                raise error
            if spec != installed:
                passed, expected = differences([spec, installed])
                raise MismatchError(
                    f"set_optimizer: rank {rank} passed {passed}, but rank 0 passed {expected}", rank=rank
                )
            return True

        # Other ranks wait for rank 0's call. Turn 0 loads a checkpoint: any rank may send it, and it is not recorded.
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
                self._turns.append((spec, error))  # The other ranks' calls of this turn fail in the same way.
            raise
        if turn:
            self._turns.append((spec, None))
        return True

    def _install(self, spec: str, keys: Mapping[Key, StoredKey]) -> None:
        """Create the optimizer from the JSON `spec`, install it with fresh state, and record `spec` as `current`.

        It becomes the default, or the own optimizer of this installer's key. Raises `ConfigError`, with nothing
        changed, if it needs whole arrays, but one of its keys is already sharded.
        """
        optimizer = create_optimizer(spec_from_json(spec))
        if self._key is not None:
            keys = {key: stored for key, stored in keys.items() if key == self._key}

        sharded = [key for key, stored in keys.items() if self._is_too_spread(stored, optimizer)]
        if sharded:
            raise ConfigError(
                f"optimizer {spec_from_json(spec).name!r} requires whole arrays, but key {sharded[0]!r} is already "
                "sharded across servers: call set_optimizer before init",
                key=sharded[0],
            )

        self._optimizers.install(optimizer, keys.values(), self._key)
        self.current = spec

    def _is_too_spread(self, stored: StoredKey, optimizer: Optimizer[Any]) -> bool:
        """Return whether `optimizer` would need the whole array of the key `stored`, which is already sharded.

        For a dense key, that is an optimizer with `whole`. For a row-sparse key, it is one that is not elementwise,
        unless it is the store's and the key has its own.
        """
        if not stored.row_sparse:
            return optimizer.whole and not stored.on_one_server and stored.spread

        # The store's optimizer does not apply to a row-sparse key that has its own.
        applies = self._key is not None or stored.key not in self._optimizers.own
        is_sharded = any(isinstance(chunk, RowChunk) and chunk.table.parts > 1 for chunk in stored.chunks.values())
        return applies and is_sharded and not is_elementwise(type(optimizer))

    def set_learning_rate(self, learning_rate: float | None, multipliers: Mapping[str, float] | None) -> None:
        """Change the installed optimizer's learning rate or `multipliers`, and keep its state.

        None leaves a setting as it is. A new rule replaces the installed one, and `current` is updated. Raises
        NotSupportedError for a learning rate if the optimizer has a schedule.

        Raises:
            ConfigError: No optimizer is set.
            ParameterError: A number is out of range.
        """
        if self.current is None and self._key is not None:
            raise no_own_optimizer_error(self._key)
        if self.current is None:
            raise ConfigError("set_learning_rate: no optimizer is set on the servers; call set_optimizer first")

        spec = with_learning_rate(spec_from_json(self.current), learning_rate, multipliers)
        self._optimizers.replace(create_optimizer(spec), self._key)
        self.current = spec_to_json(spec)
