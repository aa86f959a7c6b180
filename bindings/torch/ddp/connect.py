"""Finds the machines of a process group, and opens the channels of the all-reduce between its ranks.

Exchanges run in a background thread while backward goes on. They would interleave differently on each rank with the
collectives of DDP, SyncBatchNorm or the program, which one communicator does not allow, and NCCL not even several. So
the background has communicators of its own, and never NCCL's. They are built from the group's store, because
`new_group` would need the processes outside the group too.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from kvstore.bindings.torch.ddp.reduce.channel import BaseChannel, Channel, reporting, sending_device, uses_nccl
from kvstore.bindings.torch.ddp.reduce.layout import Layout
from kvstore.bindings.torch.ddp.reduce.machine import Machine
from kvstore.bindings.torch.ddp.reduce.pair import PairChannel
from kvstore.bindings.torch.ddp.streams.connect import chosen_interface, fastest, own_host
from kvstore.bindings.torch.internals import gloo_options, nccl_options
from kvstore.config import Config
from kvstore.errors import AddressError, PeerLostError, listed_ranks
from kvstore.launchers.process_group import group_timeout, leader_timeout, node_name
from kvstore.network.addresses import is_loopback, outward_host
from kvstore.runtime.thread import AtExit
from kvstore.torch_internals import store_of
from torch import Tensor

_EXIT_SECONDS = 10.0
"""How long a process that exits waits for its own last sums within the machine."""

_NCCL: WeakKeyDictionary[Any, Channel] = WeakKeyDictionary()
"""The channel within this machine for each NCCL group. All its hooks share it until the process exits, because the
garbage collector would close it at a different time on each rank."""


def connect(group: Any, device: torch.device) -> tuple[BaseChannel, Machine | None]:
    """Return a channel among all ranks, and this rank's machine unless the layout is flat.

    Every rank calls it, where it may issue collectives on `group`. `device` holds the gradients. Raises as `fastest`.
    """
    with reporting(group.rank()):
        return _Connector(group, sending_device(group, device)).connect()


def connect_within(size: int, device: torch.device) -> tuple[Channel, Channel]:
    """Return the `sums` and `messages` of a `Machine` that is the default process group of `size`, or one process."""
    if size == 1:
        return lone_channel(), lone_channel()
    group = dist.group.WORLD
    with reporting(dist.get_rank()):
        return _Connector(group, sending_device(group, device)).connect_within(range(size), leader_timeout())


def lone_channel() -> Channel:
    """Return a channel of this process alone. It needs no process group."""
    return Channel(_Alone())


class _Alone:
    """The backend of a channel of one rank, which sends nothing."""

    def rank(self) -> int:
        return 0

    def size(self) -> int:
        return 1


def find_machines(group: Any, device: torch.device) -> list[list[int]]:
    """Return `Group.find_hosts` for a process group, or for the default one. Each agent of torchrun is a machine."""
    if group is None:
        group = dist.group.WORLD
    return _UserGroup(group, sending_device(group, device)).find_hosts(node_name())


class _UserGroup(Channel):
    """The user's process group. It need not have an all-to-all, for which NCCL would connect every pair of ranks."""

    def _all_gather_tensor(self, message: Tensor) -> list[Tensor]:
        own = message.to(self.device)
        messages = [torch.empty_like(own) for _ in range(self.size)]
        dist.all_gather(messages, own, group=self.backend)
        return [other.cpu() for other in messages]


