# gradkv launch -n 2 -- python train.py
import numpy as np
import kvstore

kv = kvstore.create("dist_sync")
truth = np.linspace(-1, 1, 16)
a = np.random.default_rng(kv.rank).standard_normal((200, 16))
a /= np.linalg.norm(a, axis=1, keepdims=True)  # each sample's loss is now L-smooth with L = 1
b = a @ truth


def full_grad(values):  # the mean over this worker's samples
    return {"w": a.T @ (a @ values["w"] - b) / len(b)}


def sample_grad(x, y, j):  # sample j's gradient at the iterate x and at the snapshot y
    return {"w": a[j] * (a[j] @ x["w"] - b[j])}, {"w": a[j] * (a[j] @ y["w"] - b[j])}


run = kvstore.QSVRG(kv, {"w": np.zeros(16)}, full_grad, sample_grad, samples=len(b), lr=0.1, epoch_len=200)
for epoch in run.epochs(8):
    print(f"epoch {epoch.p}: error {np.linalg.norm(run.y['w'] - truth):.4f}, {epoch.bits_sent} bits sent")
