"""Sends tensors to other ranks, for all of the APIs.

| file | job |
|---|---|
| `store` | gives each binding its keys and its compression in a store |
| `staging` | host buffers for tensors on a device |
| `differing_tensors` | broadcasts only the tensors whose checksums differ |
| `horovod_api` | `broadcast_parameters` and `broadcast_optimizer_state` |
| `launched` | whether `gradkv launch` has started this process |
| `muon` | warns of compression that is too coarse for Muon |
"""
