# gradkv launch -n 2 -- python train.py
import numpy as np
import kvstore

kv = kvstore.create("dist_sync")
kv.set_gradient_compression({"type": "qsgd", "bits": 4})
gradient = np.linspace(0, 1, 100_000, dtype=np.float32)
kv.init("w", np.zeros_like(gradient))
kv.push("w", gradient)
print(f"{kv.pull('w').mean():.2f}")  # 1.00: the sum of two means of 0.5
