"""QSVRG: variance-reduced SGD with quantized gradients, which converges linearly on smooth, strongly convex sums.

From Alistarh, Grubic, Li, Tomioka and Vojnovic, "QSGD", NIPS 2017, section 3.3 and the appendix on QSVRG. SVRG is from
Johnson and Zhang 2013.

Worker i holds m_i of the m samples. f is the mean of the per-sample losses f_j, h_i is worker i's part of it, Q is the
quantizer, and w_i = workers * m_i / m. An epoch starts from the snapshot y (SVRG's reference point, not a checkpoint),
with x = y and H = the gradient of f at y. For t = 1 .. T, each worker draws a sample j and sends Q(w_i (grad f_j(x) -
grad f_j(y)) + H), and lr times the mean is subtracted from x. The next snapshot is the mean of x_1 .. x_T.

`snapshot` selects how H is sent:

- exact: uncompressed, in one message per epoch.
- diff: d_i = Q(grad h_i(y) - a_i), where a_i is worker i's memory; H = sum of a_i + d_i, then a_i += alpha d_i. The
  noise vanishes over time (Mishchenko et al. 2019, DIANA), so the run converges to the optimum.
- paper: Q(grad h_i(y)), as in the paper. Individual workers' gradients do not vanish at the optimum, so neither does
  the noise of H. The run plateaus at a relative gap of 1e-4 to 6e-2, and a warning is issued.
"""

from __future__ import annotations

import glob
import math
import warnings
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Literal

import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from kvstore.compression.codec import CHUNK_ELEMENTS, chunk_length
from kvstore.compression.encoder import KeyEncoder
from kvstore.compression.registry import parse_params
from kvstore.store import KVStore
from kvstore.validation import convert_value, wrong_parameter

type Values = dict[str, NDArray[Any]]
"""One array per parameter, float32 or float64."""

type FullGradient = Callable[[Values], Mapping[str, NDArray[Any]]]
type SampleGradient = Callable[[Values, Values, int], tuple[Mapping[str, NDArray[Any]], Mapping[str, NDArray[Any]]]]

_SCALARS = "qsvrg"
"""The key through which the workers sum single numbers, uncompressed."""


@dataclass(frozen=True, slots=True)
class Epoch:
    """The result of an epoch.

    Attributes:
        p: the number of the epoch, from 1.
        objective: the objective at its start, or None if `objective` was not given.
        bits_sent: the bits that this worker sent during it.
    """

    p: int
    objective: float | None
    bits_sent: int


