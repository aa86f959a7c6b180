"""The hook's coder for devices, and its streams, in one process. tests/cuda/test_hook.py has whole jobs."""

from unittest import mock

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch.ddp.buckets import ParameterNames  # noqa: E402
from kvstore.bindings.torch.ddp.reduce import reducer  # noqa: E402
from kvstore.bindings.torch.ddp.reduce.all_reduce import Received, by_owner  # noqa: E402
from kvstore.bindings.torch.ddp.reduce.channel import CollectiveChannel  # noqa: E402
from kvstore.bindings.torch.ddp.reduce.device import BatchCache, DeviceCoder, least_segment  # noqa: E402
from kvstore.bindings.torch.ddp.reduce.host import HostCoder  # noqa: E402
from kvstore.bindings.torch.ddp.reduce.plan import EVERY_RANK, PiecePlan, segments  # noqa: E402
from kvstore.bindings.torch.ddp.reduce.state import PieceMemory  # noqa: E402
from kvstore.compression.batched import batch  # noqa: E402
from tests.cuda.machines import need_gpus  # noqa: E402

pytestmark = pytest.mark.slow

AUTO = {"type": "auto"}


def device_coder(flat, machine, machines):
    return DeviceCoder(flat, PieceMemory(), BatchCache(), machine, machines)


def host_coder(flat, machine, machines):
    return HostCoder(flat, PieceMemory(), reducer.parse_policy(AUTO).watch, machine, machines)


def exchanged(make_coder, shapes, machines, rails, device="cpu", setting=AUTO):
    """Return a tensor of NaN, and a function that decodes the messages of all rails into it."""
    gradients = [ParameterNames().gradient(str(place), shape, torch.ones(1)) for place, shape in enumerate(shapes)]
    pieces = PiecePlan(reducer.parse_policy(setting).default, machines, rails=rails).next_round(gradients)
    sums = torch.randn(machines, sum(piece.n for piece in pieces), generator=torch.Generator().manual_seed(0))
    sums[0, : shapes[0][1]] = 0  # so the machines' messages differ in size
    coders = [make_coder(flat.to(device), machine, machines) for machine, flat in enumerate(sums)]
    has_owners, received = pieces[0].owner != EVERY_RANK, []
    for rail in range(rails):
        share = [piece for piece in pieces if piece.rail == rail]
        groups = by_owner(share, machines) if has_owners else [share]
        sent = [coder.encode(groups) for coder in coders]
        if has_owners:
            messages = [
                coders[owner].encode_mean(groups[owner], row) for owner, row in enumerate(zip(*sent, strict=True))
            ]
        else:
            messages = [message for (message,) in sent]
        received.append(Received(share, messages))
    flat = torch.full_like(sums[0], torch.nan, device=device)
    coder = make_coder(flat, 0, machines)
    return flat, lambda: coder.write(received) if has_owners else coder.write_mean(received)


@pytest.mark.parametrize("slab", [2**23, 20_000, 5000])
@pytest.mark.parametrize(("codec", "machines"), [("auto", 2), ("auto", 3), ("eden", 3), ("2bit", 2), ("2bit", 5)])
def test_rails_that_are_decoded_together_give_the_hosts_bits(codec, machines, slab, monkeypatch):
    """One rail has only a small vector, which is not compressed. The smaller slabs hold two rails, or less than one."""
    monkeypatch.setattr(batch, "SLAB", slab)
    shapes, results = [(96, 100), (64, 128), (70, 130), (9,)], []
    for make_coder in (device_coder, host_coder):
        flat, decode = exchanged(make_coder, shapes, machines, rails=4, setting={"type": codec})
        decode()
        results.append(flat)
    assert torch.equal(*results)


@pytest.mark.gpu
def test_the_scratch_memory_of_decoding_does_not_grow_with_the_rails(monkeypatch):
    need_gpus(1)
    monkeypatch.setattr(batch, "SLAB", 2**16)

    def peak(rails):
        _, decode = exchanged(device_coder, [(256, 256)] * rails, 2, rails, "cuda")
        torch.cuda.reset_peak_memory_stats()
        decode()
        return torch.cuda.max_memory_allocated() - torch.cuda.memory_allocated()

    assert peak(4) < 1.25 * peak(1) < 50 * batch.SLAB


@pytest.mark.parametrize("shape", [(4080, 1020), (4096, 11008)])
def test_the_segments_of_a_large_bucket_fit_one_slab_each(shape):
    gradients = [ParameterNames().gradient(str(place), shape, torch.ones(1)) for place in range(5)]
    pieces = PiecePlan(reducer.parse_policy(AUTO).default, 2).next_round(gradients)
    first, *_ = segments(pieces, 2, least_segment(pieces))
    planned = BatchCache().get(first, torch.device("cpu"))
    assert len(planned._slabs) == 1
    assert planned.n > 0.75 * batch.SLAB


def test_looking_up_batches_is_linear_in_the_model(monkeypatch):
    monkeypatch.setattr("kvstore.bindings.torch.ddp.reduce.device.Batch", mock.Mock())
    hashed = []

    class Name(str):
        __slots__ = ()

        def __hash__(self):
            hashed.append(self)
            return super().__hash__()

    def hashes_in_a_step(buckets):
        plan, batches = PiecePlan(reducer.parse_policy(AUTO).default, 2), BatchCache()
        gradients = [ParameterNames().gradient(Name(number), (64, 64), torch.ones(1)) for number in range(buckets)]
        batches.get(plan.next_round(gradients), "cpu")
        for _ in range(3):
            hashed.clear()
            for gradient in gradients:
                batches.get(plan.next_round([gradient]), "cpu")
        assert len(batches._batches) == buckets, "the layout of the first step is dropped"
        return len(hashed)

    assert hashes_in_a_step(40) <= 4.4 * hashes_in_a_step(10)


def test_the_thread_waits_for_backward_and_the_caller_for_the_thread(monkeypatch):
    """The calls that order CUDA streams, seen by a stand-in for `torch.cuda`."""
    cuda = mock.MagicMock()
    monkeypatch.setattr(reducer, "_stream_module", lambda _: cuda)
    own, flat = reducer.Reducer(reducer.parse_policy(AUTO), 0, 1), torch.arange(5.0)
    own.connect_by(lambda: CollectiveChannel(mock.Mock(rank=lambda: 0, size=lambda: 1)))
    own.submit(flat, [ParameterNames().gradient("w", (5,), flat)]).result()
    assert cuda.Stream.call_count == 1
    cuda.reset_mock()
    monkeypatch.setattr(reducer, "all_reduce", lambda *_: cuda.all_reduce() and ())
    own.submit(flat, [ParameterNames().gradient("w", (5,), flat)]).result()
    assert [name for name, _, _ in cuda.mock_calls if "bool" not in name] == [
        "current_stream", "current_stream().record_event", "set_device", "Stream().wait_event",
        "stream", "stream().__enter__", "all_reduce", "Stream().synchronize", "stream().__exit__",
    ]  # fmt: skip
    cuda.Stream().wait_event.assert_called_once_with(cuda.current_stream().record_event())
