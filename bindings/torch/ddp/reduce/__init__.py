"""The compressed all-reduce of flat tensors, without servers.

| file | job |
|---|---|
| `reducer` | runs it in a background thread |
| `layout` | which ranks sum uncompressed, and which exchange the sums |
| `plan` | cuts gradients into pieces, and assigns each piece to the ranks that encode and sum it |
| `machine` | the reduce-scatter and the all-gather within a machine |
| `all_reduce` | the order of encoding, exchanges and decoding |
| `host`, `device` | encode and decode pieces in host memory, or on the gradients' device |
| `channel` | the interface of exchanges, and the collectives that carry them between near ranks |
| `pair` | the exchanges of exactly two near ranks, which use both directions of their link at once |
| `checks` | compares the ranks' settings and first gradients |
| `state` | the format of `state_dict` |
"""
