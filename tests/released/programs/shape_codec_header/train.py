# gradkv launch -n 2 --import counting -- python train.py
"""A server in another process decodes a header that does not fit into one byte."""

import counting
import kvstore
import numpy as np

kv = kvstore.create("dist_sync")
kv.set_gradient_compression({"type": "counting"})
kv.init("w", np.zeros(1000, np.float32))
print(int(kv.pushpull("w", np.float32(np.arange(1000) < 700)).sum()))
