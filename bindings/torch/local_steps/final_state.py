"""Gives all workers the same `state_dict` after the last round of `finish`.

That round has equalized the trained parameters, unless a worker edited them afterwards. Buffers follow each worker's
data, and so do some frozen parameters, such as an EMA teacher's. All workers get rank 0's by a broadcast.

A job that outlasts the loss of a worker cannot rely on broadcasts: rank 0 may be gone, and replacement workers take
part in none. There the lowest original worker publishes its state on the servers, and the others fetch it.
"""

from __future__ import annotations

import logging
import os
import zlib
from collections import Counter
from collections.abc import Mapping
from typing import Any

import numpy as np

import torch
from kvstore.bindings.torch.broadcast import broadcast_bytes
from kvstore.bindings.torch.checkpoint.local_steps_per_process import shared_buffers
from kvstore.bindings.torch.checkpoint.registered import NamedTensors
from kvstore.bindings.torch.checkpoint.serialize import deserialize, serialize
from kvstore.bindings.torch.edits import fingerprint
from kvstore.bindings.torch.local_steps.notices import NoticeBoard
from kvstore.bindings.torch.parameters import Parameters, as_stored, has_elements
from kvstore.bindings.torch.store import broadcast_tensors
from kvstore.config import read_config
from kvstore.distributed.store import DistStore
from kvstore.errors import MismatchError, OperationTimeoutError
from kvstore.shared_types import BROADCAST
from kvstore.values.dtypes import NDArray

log = logging.getLogger("kvstore")

SPARE_BYTES = 2**21
"""Room on the servers for buffers that grow. Keys cannot be resized once rank 0 is lost."""
_KEY = f"{BROADCAST}final state"
_TRAINED_PREFIX = f"{BROADCAST}trained/"


