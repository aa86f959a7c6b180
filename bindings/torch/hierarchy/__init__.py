"""The sum within a machine (`kvstore/distributed/hierarchy/`) for tensors, which may be on devices.

| file | job |
|---|---|
| `reductions` | the steps of an exchange: through host memory, or with NCCL between the GPUs |
| `gpus` | decides whether a machine's workers can use NCCL, and sums and broadcasts tensors with it |
"""