class QSVRG:
    """Quantized SVRG (Alistarh et al. 2017), for smooth, strongly convex finite sums. Experimental.

    Create it on every rank with the same settings. Optimization starts from rank 0's values, and the attribute `y`
    holds the result of the latest epoch.

    Args:
        kv: A dedicated store that has no optimizer. Its compression is set here.
        keys: A mapping from parameter names to initial values, as float32 or float64 NumPy arrays.
        full_grad: A function that takes the values by name, and returns the mean gradient over this worker's samples by
            name.
        sample_grad: A function (x, y, j) that returns the gradients of sample j at the values x and at the values y.
        samples: The number of samples on this worker.
        lr: The learning rate. 0.1 / L is safe if each sample's loss is L-smooth.
        epoch_len: The number of inner steps per epoch. 20 L / l gives the paper's rate if the mean loss is l-strongly
            convex. Default: 100.
        levels: The number of quantization levels (l2 norm), or 'sqrt' for the square root of a bucket's size. Each
            chunk is one bucket, and by default a parameter of fewer than 98,304 elements is one chunk. Default: 'sqrt'.
        snapshot: How each epoch's full gradient is sent. 'exact' sends it uncompressed, and 'diff' quantizes its
            difference from a running memory. 'paper' quantizes the gradient itself, which does not converge to the
            optimum and gives a warning. Default: 'diff'.
        sampling: With 'local', j indexes this worker's samples. With 'global', it indexes the samples of all workers,
            which every worker must be able to read. Default: 'local'.
        average: An epoch's result is the mean of 'all' its iterates, as in the paper, or the 'last' iterate. Default:
            'all'.
        objective: A function that returns the mean loss over this worker's samples at given values. Default: None.
        seed: The random seed for sampling and quantization. Default: 0.

    Raises:
        ParameterError: A setting is invalid, or the store has an optimizer.
        MismatchError: The workers' settings differ.

    Example:
        import numpy as np
        import kvstore

        # Minimize the mean of |w - point|^2 / 2.
        points = np.random.default_rng(0).normal(size=(50, 4))
        solver = kvstore.QSVRG(
            kvstore.create("device"),
            {"w": np.ones(4)},
            full_grad=lambda x: {"w": x["w"] - points.mean(0)},
            sample_grad=lambda x, y, j: ({"w": x["w"] - points[j]}, {"w": y["w"] - points[j]}),
            samples=len(points),
            lr=0.1,
            epoch_len=20,
        )
        for epoch in solver.epochs(5):
            print(epoch.p, np.linalg.norm(solver.y["w"] - points.mean(0)))
    """

    def __init__(
        self,
        kv: KVStore,
        keys: Mapping[str, NDArray[Any]],
        full_grad: FullGradient,
        sample_grad: SampleGradient,
        *,
        samples: int,
        lr: float,
        epoch_len: int = 100,
        levels: int | str = "sqrt",
        snapshot: str = "diff",
        sampling: str = "local",
        average: str = "all",
        objective: Callable[[Values], float] | None = None,
        seed: int = 0,
    ) -> None:
        """Validate the settings, compare them between ranks, set the store's compression, and create its keys.

        All ranks must call it. Afterwards `y` holds rank 0's initial values. No epoch is run.
        """
        self.snapshot: str = convert_value(snapshot, Literal["exact", "diff", "paper"], "snapshot", "QSVRG")
        self.sampling: str = convert_value(sampling, Literal["local", "global"], "sampling", "QSVRG")
        self.average: str = convert_value(average, Literal["all", "last"], "average", "QSVRG")
        samples = convert_value(samples, Annotated[int, Meta(ge=1)], "samples", "QSVRG")
        epoch_len = convert_value(epoch_len, Annotated[int, Meta(ge=1)], "epoch_len", "QSVRG")
        lr = convert_value(lr, Annotated[float, Meta(gt=0)], "lr", "QSVRG")
        if self.snapshot == "paper":
            text = "snapshot='paper' does not converge to the optimum: its noise plateaus; use 'diff' or 'exact'"
            warnings.warn(text, UserWarning, stacklevel=2)

        # These settings must be equal on all ranks.
        shared = {"lr": lr, "epoch_len": epoch_len, "snapshot": snapshot, "sampling": sampling, "average": average}
        shared |= {"levels": str(levels), "seed": str(seed), "has objective": objective is not None}
        kv.group.check_settings("QSVRG", shared)

        self.kv = kv
        self.lr = lr
        self.epoch_len = epoch_len
        self._full_grad = full_grad
        self._sample_grad = sample_grad
        self._objective = objective
        self._names = list(keys)
        self._random = np.random.default_rng([seed, kv.rank])
        self.y: Values = {name: np.array(value) for name, value in keys.items()}

        self._set_compression(levels, seed)
        self._start(samples)
        self._memory = {name: np.zeros_like(value) for name, value in self.y.items()}  # a_i
        self._memories = {name: np.zeros_like(value) for name, value in self.y.items()}  # the sum of all a_i
        self._round = 0

    def epochs(self, count: int) -> Iterator[Epoch]:
        """Run epochs one by one as the result is iterated. Every rank must run the same number.

        Args:
            count: The number of epochs.

        Yields:
            After each epoch, an `Epoch` with its number `p` from 1, the `objective` at its start (or None), and this
            worker's `bits_sent`. The attribute `y` is then the epoch's result.
        """
        for p in range(1, count + 1):
            bits_before = self._bits()
            objective = None if self._objective is None else self._sum(self._share * self._objective(self.y))
            self._epoch()
            yield Epoch(p, objective, self._bits() - bits_before)

    def _epoch(self) -> None:
        """Run `epoch_len` variance-reduced steps from the snapshot `y`, and replace `y` by the next snapshot."""
        h = self._full_gradient()
        x = {name: value.copy() for name, value in self.y.items()}
        iterate_sum = {name: np.zeros_like(value) for name, value in x.items()}

        # Each inner step sends the change in one sample's gradient since the snapshot, plus the full gradient `h`.
        for _ in range(self.epoch_len):
            for name, value in x.items():
                iterate_sum[name] += value
            at_x, at_y = self._sample_grad(x, self.y, int(self._random.integers(self._drawn)))
            sums = self._reduce("inner", {name: self._weight * (at_x[name] - at_y[name]) + h[name] for name in x})
            x = {name: value - self.lr / self.kv.num_slots * sums[name] for name, value in x.items()}

        keeps_last = self.average == "last"
        self.y = x if keeps_last else {name: value / self.epoch_len for name, value in iterate_sum.items()}

    def _full_gradient(self) -> Values:
        """Return H, the gradient at `y` over all workers' samples, exchanged as the setting `snapshot` says.

        With 'diff', this also updates the workers' memories.
        """
        gradient = self._full_grad(self.y)
        own_part = {name: self._share * np.asarray(gradient[name]) for name in self._names}
        if self.snapshot != "diff":
            return self._reduce("snapshot", own_part)

        # Send only the difference from this worker's memory.
        change = {name: self._fit(name, value - self._memory[name]) for name, value in own_part.items()}
        self._round += 1
        sent = {name: self._sent(name, value) for name, value in change.items()}
        total = self._reduce("snapshot", change)
        h = {name: self._memories[name] + total[name] for name in self._names}

        # Move the memories by the quantized difference, so that `_memories` remains the sum of all workers' memories.
        for name, alpha in self._alpha.items():
            self._memory[name] = self._memory[name] + alpha * sent[name]
            self._memories[name] = self._memories[name] + alpha * total[name]
        return h

    def _sent(self, name: str, change: NDArray[Any]) -> NDArray[Any]:
        """Return `change` as the other workers receive it, by quantizing and decoding it locally.

        The result equals the push, because encoding is a pure function of seed, rank, key and round.
        """
        encoder = self._mirrors[name]
        out = np.zeros(change.size)
        for chunk in encoder.encode(encoder.prepare(change, self._quantiser[name], self._round)):
            chunk.add_to(out, encoder)
        return out.reshape(change.shape).astype(change.dtype)

    def _reduce(self, kind: str, values: Mapping[str, NDArray[Any]]) -> Values:
        """Push and pull `values` under the keys `kind/NAME`, and return their sums over all workers by name.

        The call blocks, and the store compresses by its rules for those keys. If the store averages, the results are
        scaled back to sums.
        """
        keys = [f"{kind}/{name}" for name in self._names]
        arrays = [self._fit(name, values[name]) for name in self._names]
        outs = [np.empty_like(array) for array in arrays]
        self.kv.pushpull(keys, arrays, out=outs)
        return {name: out * self._scale for name, out in zip(self._names, outs, strict=True)}

    def _fit(self, name: str, value: NDArray[Any]) -> NDArray[Any]:
        """Return `value` as a contiguous array with the shape and dtype of the parameter `name`."""
        like = self.y[name]
        return np.ascontiguousarray(value, like.dtype).reshape(like.shape)

    def _sum(self, value: float) -> float:
        """Return the sum of a number over all workers, by a blocking, uncompressed `pushpull` on every rank."""
        out = np.zeros(1)
        self.kv.pushpull(_SCALARS, np.array([value]), out=out)
        return float(out[0]) * self._scale

    def _set_compression(self, levels: int | str, seed: int) -> None:
        """Set the store's compression to QSGD with the l2 norm and one bucket per chunk.

        Scalars and 'exact' snapshots stay uncompressed. This also prepares the local encoders of `_sent`, and each
        parameter's step size for the memories.
        """
        chunk = int(getattr(self.kv, "chunk_elements", CHUNK_ELEMENTS))
        self._mirrors = {}
        self._alpha = {}
        self._quantiser = {}
        rules = {_SCALARS: {"type": "none"}}

        for name, value in self.y.items():
            # As in the paper, `d` is the size of a bucket, and `s` the number of levels: with "sqrt", ceil(sqrt(d)).
            d = max(min(value.size, chunk_length(value.size, chunk)), 1)
            s = math.isqrt(d - 1) + 1 if levels == "sqrt" else int(levels)
            rule = {"type": "qsgd", "levels": str(s), "bucket_size": str(d), "norm": "l2", "seed": str(seed)}
            self._quantiser[name] = parse_params(rule)
            self._alpha[name] = 1 / (1 + min(d / s**2, math.sqrt(d) / s))  # 1 / (1 + QSGD's variance bound)

            key = f"snapshot/{name}"
            rules[glob.escape(key)] = {"type": "none"} if self.snapshot == "exact" else rule
            rules[glob.escape(f"inner/{name}")] = rule
            self._mirrors[name] = KeyEncoder(key, value.size, value.dtype, rank=self.kv.rank, chunk_elements=chunk)

        self.kv.set_gradient_compression({"type": "qsgd", "norm": "l2", "seed": str(seed)}, rules)

    def _start(self, samples: int) -> None:
        """Create the keys, broadcast rank 0's values into `y`, and compute this worker's share of all samples.

        `samples` is this worker's count. Raises ParameterError if the store has an optimizer.
        """
        kv = self.kv
        workers = self.kv.num_slots

        kv.init(_SCALARS, np.zeros(1))
        for name, value in self.y.items():
            kv.broadcast(f"inner/{name}", value, out=value)
            kv.init(f"snapshot/{name}", np.zeros_like(value))

        # Summing ones gives 1 if the store averages, and `workers` if it sums. Any other result comes from an
        # optimizer.
        self._scale = 1.0
        ones = self._sum(1.0)
        if ones not in (1.0, float(workers)):
            raise wrong_parameter("QSVRG", "kv", kv, "a store that has no optimizer and is not used for anything else")
        self._scale = workers / ones  # This factor turns a pulled value into a sum.

        # With local sampling, a worker draws from its own samples, and its gradients are weighted by w_i.
        total_samples = round(self._sum(float(samples)))
        self._share = samples / total_samples
        is_local = self.sampling == "local"
        self._drawn, self._weight = (samples, workers * self._share) if is_local else (total_samples, 1.0)

    def _bits(self) -> int:
        """Return the bits that this worker has sent since its store was created, from the store's `stats`."""
        return 8 * int(self.kv.stats()["total"]["sent_bytes"])