class FinalState:
    """Every worker of a job of several creates it at the same point, before its first push."""

    def __init__(self, store: DistStore, board: NoticeBoard, parameters: Parameters) -> None:
        self._store, self._board, self._parameters = store, board, parameters
        self._buffers = NamedTensors(lambda: shared_buffers(parameters))
        self._frozen_checksums = self._checksum_frozen()
        """Of the frozen parameters, at the last time that they were equal on all workers."""
        self._finish_counts: Counter[int] = Counter()
        """Calls of `equalize`, by the round that preceded them."""
        self._capacity = 0
        if store.checkpoints.workers_replaceable:
            self._capacity = SPARE_BYTES + sum(as_stored(b).nbytes for b in shared_buffers(parameters).values())
            store.sync_initial_values([_KEY], [np.zeros(self._capacity, np.uint8)], in_place=True)

    def equalize(self) -> list[str]:
        """Return the names of the frozen parameters and buffers that may have been overwritten."""
        checksums = self._checksum_frozen()
        modified = [name for name, checksum in checksums.items() if checksum != self._frozen_checksums.get(name)]
        written = self._publish_or_fetch(modified) if self._capacity else self._broadcast(modified)
        self._frozen_checksums = self._checksum_frozen() if written else checksums
        return [*written, *(name for name in shared_buffers(self._parameters) if name in self._parameters.frozen)]

    def _broadcast(self, modified: list[str]) -> list[str]:
        store, trained, frozen = self._store, self._parameters.tensors, self._frozen_parameters()
        if shared_buffers(self._parameters):
            data = broadcast_bytes(store, serialize(self._buffers.state_dict()))
            self._load_buffers(deserialize(data, "the buffers of rank 0"))
        if not self._are_equal("trained parameters", trained):
            broadcast_tensors(store, trained, _TRAINED_PREFIX)
            broadcast_tensors(store, dict.fromkeys(trained, torch.empty(0)), _TRAINED_PREFIX)  # frees the servers' copy
        if not frozen or self._are_equal("frozen parameters", {name: frozen[name] for name in modified}):
            return []
        broadcast_tensors(store, frozen)
        return list(frozen)

    def _are_equal(self, topic: str, tensors: Mapping[str, torch.Tensor]) -> bool:
        try:
            self._store.agree(f"{topic} after finish", str(_checksum(tensors)))
        except MismatchError:
            return False
        return True

    def _publish_or_fetch(self, modified: list[str]) -> list[str]:
        store, last_round = self._store, self._store.round
        self._finish_counts[last_round] += 1
        count = self._finish_counts[last_round]
        config = read_config(os.environ, ())
        timeout = max(config.timeout, config.peer_timeout or 0)  # if the publisher is lost, the next one takes over
        for notices in self._board.poll(timeout):
            publisher = min(self._board.original_workers(notices) or store.workers)
            published = [n for n in notices if n.final_round == last_round and n.final_count >= count]
            if published:
                data = store.pull(_KEY)[: published[0].final_size]
                if zlib.crc32(data) == published[0].final_checksum:  # otherwise a later `finish` is overwriting it
                    return self._load(deserialize(data, "the final state of another worker"), modified)
            if publisher == store.rank:
                if store.replaces and len(store.workers) == 1 and any(n.final_count for n in notices):
                    self._warn("the other workers finished before this replacement joined a round")
                self._publish(modified, last_round, count)
                return []
        raise OperationTimeoutError(
            f"rank {store.rank} waited {timeout:g} s in finish() for rank {publisher}: call finish() on "
            "every rank, after the same step. KVSTORE_PEER_TIMEOUT sets the limit", rank=publisher,
        )  # fmt: skip

    def _publish(self, modified: list[str], last_round: int, count: int) -> None:
        """Frozen parameters go into the keys of their initial broadcast."""
        frozen = self._frozen_parameters()
        on_servers = self._with_keys(modified)
        if on_servers:
            self._store.set_value([BROADCAST + name for name in on_servers], [as_stored(frozen[n]) for n in on_servers])
        state = {"modified": modified, "checksum": self._checksum_of_model(modified), "buffers": None}
        data: NDArray = serialize(state | {"buffers": self._buffers.state_dict()})
        if len(data) > self._capacity:
            data = serialize(state)
        self._store.set_value(_KEY, np.pad(data, (0, self._capacity - len(data))))
        self._board.post(
            final_round=last_round, final_count=count, final_size=len(data), final_checksum=zlib.crc32(data.data)
        )

    def _load(self, state: Mapping[str, Any], modified: list[str]) -> list[str]:
        frozen = self._frozen_parameters()
        names = self._with_keys([name for name in frozen if name in {*modified, *state["modified"]}])
        if names:
            self._store.pull([BROADCAST + name for name in names], [as_stored(frozen[name]) for name in names])
        if state["buffers"] is None:
            self._warn(f"its buffers have grown by more than {SPARE_BYTES} bytes")
        else:
            self._load_buffers(state["buffers"])
        if set(modified) - set(names) or self._checksum_of_model(state["modified"]) != state["checksum"]:
            self._warn("parameters were modified on some ranks outside of a round")
        return names

    def _load_buffers(self, state: Mapping[str, Any]) -> None:
        buffers = shared_buffers(self._parameters)
        for name, value in state["tensors"]:
            if name in buffers and as_stored(buffers[name]).shape != value.shape:
                buffers[name].resize_(value.shape)
        self._buffers.load_state_dict(state)

    def _warn(self, reason: str) -> None:
        log.warning("after finish(), the model of rank %d differs from the others': %s", self._store.rank, reason)

    def _with_keys(self, names: list[str]) -> list[str]:
        keys = self._store.stats()["keys"]
        return [name for name in names if BROADCAST + name in keys]

    def _frozen_parameters(self) -> dict[str, torch.Tensor]:
        frozen = self._parameters.frozen.items()
        return {name: t for name, t in frozen if isinstance(t, torch.nn.Parameter) and has_elements(t)}

    def _checksum_frozen(self) -> dict[str, int]:
        """Fingerprints are much cheaper than `_checksum`, but their rounding depends on the device."""
        return {name: _checksum({name: fingerprint(tensor)}) for name, tensor in self._frozen_parameters().items()}

    def _checksum_of_model(self, frozen_names: list[str]) -> int:
        frozen = self._frozen_parameters()
        return _checksum(self._parameters.tensors | {name: frozen[name] for name in frozen_names if name in frozen})


def _checksum(tensors: Mapping[str, torch.Tensor]) -> int:
    checksum = 0
    for tensor in tensors.values():
        copy = as_stored(tensor).to("cpu", copy=True, memory_format=torch.contiguous_format)
        checksum = zlib.crc32(copy.view(-1).view(torch.uint8).numpy().data, checksum)
    return checksum
