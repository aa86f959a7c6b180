"""Distributed PyTorch training with compressed communication: DDP hooks, `DistributedOptimizer` and `LocalSteps`.

    from kvstore.bindings.torch import DistributedOptimizer
    optimizer = DistributedOptimizer(torch.optim.SGD(net.parameters(), lr=0.1), net.named_parameters())

    gradkv launch -n 2 -s 2 -- python train.py

| API | for scripts based on | the optimizer runs |
|---|---|---|
| `codec_hook`, `comm_hook` | DistributedDataParallel | in torch.optim |
| `wrap_in_ddp` | DistributedDataParallel, whose initial broadcast it avoids | |
| `rank_in_job` | `DistributedSampler`, with `codec_hook` under `gradkv launch` | |
| `DistributedOptimizer`, `broadcast_parameters`, `broadcast_optimizer_state` | Horovod, BytePS | in torch.optim |
| `LocalSteps` | DiLoCo: one round per 100 steps | in torch.optim, and the outer optimizer in the store |
| `ElasticSampler` | `DistributedSampler`, with `LocalSteps` whose workers come and go | |
| `average_shards` | FSDP2, with one replica per machine | in torch.optim |
| `Trainer` | Gluon | in torch.optim, or in the store |
| `Module` | MXNet's Module | in torch.optim, or in the store |
| `ServerEmbedding`, `ServerEmbeddingBag` | recommenders, with tables larger than a worker | in the store |
"""

try:
    import torch as _torch  # noqa: F401
except ModuleNotFoundError as error:
    raise ImportError("kvstore.bindings.torch requires PyTorch: pip install torch", name="torch") from error

from kvstore.bindings.torch.communication.horovod_api import broadcast_optimizer_state, broadcast_parameters
from kvstore.bindings.torch.ddp import average_shards, codec_hook, comm_hook, rank_in_job
from kvstore.bindings.torch.ddp.wrapping import wrap_in_ddp
from kvstore.bindings.torch.local_steps import LocalSteps
from kvstore.bindings.torch.local_steps.data.sampler import ElasticSampler
from kvstore.bindings.torch.mxnet_style.module import Module
from kvstore.bindings.torch.mxnet_style.trainer import Trainer
from kvstore.bindings.torch.optimizer import DistributedOptimizer
from kvstore.bindings.torch.sparse.embedding import ServerEmbedding, ServerEmbeddingBag

__all__ = [
    "DistributedOptimizer",
    "ElasticSampler",
    "LocalSteps",
    "Module",
    "ServerEmbedding",
    "ServerEmbeddingBag",
    "Trainer",
    "average_shards",
    "broadcast_optimizer_state",
    "broadcast_parameters",
    "codec_hook",
    "comm_hook",
    "rank_in_job",
    "wrap_in_ddp",
]
