"""README's example on the shapes of ResNet-50 and of a LoRA adapter, with lists of keys and seeded gradients.

Each worker writes `digests.RANK.json` into the current folder, with a digest of all values that each call pulled.
"""

import hashlib
import json
import math
from pathlib import Path

import numpy as np

import kvstore
from kvstore.server.measure.codecs import resnet50_shapes

MODELS = {
    "resnet50": (list(resnet50_shapes()), 3),
    "lora": ([(8, 576), (576, 8)] * 210, 6),
}
"""Each model's shapes and its number of rounds."""

# The values lie in [-1, 1), so about half of them stay in the residual at first.
NOISE = np.frombuffer(hashlib.shake_128(b"gradkv").digest(2 * 4_000_000), "<i2").astype(np.float32) / np.float32(2**15)


def noise(shape, seed):
    """Return the window of `NOISE` that the text `seed` chooses."""
    size = math.prod(shape)
    start = int.from_bytes(hashlib.sha256(seed.encode()).digest(), "big") % (NOISE.size - size)
    return NOISE[start : start + size].reshape(shape)


def digest(arrays):
    hashed = hashlib.sha256()
    for array in arrays:
        hashed.update(array)
    return hashed.hexdigest()


def initial_weight(key, shape, rank):
    return noise(shape, f"{key} {rank}") / np.float32(8)


def gradient(key, weight, rank, step):
    return noise(weight.shape, f"{key} {rank} {step}") + weight


if __name__ == "__main__":
    kv = kvstore.create("dist_sync")
    kv.set_gradient_compression({"type": "2bit", "threshold": "0.5"})
    kv.set_optimizer("sgd", learning_rate=0.1, rescale_grad=1 / kv.num_workers)

    digests = {}
    for model, (shapes, rounds) in MODELS.items():
        keys = [f"{model}.{index}" for index in range(len(shapes))]
        weights = [initial_weight(key, shape, kv.rank) for key, shape in zip(keys, shapes, strict=True)]
        kv.broadcast(keys, weights, out=weights)
        digests[f"{model}, broadcast"] = digest(weights)

        for step in range(rounds):
            gradients = [gradient(key, weight, kv.rank, step) for key, weight in zip(keys, weights, strict=True)]
            kv.pushpull(keys, gradients, out=weights)
            digests[f"{model}, round {step}"] = digest(weights)
    Path(f"digests.{kv.rank}.json").write_text(json.dumps(digests))