class _Connector:
    def __init__(self, group: Any, device: torch.device) -> None:
        self._group = group
        self._device = device
        self._timeout = group_timeout(group)
        self._machines = find_machines(group, device)
        name = torch.tensor([secrets.randbits(63)], device=device)  # the store may have the keys of an earlier run
        dist.broadcast(name, group=group, group_src=0)
        self._name = str(int(name))

    def connect(self) -> tuple[BaseChannel, Machine | None]:
        layout = Layout.of(self._machines)
        everyone = self._gloo("all", range(layout.world_size))
        if layout.world_size == 2:
            everyone = PairChannel(everyone.backend, ranks=everyone.ranks)
        if layout.is_flat:
            return fastest(everyone, self._timeout), None
        machine, local_rank = layout.place(self._group.rank())
        local = layout.machines[machine]
        rail = None
        sums, messages = self.connect_within(local, self._timeout)
        if local_rank < layout.rails:
            rail = fastest(self._gloo("rail", [ranks[local_rank] for ranks in layout.machines]), self._timeout)
        return everyone, Machine(layout, sums, messages, rail)

    def connect_within(self, ranks: Sequence[int], messages_timeout: timedelta) -> tuple[Channel, Channel]:
        """Return the `sums` and `messages` of the machine with these ranks."""
        if uses_nccl(self._group, self._device):
            sums = self._nccl(ranks)
        else:
            sums = self._gloo("sums", ranks)
        return sums, self._gloo("messages", ranks, messages_timeout)

    def _place(self, purpose: str, ranks: Sequence[int]) -> tuple[Any, int, int]:
        """Return the store, rank and size for a new backend."""
        parent = store_of(self._group)
        store = dist.PrefixStore(f"gradkv/{self._name}/{purpose}/{ranks[0]}/", parent)
        return store, ranks.index(self._group.rank()), len(ranks)

    def _gloo(self, purpose: str, ranks: Sequence[int], timeout: timedelta | None = None) -> Channel:
        timeout = timeout or self._timeout
        options: Any = timeout
        if "gloo" not in dist.get_backend_config(self._group):
            # Gloo would listen at the address of the host name, which often is a loopback address.
            with suppress(AddressError):
                options = gloo_options(self._host(), timeout)
        try:
            backend = dist.ProcessGroupGloo(*self._place(purpose, ranks), options)
        except RuntimeError as error:  # all ranks have just made a collective call, so none of them hangs
            raise PeerLostError(
                f"rank {self._group.rank()} could not open the hook's connections among ranks {listed_ranks(ranks)}. "
                "Unless one of them has ended, they cannot reach each other at the addresses on which they listen: set "
                f"GLOO_SOCKET_IFNAME on each machine to the interface that leads to the others. Gloo reported: {error}"
            ) from error
        return Channel(backend, ranks=ranks)

    def _host(self) -> str:
        host = own_host(self._name)
        if is_loopback(host) and len(self._machines) > 1 and not chosen_interface():
            with suppress(AddressError):
                return outward_host(Config())
        return host

    def _nccl(self, ranks: Sequence[int]) -> Channel:
        if self._group not in _NCCL or _NCCL[self._group].backend is None:
            store, rank, _ = self._place("sums", ranks)
            _NCCL[self._group] = nccl_channel(store, rank, ranks, self._device, self._timeout)
        return _NCCL[self._group]


def nccl_channel(store: Any, rank: int, ranks: Sequence[int], device: torch.device, timeout: timedelta) -> Channel:
    """Return a channel with a new communicator, which lasts until the process exits. `rank` is an index of `ranks`."""
    # The backend of PyTorch 2.16 is bound to one GPU, which it would otherwise guess from the rank.
    bound = {"device_id": device} if issubclass(dist.ProcessGroupNCCL, getattr(dist, "ProcessGroupNCCL2", ())) else {}
    channel = Channel(dist.ProcessGroupNCCL(store, rank, len(ranks), nccl_options(timeout), **bound), device, ranks)
    AtExit(partial(_abort_at_exit, channel))
    return channel


def _abort_at_exit(channel: Channel, failed: bool) -> None:
    """NCCL's orderly shutdown is a collective, and an exit by `sys.exit(1)` looks like any other here. So always abort.

    The other ranks may still need this rank's last sums. Its stream waits for those, so it gets time to finish.
    """
    if channel.backend is not None and not failed:
        done = torch.cuda.current_stream(channel.device).record_event()
        deadline = time.monotonic() + _EXIT_SECONDS
        while not done.query() and time.monotonic() < deadline:
            time.sleep(0.01)
    channel.close()
