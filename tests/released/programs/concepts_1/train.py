import numpy as np
import kvstore

kv = kvstore.create("device")
kv.set_gradient_compression({"type": "2bit", "threshold": 0.5})
kv.init("w", np.zeros(2, np.float32))
for push in range(4):
    print(kv.pushpull("w", [0.3, 0.3]))  # [0. 0.], [0.5 0.5], [0. 0.], [0.5 0.5]
