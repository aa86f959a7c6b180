# gradkv launch -n 4 -s 2 -- python train.py
import numpy as np
import kvstore

kv = kvstore.create("dist_sync")
kv.set_gradient_compression({"type": "2bit", "threshold": "0.5"})  # or {"type": "qsgd", "pull": "auto"}
kv.set_optimizer("sgd", learning_rate=0.1, rescale_grad=1 / kv.num_workers)
w = np.zeros((1000, 100), np.float32)
kv.broadcast("w", w, out=w)  # all workers start from rank 0's value
for step in range(100):
    grad = np.random.randn(*w.shape).astype(np.float32) + w
    kv.pushpull("w", grad, out=w)  # push the gradient, pull the updated value
print(f"mean square {np.square(w).mean():.4f}")
