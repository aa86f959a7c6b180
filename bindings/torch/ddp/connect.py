"""Finds the machines of a process group, and opens the channels of the all-reduce between its ranks.

Exchanges run in a background thread while backward continues. On each rank, they would interleave differently with the
collectives of DDP, SyncBatchNorm or the script. That is not allowed on one communicator, and with NCCL not even on
several. So the background thread has its own communicators, and never uses NCCL. They are built from the group's store,
because `new_group` would also need the processes outside the group.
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
from kvstore.bindings.torch.ddp.reduce.channel import (
    BaseChannel,
    CollectiveChannel,
    sending_device,
    translating_errors,
    uses_nccl,
)
from kvstore.bindings.torch.ddp.reduce.layout import RailLayout
from kvstore.bindings.torch.ddp.reduce.machine import Machine
from kvstore.bindings.torch.ddp.reduce.pair import PairChannel
from kvstore.bindings.torch.ddp.streams.connect import chosen_interface, fastest_channel, own_host
from kvstore.bindings.torch.internals import gloo_options, nccl_options
from kvstore.config import Config
from kvstore.errors import AddressError, PeerLostError, listed_ranks
from kvstore.launchers.process_group import group_timeout, leader_timeout, node_name
from kvstore.network.addresses import is_loopback, outward_host
from kvstore.runtime.thread import AtExit
from kvstore.torch_internals import store_of
from torch import Tensor

_EXIT_SECONDS = 10.0
"""How long an exiting process waits for its last within-machine sums to finish."""

_NCCL: WeakKeyDictionary[Any, CollectiveChannel] = WeakKeyDictionary()
"""The channel within this machine for each NCCL group. All its hooks share it until the process exits, because the
garbage collector would close it at a different time on each rank."""


def connect(group: Any, device: torch.device) -> tuple[BaseChannel, Machine | None]:
    """Open a channel among all ranks of `group`. Return it with this rank's `Machine`, or None for a flat layout.

    In a flat layout, nothing is summed within machines first. Every rank must call this at a point where it may issue
    collectives on `group`. `device` holds the gradients. Raises the errors of `fastest_channel`.
    """
    with translating_errors(group.rank()):
        return _Connector(group, sending_device(group, device)).connect()


def connect_within(size: int, device: torch.device) -> tuple[CollectiveChannel, CollectiveChannel]:
    """Open the `sums` and `messages` channels of a `Machine` that consists of the whole default process group.

    `size` is the number of its processes. If it is 1, no process group is needed.
    """
    if size == 1:
        return lone_channel(), lone_channel()
    group = dist.group.WORLD
    with translating_errors(dist.get_rank()):
        return _Connector(group, sending_device(group, device)).connect_within(range(size), leader_timeout())


def lone_channel() -> CollectiveChannel:
    """Return a channel whose only rank is this process. It needs no process group."""
    return CollectiveChannel(_SingleRankBackend())


class _SingleRankBackend:
    """The backend of a channel of one rank, which sends nothing."""

    def rank(self) -> int:
        return 0

    def size(self) -> int:
        return 1


def find_machines(group: Any, device: torch.device) -> list[list[int]]:
    """Return the ranks on each machine, for `group` or else the default process group. This is a collective.

    Ranks are grouped by their `node_name`, so each agent of torchrun counts as a machine.
    """
    if group is None:
        group = dist.group.WORLD
    return _UserGroupChannel(group, sending_device(group, device)).find_hosts(node_name())


class _UserGroupChannel(CollectiveChannel):
    """A channel over the user's process group, which gathers without an all-to-all.

    The group may not support all-to-all, and NCCL would connect every pair of ranks for it.
    """

    def _all_gather_tensor(self, message: Tensor) -> list[Tensor]:
        """Return every rank's `message` on the CPU, using `dist.all_gather` on the group's device."""
        own = message.to(self.device)
        messages = [torch.empty_like(own) for _ in range(self.size)]
        dist.all_gather(messages, own, group=self.backend)
        return [other.cpu() for other in messages]


class _Connector:
    """Opens new gloo and NCCL communicators among the ranks of a process group, through the group's store.

    Creating an instance is a collective: it finds the machines, and agrees on a random name for the store's keys.
    """

    def __init__(self, group: Any, device: torch.device) -> None:
        """Find the machines of `group`, and broadcast a random prefix for the store's keys.

        All its ranks must call this.
        """
        self._group = group
        self._device = device
        self._timeout = group_timeout(group)
        self._machines = find_machines(group, device)

        # The store may still have the keys of an earlier run, so use a new prefix.
        name = torch.tensor([secrets.randbits(63)], device=device)
        dist.broadcast(name, group=group, group_src=0)
        self._name = str(int(name))

    def connect(self) -> tuple[BaseChannel, Machine | None]:
        """Open the channel among all ranks and, unless the layout is flat, the channels of this rank's `Machine`.

        All the channels are over gloo, except that `sums` may use NCCL. Two ranks get a `PairChannel`. The channel that
        crosses machines goes through `fastest_channel`: the one among all ranks in a flat layout, and otherwise this
        rank's rail. The `Machine` is None for a flat layout.
        """
        layout = RailLayout.of(self._machines)
        everyone = self._gloo("all", range(layout.world_size))
        if layout.world_size == 2:
            everyone = PairChannel(everyone.backend, ranks=everyone.ranks)
        if layout.is_flat:
            return fastest_channel(everyone, self._timeout), None

        # A rail joins the ranks that have the same local rank on all machines. A local rank beyond the last rail has
        # none.
        machine, local_rank = layout.place(self._group.rank())
        machine_ranks = layout.machines[machine]
        rail = None
        sums, messages = self.connect_within(machine_ranks, self._timeout)
        if local_rank < layout.rails:
            rail_ranks = [ranks[local_rank] for ranks in layout.machines]
            rail = fastest_channel(self._gloo("rail", rail_ranks), self._timeout)
        return everyone, Machine(layout, sums, messages, rail)

    def connect_within(
        self, ranks: Sequence[int], messages_timeout: timedelta
    ) -> tuple[CollectiveChannel, CollectiveChannel]:
        """Open and return the `sums` and `messages` channels among these ranks.

        `sums` is the group's shared NCCL channel if the user's group uses NCCL, and otherwise a new gloo channel.
        `messages` is always a new gloo channel, with `messages_timeout`.
        """
        if uses_nccl(self._group, self._device):
            sums = self._nccl(ranks)
        else:
            sums = self._gloo("sums", ranks)
        return sums, self._gloo("messages", ranks, messages_timeout)

    def _place(self, purpose: str, ranks: Sequence[int]) -> tuple[Any, int, int]:
        """Return the prefixed store, this process's index in `ranks` and their number, for a new backend."""
        parent = store_of(self._group)
        store = dist.PrefixStore(f"gradkv/{self._name}/{purpose}/{ranks[0]}/", parent)
        return store, ranks.index(self._group.rank()), len(ranks)

    def _gloo(self, purpose: str, ranks: Sequence[int], timeout: timedelta | None = None) -> CollectiveChannel:
        """Open a channel over a new gloo backend among `ranks`. Raises PeerLostError if they cannot connect.

        `timeout` defaults to the group's. If the user's group has no gloo backend, the new one listens on the address
        from `_host`.
        """
        timeout = timeout or self._timeout
        options: Any = timeout
        if "gloo" not in dist.get_backend_config(self._group):
            # Gloo would listen on the address of the host name, which often is a loopback address.
            with suppress(AddressError):
                options = gloo_options(self._host(), timeout)

        try:
            backend = dist.ProcessGroupGloo(*self._place(purpose, ranks), options)
        except RuntimeError as error:  # All ranks have just made a collective call, so none of them hangs.
            raise PeerLostError(
                f"rank {self._group.rank()} could not open the hook's connections among ranks {listed_ranks(ranks)}. "
                "Unless one of them has ended, they cannot reach each other at the addresses on which they listen: set "
                f"GLOO_SOCKET_IFNAME on each machine to the interface that leads to the others. Gloo reported: {error}"
            ) from error

        return CollectiveChannel(backend, ranks=ranks)

    def _host(self) -> str:
        """Return the address on which gloo should listen. Raises AddressError if there is none.

        It is the address of gloo's or NCCL's chosen interface, or else that on the route to MASTER_ADDR or to the host
        name. With several machines and no chosen interface, a loopback address is replaced by that of the default
        route, if there is one.
        """
        host = own_host(self._name)
        if is_loopback(host) and len(self._machines) > 1 and not chosen_interface():
            with suppress(AddressError):
                return outward_host(Config())
        return host

    def _nccl(self, ranks: Sequence[int]) -> CollectiveChannel:
        """Return the group's shared NCCL channel among `ranks`, and open it first if it is missing or closed."""
        if self._group not in _NCCL or _NCCL[self._group].backend is None:
            store, rank, _ = self._place("sums", ranks)
            _NCCL[self._group] = nccl_channel(store, rank, ranks, self._device, self._timeout)
        return _NCCL[self._group]


