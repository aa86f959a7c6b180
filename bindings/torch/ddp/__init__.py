"""Compressed gradients in PyTorch's own data-parallel training: hooks for DDP and FSDP2.

| file | job |
|---|---|
| `hook`, `fsdp`, `servers` | `codec_hook`, `average_shards` and `comm_hook` |
| `wrapping` | `wrap_in_ddp`: creates DDP without its broadcast of the whole model |
| `buckets` | names parameters, and finds their gradients in a flat tensor |
| `reducer` | runs the all-reduce of flat tensors in a background thread |
| `connect`, `layout` | find the machines of a process group, and open the channels within and between them |
| `checks` | compares the ranks' settings and first gradients |
| `plan` | cuts gradients into pieces, and assigns each piece to the ranks that encode and sum it |
| `machine` | the reduce-scatter and the all-gather within a machine |
| `all_reduce` | the order of encoding, exchanges and decoding |
| `host`, `device` | encode and decode pieces in host memory, or on the gradients' device |
| `channel` | the interface of exchanges, and the collectives that carry them between near ranks |
| `streams/` | carries them between distant ranks |
| `job` | recognizes a process group that is one worker of `gradkv launch`, and numbers all processes: `rank_in_job` |
| `job_average`, `store_channel` | average over such a job after backward; carry its exchanges through the store |
| `state` | the format of `state_dict` |
"""

from kvstore.bindings.torch.ddp.buckets import Hook
from kvstore.bindings.torch.ddp.fsdp import average_shards
from kvstore.bindings.torch.ddp.hook import CodecHook, codec_hook
from kvstore.bindings.torch.ddp.job import rank_in_job
from kvstore.bindings.torch.ddp.servers import comm_hook

__all__ = ["CodecHook", "Hook", "average_shards", "codec_hook", "comm_hook", "rank_in_job"]
