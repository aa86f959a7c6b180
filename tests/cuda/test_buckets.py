"""Tensors that move in buckets keep their values, and need a wait for each bucket."""

import pytest

torch = pytest.importorskip("torch")

from kvstore.bindings.torch.checkpoint.serialize import serialize  # noqa: E402
from kvstore.values import buckets  # noqa: E402
from scripts.tools.fake_cuda import counters  # noqa: E402
from tests.cuda.machines import need_counters  # noqa: E402

pytestmark = pytest.mark.gpu


@pytest.fixture(autouse=True)
def small_buckets(monkeypatch):
    monkeypatch.setattr(buckets, "BUCKET_BYTES", 1024)


def assorted(device):
    dtypes = torch.float32, torch.bfloat16, torch.int64, torch.uint16, torch.bool, torch.complex64, torch.float8_e5m2
    tensors = []
    for dtype in dtypes:
        table = torch.arange(600).view(20, 30).to(dtype).to(device)
        tensors += [table, table[:3].T, table[:, 1], table[2, 3], table[:0], table[4].expand(2, 30)]
    return tensors


def test_state_on_a_device_has_the_bytes_of_state_on_the_host():
    expected = serialize(assorted("cpu") * 2).tobytes()
    state = assorted("cuda") * 2
    with torch.device("cuda"), torch.autocast("cuda"):
        assert serialize(state).tobytes() == expected


def test_uploads_keep_the_values():
    sources = assorted("cpu")
    targets = [torch.empty_like(source, device="cuda") for source in sources]
    buckets.copy_all(zip(targets, sources, strict=True))
    assert [target.tolist() for target in targets] == [source.tolist() for source in sources]


def test_each_bucket_takes_one_wait_and_a_shared_tensor_is_read_once():
    need_counters()
    shared, *own = (torch.ones(64, device="cuda") for _ in range(12))
    before = counters.read()
    serialize([[tensor, shared] for tensor in own])
    counts = counters.read().since(before)
    assert (counts.waits, counts.bytes_to_host, counts.pageable_bytes) == (3, 3 * 1024, 0)


def test_tensors_are_requested_as_their_buckets_fill():
    labels = iter(range(100))
    next(buckets.on_host((label, torch.ones(64, device="cuda")) for label in labels))
    assert next(labels) == 5
