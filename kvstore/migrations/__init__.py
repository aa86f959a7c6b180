"""Readers of stored data in formats that gradkv no longer writes.

| file | reads |
|---|---|
| `final_weights` | version 1 of the final model, for `gradkv export` |
| `journal` | the two gossip journals without a version number |
| `optimizer_state` | the first format of a torch optimizer's state |
| `torch_files` | checkpoint files that were written with `torch.save` |
"""
