"""`DistributedOptimizer`: gradients are averaged through the servers."""

from kvstore.bindings.torch.optimizer.distributed import DistributedOptimizer

__all__ = ["DistributedOptimizer"]