def nccl_channel(
    store: Any, rank: int, ranks: Sequence[int], device: torch.device, timeout: timedelta
) -> CollectiveChannel:
    """Return a channel over a new NCCL communicator, and register an exit handler that aborts it.

    `rank` is an index into `ranks`.
    """
    # The backend of PyTorch 2.16 is bound to one GPU, which it would otherwise guess from the rank.
    device_argument = (
        {"device_id": device} if issubclass(dist.ProcessGroupNCCL, getattr(dist, "ProcessGroupNCCL2", ())) else {}
    )
    channel = CollectiveChannel(
        dist.ProcessGroupNCCL(store, rank, len(ranks), nccl_options(timeout), **device_argument), device, ranks
    )
    AtExit(partial(_abort_at_exit, channel))
    return channel


def _abort_at_exit(channel: CollectiveChannel, failed: bool) -> None:
    """Abort an NCCL channel as the process exits, after waiting for its pending sums unless the script `failed`.

    NCCL's orderly shutdown is a collective, and an exit by `sys.exit(1)` looks like any other here, so the channel is
    always aborted. The other ranks may still need this rank's last sums, so its stream gets `_EXIT_SECONDS` to finish
    them.
    """
    if channel.backend is not None and not failed:
        # Poll an event instead of synchronizing, so that the wait can time out.
        done = torch.cuda.current_stream(channel.device).record_event()
        deadline = time.monotonic() + _EXIT_SECONDS
        while not done.query() and time.monotonic() < deadline:
            time.sleep(0.01)
    channel.close()
