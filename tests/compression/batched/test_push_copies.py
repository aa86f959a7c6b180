"""Trains through servers with one worker on a GPU and one on the CPU, and counts the former's copies."""

import contextlib
import tempfile
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")

import kvstore  # noqa: E402
from kvstore.bindings.torch import DistributedOptimizer  # noqa: E402
from scripts.tools.fake_cuda import counters  # noqa: E402
from tests.cuda.machines import need_counters  # noqa: E402
from tests.cuda.operators import Operators  # noqa: E402
from tests.kvstore.conftest import Job  # noqa: E402

pytestmark = pytest.mark.gpu

SHAPES = {"w": (300, 400), "b": (400,), "v": (400, 100), "c": (100,)}
ELEMENTS = 160_500


def gradients(kv, device, round):
    generator = torch.Generator().manual_seed(10 * round + kv.rank)
    found = [torch.randn(shape[::-1], generator=generator).t() for shape in SHAPES.values()]  # not contiguous
    if round == 5:  # against the first assumption of `auto`
        found[0][::3] = 0
    return [gradient.to(device if kv.rank else "cpu") for gradient in found]


def exchange(job, device, round):
    """Return rank 1's sums, and the operators of its call."""

    def pushpull(kv):
        values = gradients(kv, device, round)
        with Operators() if kv.rank else contextlib.nullcontext() as operators:
            sums = kv.pushpull(list(SHAPES), values)
        return torch.cat([part.reshape(-1).cpu() for part in sums]), operators

    return job.parallel(pushpull)[1]


def train(kv, device):
    layer = torch.nn.Linear(300, 400)
    torch.nn.init.constant_(layer.weight, 0.01), torch.nn.init.zeros_(layer.bias)
    layer.to(device if kv.rank else "cpu")
    inner = torch.optim.SGD(layer.parameters(), 0.01, foreach=False)
    optimizer = DistributedOptimizer(inner, layer.named_parameters(), kv, compression_params={"type": "auto"})
    before = counters.read()
    for round in range(2):
        optimizer.zero_grad()
        output = layer(gradients(kv, device, round)[0].t())
        (output * output).mean().backward()
        optimizer.step()
    bytes_to_host = counters.read().since(before).bytes_to_host
    return layer.weight.detach().cpu(), bytes_to_host


def run(device, setting):
    """Return the sums of some rounds, with a checkpoint and a refused push between them, and one push's operators."""
    with contextlib.closing(Job()) as job, tempfile.TemporaryDirectory() as folder:
        job.start(2, 1, "dist_sync", {"timeout": 60.0, "transport": "tcp"}, False)
        job.parallel(lambda kv: kv.set_gradient_compression(setting))
        job.parallel(lambda kv: kv.init(list(SHAPES), [torch.zeros(shape) for shape in SHAPES.values()]))
        sums = [exchange(job, device, round)[0] for round in (1, 2)]
        job.parallel(lambda kv: kv.save(Path(folder) / "checkpoint"))
        third, operators = exchange(job, device, 3)
        job.parallel(lambda kv: kv.load(Path(folder) / "checkpoint"))
        sums += [third, exchange(job, device, 3)[0]]
        with pytest.raises(kvstore.NonFiniteError, match="key 'w'"):
            job.parallel(lambda kv: kv.pushpull(list(SHAPES), [x * torch.inf for x in gradients(kv, device, 4)]))
        sums.append(exchange(job, device, 5)[0])
    return torch.stack(sums), operators


@pytest.mark.parametrize("codec", ["auto", "2bit"])
def test_a_push_copies_only_encoded_bytes_and_equals_that_of_the_host(codec, monkeypatch):
    need_counters()
    monkeypatch.setenv("KVSTORE_KERNELS", "auto")
    sums, operators = run("cuda", {"type": codec})
    (nbytes,) = operators.nonzero("bytes_to_host")
    assert nbytes < 4 * ELEMENTS / 14
    assert torch.equal(sums, run("cpu", {"type": codec})[0])


def test_the_optimizer_trains_the_same_if_the_host_encodes(monkeypatch):
    need_counters()
    trained = []
    for kernels in ("auto", "numba"):
        monkeypatch.setenv("KVSTORE_KERNELS", kernels)
        with contextlib.closing(Job()) as job:
            job.start(2, 1, "dist_sync", {"timeout": 60.0, "transport": "tcp"}, False)
            trained.append(job.parallel(lambda kv: train(kv, "cuda"))[1])
    (weights, few), (weights_by_host, many) = trained
    assert torch.equal(weights, weights_by_host)
    assert few < many / 12
