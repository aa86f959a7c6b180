# gradkv launch -n 2 -- python train.py
import numpy as np
import kvstore

kv = kvstore.create("dist_sync")
kv.set_gradient_compression({"type": "2bit", "threshold": 0.5})
kv.set_optimizer("sgd", learning_rate=0.1)
kv.init("w", np.ones(100, np.float32))
kv.push("w", np.full(100, 0.7, np.float32))  # sends 0.5, and keeps 0.2 as the residual
print(f"{kv.pull('w')[0]:.2f}")  # 0.90 = 1 - 0.1 * (0.5 + 0.5)
