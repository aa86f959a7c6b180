"""Fits weights to a noisy target with CuPy.

Each worker sums the gradients of its GPUs, and compresses them there to two bits. To run it:

    kvstore-server launch -n 2 -s 2 -- python scripts/examples/cupy_store.py
"""

import cupy
import numpy as np

import kvstore

kv = kvstore.create("dist_sync")
kv.set_gradient_compression({"type": "2bit", "threshold": "0.5"})
kv.set_optimizer("sgd", learning_rate=0.02)

random = np.random.default_rng(kv.rank)
weights, targets = [], []
for device in range(min(cupy.cuda.runtime.getDeviceCount(), 2)):
    with cupy.cuda.Device(device):
        weights.append(cupy.zeros(10_000, cupy.float32))
        targets.append(cupy.arange(10_000, dtype=cupy.float32) / 16_384)
kv.init("w", weights[0])

for _ in range(100):
    gradients = []
    for weight, target in zip(weights, targets, strict=True):
        with weight.device:
            gradients.append(weight - target + cupy.asarray(random.normal(0, 0.05, weight.size), cupy.float32))
    kv.push("w", gradients)  # one array for each GPU
    kv.pull("w", out=weights)

total, error = kv.stats()["total"], abs(weights[0].get() - targets[0].get()).max()
print(f"rank {kv.rank}: largest error {error:.3f}, pushes {total['raw_bytes'] / total['sent_bytes']:.0f} times smaller")
kv.close()
