# gradkv launch -n 2 --import scale8 -- python train.py
import numpy as np
import kvstore
import scale8

kv = kvstore.create("dist_sync")
kv.set_gradient_compression({"type": "scale8", "levels": 10})
kv.init("w", np.zeros(4, np.float32))
print(kv.pushpull("w", [0.0, 1.2, -10.0, 0.4]))  # the sum: 0, 2, -20 and 0
