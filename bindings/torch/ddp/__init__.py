"""Compressed gradients in PyTorch's own data-parallel training: hooks for DDP and FSDP2.

| file | job |
|---|---|
| `hook`, `fsdp`, `servers` | `codec_hook`, `average_shards` and `comm_hook` |
| `wrapping` | `wrap_in_ddp`: creates DDP without its broadcast of the whole model |
| `buckets` | names parameters, and finds their gradients in a flat tensor |
| `connect` | finds the machines of a process group, and opens the channels within and between them |
| `reduce/` | the compressed all-reduce |
| `streams/` | carries its exchanges between distant ranks |
| `job/` | the hook under `gradkv launch`, where each machine has a process group of its own |
"""

from kvstore.bindings.torch.ddp.buckets import Hook
from kvstore.bindings.torch.ddp.fsdp import average_shards
from kvstore.bindings.torch.ddp.hook import CodecHook, codec_hook
from kvstore.bindings.torch.ddp.job.job import rank_in_job
from kvstore.bindings.torch.ddp.servers import comm_hook

__all__ = ["CodecHook", "Hook", "average_shards", "codec_hook", "comm_hook", "rank_in_job"]
