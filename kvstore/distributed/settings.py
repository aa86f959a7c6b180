"""One rank's side of the job-wide settings and calls: optimizer, learning rate, compression and barriers."""

from __future__ import annotations

import math
from collections.abc import Mapping

from kvstore.compression.policy import CompressionPolicy, policy_from_json, policy_to_json
from kvstore.distributed.calls import OperationRunner
from kvstore.distributed.operation import UNTIL_DEADLINE, Request
from kvstore.errors import ConfigError
from kvstore.group.group import Group
from kvstore.network.messages import (
    AskStatus,
    Barrier,
    Message,
    Overwritten,
    SetCompression,
    SetLearningRate,
    SetOptimizer,
    Status,
)
from kvstore.optimizer.spec import OptimizerSpec, find_optimizer, spec_from_json, spec_to_json
from kvstore.optimizer.table import is_elementwise
from kvstore.runtime.state_machine import SCHEDULER, server_address
from kvstore.shared_types import Key, Role
from kvstore.values.arrays import Template

COMPILE_TIMEOUT_SECONDS = 600.0
"""The extra seconds that servers get to compile a codec's kernels, which they do once.

That takes up to a minute on an idle machine, and several beside workers that load their models. A lost server is
detected by its heartbeats long before.
"""


class JobSettings:
    """Sends the settings that all ranks share to the servers, and caches the facts that this worker needs.

    Each rank numbers its calls on a topic. This number, the turn, matches up the calls of different ranks.

    Attributes:
        compression: The policy in force, or None for no compression.
        needs_whole: Whether the optimizer needs each key on one server.
        has_schedule: Whether the optimizer has a learning-rate schedule.
        with_own_optimizer: The row-sparse keys that have an optimizer of their own.
    """

    def __init__(self, calls: OperationRunner, group: Group, num_servers: int) -> None:
        """Start with no optimizer and no compression known, and no calls counted. Nothing is sent."""
        self.group = group
        self.compression: CompressionPolicy | None = None
        self.needs_whole = False
        self.has_schedule = False
        self._needs_whole_tables = False
        """Whether the optimizer needs each row-sparse key on one server, because it is not elementwise."""
        self.with_own_optimizer: set[Key] = set()
        self._calls = calls
        self._rank = group.rank
        self._num_servers = num_servers
        self._has_optimizer = False
        self._hyperparameters: Mapping[str, object] = {}  # Those of the store's optimizer.
        self._turns: dict[str, int] = {}

    def set_optimizer(self, spec: OptimizerSpec, key: Key | None = None) -> None:
        """Install the optimizer of the store, or of one `key`, on all servers.

        This blocks until all servers have answered. It then caches the properties of the store's optimizer, or adds
        `key` to `with_own_optimizer`.

        Every rank calls this. Rank 0's `spec` is installed; the other ranks wait for that, and theirs is compared with
        it. Raises ConfigError if the optimizer does not suit the compression.
        """
        if key is None and self.compression is not None:
            self.compression.check_optimizer(spec.params)

        topic = "optimizer" if key is None else f"optimizer of {key!r}"
        self._offer(spec, self._next_turn(topic), key)
        if key is None:
            self._cache_optimizer(spec)
        else:
            self.with_own_optimizer.add(key)

    def restore_optimizer(self, spec: OptimizerSpec, key: Key | None = None) -> None:
        """Install a checkpoint's optimizer on all servers, and wait for them. Nothing is cached on this worker.

        Only the rank that reads the file calls this.
        """
        self._offer(spec, 0, key)

    def needs_one_server(self, key: Key, template: Template, chunk_elements: int, trainable: bool) -> bool:
        """Return whether the optimizer or the codec needs all chunks of a new key on one server.

        The answer comes from this worker's cached settings, without communication. A row-sparse key needs one server
        only if the optimizer is not elementwise. The codec is ignored for a key that is not `trainable`.

        Errors of `CompressionPolicy.whole_codec` are passed on.
        """
        if template.row_sparse:
            return self._needs_whole_tables
        if self.compression is None or not trainable:
            return self.needs_whole
        codec = self.compression.whole_codec(key, math.prod(template.shape), template.dtype, chunk_elements)
        return self.needs_whole or codec is not None

    def _cache_optimizer(self, spec: OptimizerSpec | None) -> None:
        """Cache the properties of the servers' optimizer: whether it exists, has a schedule, or needs whole keys."""
        self._has_optimizer = spec is not None
        self._hyperparameters = {} if spec is None else spec.params
        self.has_schedule = spec is not None and spec.schedule is not None
        self.needs_whole = spec is not None and find_optimizer(spec.name).whole
        self._needs_whole_tables = spec is not None and not is_elementwise(find_optimizer(spec.name))

    def _offer(self, spec: OptimizerSpec, turn: int, key: Key | None) -> None:
        """Send `spec` to all servers as this rank's `turn`-th optimizer, and wait for their answers.

        Turn 0 is for an optimizer from a checkpoint, which only one rank sends.
        """
        spec_json = spec_to_json(spec)
        message = SetOptimizer(sequence=0, rank=self._rank, turn=turn, spec=spec_json, key=key, timeout=UNTIL_DEADLINE)
        self._calls.run(f"set_optimizer({spec.name!r})", to_all_servers(self._num_servers, message))

    def set_learning_rate(
        self, learning_rate: float | None, multipliers: Mapping[str, float] | None, key: Key | None = None
    ) -> None:
        """Set the learning rate and its multipliers on all servers, and wait until each has them.

        No other rank takes part. With `key`, this applies to that key's own optimizer.
        """
        factors = None if multipliers is None else dict(multipliers)
        message = SetLearningRate(
            sequence=0, rank=self._rank, learning_rate=learning_rate, multipliers=factors, key=key
        )
        self._calls.run("set_learning_rate", to_all_servers(self._num_servers, message))

    def set_compression(self, policy: CompressionPolicy | None, flush: bool = True) -> None:
        """Check that all ranks pass the same `policy`, install it on the servers, and wait until they are ready.

        The policy is then stored in `compression`. `flush` is passed on to the servers, which get
        `COMPILE_TIMEOUT_SECONDS` more to answer.

        Every rank must call this. None turns compression off. Raises ConfigError if the policy does not suit the
        optimizer.
        """
        policy_json = policy_to_json(policy)
        self.group.check_equal(policy_json, "compression")
        if policy is not None:
            policy.check_optimizer(self._hyperparameters)

        message = SetCompression(sequence=0, rank=self._rank, params=policy_json, flush=flush)
        self._calls.run(
            "set_gradient_compression", to_all_servers(self._num_servers, message), longer=COMPILE_TIMEOUT_SECONDS
        )
        self.compression = policy

    def adopt_compression(self) -> None:
        """Ask server 0 for the job's current compression, and store it in `compression`. No other rank takes part.

        The job may have changed its codec since the start of the script, which a replacement worker repeats.
        """
        current_json = self.status(server_address(0)).compression
        self.compression = policy_from_json(current_json) if current_json else None

    def announce_overwrite(self) -> None:
        """Ask all servers to make the other workers drop their prefetched values, after a `set_value`.

        This waits for the servers' answers.

        Each server notifies them before it sends them any other value.
        """
        self._calls.run("set_value", to_all_servers(self._num_servers, Overwritten(sequence=0, rank=self._rank)))

    def barrier(self) -> None:
        """Send a numbered `Barrier` to the scheduler, and block until every rank has made as many such calls."""
        message = Barrier(sequence=0, rank=self._rank, turn=self._next_turn("barrier"), timeout=UNTIL_DEADLINE)
        self._calls.run("barrier", [Request(SCHEDULER, message)])

    def check_optimizer(self, what: str) -> None:
        """Raise ConfigError unless the servers have an optimizer, whichever rank installed it.

        The servers are asked only until one is known. `what` names the call in the error.
        """
        if self._has_optimizer:
            return
        if (spec := self.optimizer()) is None:
            raise ConfigError(
                f"{what} on an asynchronous store requires an optimizer on the servers: call set_optimizer first",
                rank=self._rank,
            )

        self._has_optimizer = True
        self.has_schedule = spec.schedule is not None

    def learn_optimizer(self) -> None:
        """Fetch the servers' optimizer and cache its properties, after another process has installed it."""
        self._cache_optimizer(self.optimizer())

    def optimizer(self) -> OptimizerSpec | None:
        """Ask server 0 for its optimizer, with the current learning rate. Return None if it has none."""
        spec = self.status(server_address(0)).optimizer
        return None if spec is None else spec_from_json(spec)

    def count_silent(self, wanted: Role | None, timeout: float) -> int:
        """Ask the scheduler how many processes are lost, or have been silent for `timeout` seconds.

        Only processes of the role `wanted` are counted, or all if it is None.
        """
        status = self.status(SCHEDULER)
        return sum(
            process.state == "lost" or (process.state == "active" and process.age > timeout)
            for process in status.processes
            if wanted in (None, process.role)
        )

    def status(self, address: str) -> Status:
        """Request the `Status` of the scheduler or server at `address`, and wait for it."""
        ((status, _),) = self._calls.run(f"status of {address}", [Request(address, AskStatus(sequence=0))])
        assert isinstance(status, Status)
        return status

    def _next_turn(self, topic: str) -> int:
        """Count a call on `topic`, and return its number, starting at 1."""
        self._turns[topic] = self._turns.get(topic, 0) + 1
        return self._turns[topic]


def to_all_servers(num_servers: int, message: Message) -> list[Request]:
    """Return one `Request` with `message` for each server, without sending them."""
    return [Request(server_address(server), message) for server in range(num_servers)]
