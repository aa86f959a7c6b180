"""torchft's DiLoCo, as a system of the fine-tuning benchmark. Needs `pip install torchft 'opentelemetry-sdk<1.40'`."""

from __future__ import annotations

from datetime import timedelta

import torch
from torch.distributed import TCPStore
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

from scripts.bench.network import FIRST, Network

LIGHTHOUSE_PORT = 29510
TIMEOUT = timedelta(hours=1)
"""An uncompressed round takes minutes on a long link."""


class TorchftDiloco:
    """Hooks the inner optimizer, whose every `sync_every`th step then runs a round. Keep a reference to it."""

    def __init__(
        self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, rank: int, workers: int, sync_every: int
    ) -> None:
        address = Network("", workers).address(rank)
        if rank == 0:
            self._lighthouse = LighthouseServer(f"{FIRST}:{LIGHTHOUSE_PORT}", min_replicas=workers)
        self._store = TCPStore(address, 0, is_master=True, wait_for_workers=False)
        manager = Manager(
            pg=ProcessGroupGloo(TIMEOUT),
            load_state_dict=model.load_state_dict,
            state_dict=model.state_dict,
            min_replica_size=workers,
            use_async_quorum=False,
            timeout=TIMEOUT,
            quorum_timeout=TIMEOUT,
            rank=0,
            world_size=1,
            store_addr=address,
            store_port=self._store.port,
            lighthouse_addr=f"http://{FIRST}:{LIGHTHOUSE_PORT}",
            replica_id=f"worker{rank}",
            hostname=address,
            init_sync=False,  # all workers have loaded the same weights
        )
        # Outer momentum raises the loss in a run of few rounds.
        outer = torch.optim.SGD(model.parameters(), lr=1.0)
        self._diloco = DiLoCo(manager, [model], optimizer, outer, sync_every, use_bucketization=True)
        self._diloco.__enter__()
