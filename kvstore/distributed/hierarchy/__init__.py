"""The hierarchical all-reduce through servers: a machine's workers sum among themselves, and cross the slow link once.

| file | job |
|---|---|
| `sum_within_machine` | gives each key an owner on the machine, which sums, pushes, pulls and passes the result on |
| `peers` | connects to the other workers of the machine, and carries arrays between them |
| `meetings` | agrees on the order of NCCL's calls, where the sums are made on the GPUs (`bindings/torch/hierarchy/`) |
"""
