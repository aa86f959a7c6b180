# gradkv launch -n 2 -- python train.py
import numpy as np
import kvstore

kv = kvstore.create("dist_sync")
keys = list(range(1000))
weights = [np.zeros(1000, np.float32) for _ in keys]
gradients = [np.ones(1000, np.float32) for _ in keys]
kv.init(keys, weights)

kv.pushpull(keys, gradients, out=weights)  # one call
print(weights[-1][0])  # 2.0

# If the gradients become ready one by one, start each key at once, and wait at the end.
handles = [kv.pushpull_async(key, gradients[key], out=weights[key], priority=-key) for key in keys]
for handle in handles:
    handle.wait()
