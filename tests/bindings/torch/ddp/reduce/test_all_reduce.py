"""The compressed all-reduce, with the ranks as threads that gloo connects."""

from __future__ import annotations

import io
import math
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from types import ModuleType
from unittest.mock import Mock

import numpy as np
import pytest

from kvstore.compression import registry
from kvstore.compression.codec import Payload
from kvstore.compression.codecs import natural
from kvstore.compression.registry import codec_class, known_names
from kvstore.errors import (
    CheckpointError,
    ConfigError,
    MismatchError,
    NonFiniteError,
    OperationTimeoutError,
    PayloadError,
    PeerLostError,
)
from tests.cases.garbage import flat_memory

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch.ddp.buckets import ParameterNames  # noqa: E402
from kvstore.bindings.torch.ddp.reduce.channel import CollectiveChannel, finish  # noqa: E402
from kvstore.bindings.torch.ddp.reduce.reducer import Reducer, parse_policy  # noqa: E402
from kvstore.bindings.torch.sparse.all_gather import mean_of_rows  # noqa: E402

pytestmark = pytest.mark.slow

AUTO = {"type": "auto"}
SHAPES = {"weight": (96, 200), "bias": (96,), "empty": (0, 3), "kernel": (24, 8, 3, 3), "number": ()}
STATE = Path(__file__).with_name("state_v1.pt")


class Counting:
    """A gloo backend that notes the bytes which each collective sends to other ranks."""

    def __init__(self, backend):
        self.backend, self.rank, self.size = backend, backend.rank, backend.size
        self.sent = []
        self.damage = lambda sent: None

    def alltoall_base(self, received, sent, receiving, sending, options):
        assert sending[self.rank()] == 0
        self.sent.append(sent.nbytes)
        self.damage(sent)
        return self.backend.alltoall_base(received, sent, receiving, sending, options)


class Ranks:
    """A reducer for each rank. `params` may be a list with each rank's own."""

    def __init__(self, count, params=AUTO):
        store, self.channels = torch.distributed.HashStore(), {}
        settings = params if isinstance(params, list) else [params] * count
        self.reducers = [Reducer(parse_policy(setting), rank, count) for rank, setting in enumerate(settings)]

        def connect(rank, channels=self.channels):
            backend = torch.distributed.ProcessGroupGloo(store, rank, count, timedelta(seconds=60))
            return channels.setdefault(rank, CollectiveChannel(Counting(backend)))

        for rank, reducer in enumerate(self.reducers):
            reducer.connect_by(lambda rank=rank: connect(rank))

    def submit(self, rank, tensors, exempt=()):
        flat = torch.cat([tensor.flatten() for tensor in tensors.values()])
        gradients = [ParameterNames().gradient(name, tensor.shape, flat) for name, tensor in tensors.items()]
        gradients = [gradient._replace(exempt=gradient.name in exempt) for gradient in gradients]
        return flat, self.reducers[rank].submit(flat, gradients)

    def submit_all(self, tensors, exempt=()):
        return [self.submit(rank, own, exempt) for rank, own in enumerate(tensors)]

    def mean(self, tensors, exempt=()):
        """Average one bucket, given each rank's tensors by name. All ranks must get the same bits."""
        submitted = self.submit_all(tensors, exempt)
        for flat, job in submitted:
            job.result()
            assert torch.equal(flat.view(torch.uint8), submitted[0][0].view(torch.uint8))
        parts = flat.split([tensor.numel() for tensor in tensors[0].values()])
        return {name: part.view(tensor.shape) for (name, tensor), part in zip(tensors[0].items(), parts, strict=True)}

    def errors(self, tensors):
        return [job.exception() for _, job in self.submit_all(tensors)]

    def sent(self):
        """Return what each rank has handed to each collective since the last call."""
        backends = [self.channels[rank].backend for rank in range(len(self.reducers))]
        sent = [backend.sent for backend in backends]
        for backend in backends:
            backend.sent = []
        return sent


def drawn(count, shapes=SHAPES, seed=0, dtype=torch.float32):
    generator = torch.Generator().manual_seed(seed)
    return [
        {name: torch.randn(shape, generator=generator).to(dtype) for name, shape in shapes.items()}
        for _ in range(count)
    ]


def error(mean, tensors, name):
    exact = torch.stack([own[name].double() for own in tensors]).mean(0)
    return float((mean[name] - exact).norm() / exact.norm())


def same(first, second):
    return all(torch.equal(first[name], second[name]) for name in first)


MODELS = {
    "one matrix": {"weight": (1000, 500)},
    "one vector": {"weight": (300_001,)},
    "equal layers": {f"layer {place}": (192, 192) for place in range(17)} | {"weight": (192, 192)},
    "mixed": {"weight": (2000, 192), "up": (768, 192), "up.bias": (768,), "down": (192, 768), "norm": (192,)}
    | {"kernel": (64, 64, 3, 3), "head": (10, 192)},
}


@pytest.mark.parametrize("count", [2, 3, 4, 8])
def test_bytes_do_not_grow_with_the_ranks(count):
    ranks = Ranks(count)
    for model, shapes in MODELS.items():
        tensors = drawn(1, {f"{model}.{name}": shape for name, shape in shapes.items()}) * count
        mean = ranks.mean(tensors)
        most = max(map(sum, ranks.sent()))
        assert 1 <= 8 * most / sum(map(math.prod, shapes.values())) / (2 * 2 * (count - 1) / count) <= 1.15, model
        # Each encoding adds 0.134 of the squared norm, and that of the first averages out over the ranks.
        expected = 0.134 / count if count == 2 else (1 + 0.134 / count) * 1.134 - 1
        assert error(mean, tensors, f"{model}.weight") ** 2 == pytest.approx(expected, rel=0.1), model


@pytest.mark.parametrize(("count", "stages"), [(2, 1), (3, 2)])
@pytest.mark.parametrize(("codec", "collectives"), [("eden", 1), ("2bit", 1), ("fp16", 1), ("auto", 2)])
def test_sizes_are_exchanged_only_if_they_vary(count, stages, codec, collectives):
    ranks = Ranks(count, {"type": codec})
    for _ in range(2):
        ranks.mean(drawn(count))
        sent = ranks.sent()
    assert [len(own) for own in sent] == [stages * collectives] * count


@pytest.fixture
def copied(monkeypatch):
    """The class in a copy of `natural.py`, registered as `copied`."""
    module = ModuleType("copied")
    monkeypatch.setitem(sys.modules, "copied", module)
    exec(Path(natural.__file__).read_text().replace('tag="natural"', 'tag="copied"'), vars(module))
    monkeypatch.setitem(registry._CODECS, "copied", module.Natural)
    module.Natural.decodes_on_workers = True
    yield module.Natural
    for cached in (registry.make_codec, registry.codec_named, registry.wire_name):
        cached.cache_clear()


def test_a_copy_of_natural_under_another_name_has_two_stages_too(copied):
    tensors = drawn(4, {"w": (400, 500)})
    original, copy = Ranks(4, {"type": "natural"}), Ranks(4, {"type": "copied"})
    for _ in range(2):
        means, sent = [original.mean(tensors), copy.mean(tensors)], [original.sent(), copy.sent()]
    # Each stage sends three quarters of the 9-bit elements, and no sizes. An all-gather would send them three times.
    assert np.mean(sent[1], axis=0).tolist() == pytest.approx([200_000 * 9 / 8 * 3 / 4] * 2, rel=0.01)
    assert sent[1] == sent[0]
    assert same(*means)


@pytest.mark.parametrize(("size", "meta", "meta_bytes"), [(10, {}, 16), (9, {"a": 22 * "x"}, 41)])
def test_a_codec_that_breaks_its_fixed_size_is_refused(copied, size, meta, meta_bytes):
    encode = copied.encode
    copied.encode = lambda *given: (Payload(encode(*given)[0].data, {"scale": 1.0, **meta}), None)
    copied.max_bytes = lambda self, n, dtype: n * size // 8
    expected = (
        f"the codec 'copied' made 9 bytes of data and {meta_bytes} of meta for 'w', expected exactly {size} and at "
        "most 40: set its fixed_payload_size to False"
    )
    errors = Ranks(2, {"type": "copied"}).errors(drawn(2, {"w": (8,)}))
    assert [(type(found), str(found)) for found in errors] == [(ConfigError, expected)] * 2


@pytest.mark.parametrize("count", [2, 4])
def test_zero_rows_stay_zero_and_cost_a_byte(count):
    tensors = drawn(count, {"table": (4000, 128)})
    for rank, own in enumerate(tensors):
        own["table"][torch.arange(4000) % 200 != rank] = 0
    ranks = Ranks(count)
    mean = ranks.mean(tensors)
    assert torch.equal(mean["table"].any(1), torch.arange(4000) % 200 < count)
    assert error(mean, tensors, "table") < 0.6
    assert max(map(sum, ranks.sent())) < 2 * (4000 + count * 20 * 128 / 4)


SETTINGS = {
    "sparseloco": {"decay": 1, "ratio": 0.2},
    "2bit": {"threshold": 3},
    "topk": {"ratio": 0.2},
    "randomk": {"ratio": 0.2},
}
UNFIT = ("none", "topsum", "dgc")  # not a codec, for one worker, with momentum
CODECS = [name for name in known_names() if name not in UNFIT and not codec_class(name).accumulates]


@pytest.mark.parametrize("name", CODECS)
def test_every_codec_gives_the_mean_in_the_long_run_and_passes_infinity_on(name):
    setting = {"type": name, **SETTINGS.get(name, {})}
    ranks, tensors = Ranks(3, setting), drawn(3, {"w": (24, 40)})
    poisoned = drawn(3, {"w": (24, 40)})
    poisoned[1]["w"][5, 5] = math.inf
    assert not ranks.mean(poisoned)["w"][5, 5].isfinite()
    total = sum(ranks.mean(tensors)["w"] for _ in range(60))
    assert error({"w": total / 60}, tensors, "w") < 0.2


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
@pytest.mark.parametrize("count", [1, 3])
def test_every_dtype_and_what_is_not_compressed(dtype, count):
    ranks, tensors = Ranks(count, {**AUTO, "warmup_rounds": 1}), drawn(count, dtype=dtype)
    rounding = 2 * torch.finfo(dtype).eps
    assert error(ranks.mean(tensors, exempt=["kernel"]), tensors, "weight") < rounding
    mean = ranks.mean(tensors, exempt=["kernel"])
    assert max(error(mean, tensors, name) for name in ("kernel", "bias", "number")) < rounding
    assert 0.3 < error(mean, tensors, "weight") < 0.6


def test_noise_does_not_overflow_float16():
    assert Ranks(3).mean([{"w": torch.full((64, 64), 60000.0).half()}] * 3)["w"].isfinite().all()


def test_momentum_is_applied_once():
    ranks = Ranks(3, {"type": "fp16", "momentum": 0.5})
    means = [ranks.mean([{"w": torch.ones(500), "v": torch.ones(9)}] * 3, exempt=["v"]) for _ in range(3)]
    for name in ("w", "v"):
        assert [mean[name].unique().item() for mean in means] == [1, 1.5, 1.75]


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("name", ["weight", "bias"])
def test_nan_is_refused_on_all_ranks(count, name):
    ranks, tensors = Ranks(count, {**AUTO, "on_nonfinite": "refuse"}), drawn(count)
    tensors[1][name][7] = math.nan
    assert [(type(found), found.rank) for found in ranks.errors(tensors)] == [(NonFiniteError, 1)] * count
    assert ranks.mean(drawn(count))[name].isfinite().all()


@pytest.mark.parametrize("setting", [AUTO, {"type": "2bit"}, {"type": "topk"}])
def test_high_latency_means_fewer_collectives_for_the_same_bits(setting, monkeypatch):
    tensors, found = drawn(3, {"a": (600, 900), "b": (50,), "c": (600, 900), "d": (90, 90)}), []
    for seconds in (0.0, 0.05):
        monkeypatch.setattr(CollectiveChannel, "round_trip", lambda _, seconds=seconds: seconds)
        ranks = Ranks(3, setting)
        found.append((ranks.mean(tensors, exempt=["b"]), len(ranks.sent()[0])))
    (near, many), (far, few) = found
    assert same(near, far)
    assert few < many


def test_submitting_does_not_wait_for_other_ranks():
    ranks, buckets = Ranks(3), [drawn(3, {name: (70, 900)}) for name in "ab"]
    submitted = []
    for rank in range(3):
        assert not any(job.done() for _, job in submitted)
        submitted += [ranks.submit(rank, bucket[rank]) for bucket in buckets]
    assert [job.result() for _, job in submitted] == [None] * 6
    assert all(torch.equal(flat, submitted[place % 2][0]) for place, (flat, _) in enumerate(submitted))


@pytest.mark.parametrize("stage", range(4))
def test_a_lost_rank_is_reported(stage):
    ranks, tensors = Ranks(3), drawn(3)
    ranks.mean(tensors)
    ranks.sent()
    sent = ranks.channels[2].backend.sent
    ranks.channels[2].backend.damage = lambda _: 1 / (len(sent) <= stage)
    jobs = [ranks.submit(rank, own)[1] for rank, own in enumerate(tensors)]
    assert isinstance(jobs.pop().exception(), ZeroDivisionError)
    for job in jobs:
        assert isinstance(job.exception(), PeerLostError)
        assert "lost the connection to another rank" in str(job.exception())
    assert isinstance(ranks.submit(0, tensors[0])[1].exception(), PeerLostError)


def test_a_rank_that_does_not_take_part_times_out():
    ranks = Ranks(2)
    ranks.mean(drawn(2))
    ranks.channels[0].backend.backend._set_default_timeout(timedelta(seconds=0.05))
    assert isinstance(ranks.submit(0, drawn(1)[0])[1].exception(), OperationTimeoutError)


def test_damaged_bytes_are_refused():
    ranks = Ranks(2, {"type": "eden"})
    ranks.mean(drawn(2))
    ranks.channels[1].backend.damage = lambda sent: sent[4:8].fill_(193)
    found, _ = ranks.errors(drawn(2))
    assert (type(found), found.rank) == (PayloadError, 1)


def test_a_mismatch_names_the_setting_the_ranks_and_the_values():
    found = Ranks(2, [AUTO, {**AUTO, "bits": 4}]).errors(drawn(2))
    assert [type(own) for own in found] == [MismatchError] * 2
    assert re.search(r"rank 0: compression_params.bits=2, .*; rank 1: compression_params.bits=4, ", str(found[0]))
    ranks = Ranks(2)
    ranks.reducers[1]._exempt = {"of.a.later.bucket"}
    assert "rank 0: no additional settings; rank 1: exempt.of.a.later.bucket=yes" in str(ranks.errors(drawn(2))[0])
    before, ranks = Ranks(2), Ranks(2)
    before.mean(drawn(2))
    ranks.reducers[0].load_state_dict(before.reducers[0].state_dict())
    assert all("loaded states" in str(found) for found in ranks.errors(drawn(2)))


@pytest.mark.parametrize("others", [0, 5000])
def test_a_mismatch_names_the_one_parameter_that_differs(others):
    common = {f"model.layers.{layer}.self_attention.output.weight": torch.ones(1) for layer in range(others)}
    found = Ranks(2).errors([common | {"w": torch.ones(8, 9)}, common | {"w": torch.ones(9, 8)}])
    setting = f"parameters of the bucket.{others}"
    expected = f"; rank 0: {setting}='w' (float32, shape (8, 9)); rank 1: {setting}='w' (float32, shape (9, 8))"
    assert [str(own).endswith(expected) for own in found] == [True, True]


@pytest.mark.parametrize(("lengths", "collectives"), [((0, 100, 254), 1), ((0, 255, 9000), 2)])
def test_short_values_are_gathered_in_one_round_trip(lengths, collectives):
    ranks = Ranks(3)
    ranks.mean(drawn(3))
    ranks.sent()
    with ThreadPoolExecutor(3) as threads:
        found = list(threads.map(lambda rank: ranks.channels[rank].all_gather("x" * lengths[rank], "text"), range(3)))
    assert found == [{rank: "x" * length for rank, length in enumerate(lengths)}] * 3
    assert [len(own) for own in ranks.sent()] == [collectives] * 3


def same_batches(step):
    first, other = drawn(2, seed=step)
    return [first, other, {name: tensor * (1 + 1e-6) for name, tensor in first.items()}]


@pytest.mark.parametrize(
    ("gradients", "is_refused"),
    [
        (same_batches, True),
        (lambda step: [{name: step * each for name, each in own.items()} for own in same_batches(step)], True),
        (lambda step: drawn(3, seed=step), False),
        (lambda step: drawn(3, seed=step) if step else same_batches(0), False),
        (lambda _: same_batches(0), False),
        (lambda step: [{"w": torch.full((64, 64), float(step))}] * 3, False),
    ],
    ids=["same batches", "zero at first", "own batches", "one dummy batch", "constant in time", "constant elements"],
)
def test_ranks_that_read_the_same_batches_are_refused(gradients, is_refused, monkeypatch):
    monkeypatch.delenv("KVSTORE_ALLOW_SAME_BATCHES", raising=False)
    ranks = Ranks(3, {"type": "fp16"})
    for step in range(5):
        errors = ranks.errors(gradients(step))
    assert [str(error).startswith("workers 0, 2 sent identical updates") for error in errors] == [is_refused] * 3
    assert any(errors) == is_refused


def test_memory_is_flat_without_the_garbage_collector():
    ranks, tensors = Ranks(3), drawn(3)
    ranks.mean(tensors)
    with flat_memory(most_alive=3) as watch:  # a thread may not have left its last job yet
        for _ in range(5):
            jobs = [(watch(flat), job) for flat, job in (ranks.submit(*own) for own in enumerate(tensors))]
            assert [job.result() for _, job in jobs] == [None] * 3
        del jobs


def through_a_file(state):
    file = io.BytesIO()
    torch.save(state, file)
    return torch.load(io.BytesIO(file.getvalue()))


@pytest.mark.parametrize(
    "setting", [AUTO, {"type": "2bit", "momentum": 0.9}, {"type": "powersgd", "rank": 2}, {"type": "qsgd"}]
)
def test_a_resumed_run_has_the_same_bits_in_other_buckets(setting):
    whole, resumed = Ranks(3, setting), Ranks(3, setting)
    for step in range(2):
        whole.mean(drawn(3, seed=step))
    for reducer, other in zip(resumed.reducers, whole.reducers, strict=True):
        reducer.load_state_dict(through_a_file(other.state_dict()))
        reducer.load_state_dict(reducer.state_dict())
    for step in (2, 3):
        tensors = drawn(3, seed=step)
        expected = whole.mean(tensors)
        for names in (["kernel", "bias"], ["number", "weight"]):
            assert same(resumed.mean([{name: own[name] for name in names} for own in tensors]), expected)
    assert not same(Ranks(3, setting).mean(tensors), expected)


def test_a_state_without_residuals_serves_any_rank_and_any_number_of_ranks():
    before = Ranks(3)
    before.mean(drawn(3))
    state = before.reducers[0].state_dict()
    for count in (2, 4):
        ranks, tensors = Ranks(count), drawn(count)
        for reducer in ranks.reducers:
            reducer.load_state_dict(state)
        assert error(ranks.mean(tensors), tensors, "weight") < 0.6
        assert ranks.reducers[1].state_dict()["parameters"]["weight"]["round"] == 2


def counted(step):
    """Gradients for the recorded state: multiples of 1/8, so that they are the same on every machine."""
    return [{"w": torch.from_numpy(np.float32((np.arange(192) * (rank + step) % 15 - 7) / 8))} for rank in range(3)]


def test_the_recorded_state_of_version_1_resumes():
    """The file holds the states of three ranks after `counted(1)` and `counted(2)`."""
    setting = {"type": "2bit", "threshold": 1.0}
    whole, resumed = Ranks(3, setting), Ranks(3, setting)
    for reducer, state in zip(resumed.reducers, torch.load(STATE), strict=True):
        reducer.load_state_dict(state)
    means = [whole.mean(counted(step)) for step in range(1, 6)]
    assert all(same(resumed.mean(counted(step)), means[step - 1]) for step in range(3, 6))
    assert not same(Ranks(3, setting).mean(counted(3)), means[2])


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"version": 3}, "has version 3"),
        ({"codec": "topk"}, "belongs to the codec 'topk'"),
        ({"rank": 1}, "residuals of rank 1 of 3, but this is rank 0 of 3"),
        ({"parameters": {"w": {"shape": [192], "round": -1, "cuts": []}}}, "damaged"),
        ({"parameters": {"w": {"shape": [192], "round": 1, "cuts": [[191, 0]]}}}, "chunks of 'w' are invalid"),
        ({"parameters": {"w": {"shape": [192], "round": 1, "cuts": [[192, 0, 1]]}}}, "chunks of 'w' are invalid"),
        ({"machines": [[0, 1], [1]]}, "are not its 3 ranks"),
        ({"memory": {"v/0": {}}}, "'v/0' is not a chunk"),
        ({"memory": {"w/0": {"residual": torch.ones(3)}}}, "residual must have 64 elements.* it has 3"),
    ],
)
def test_a_state_that_does_not_fit_changes_nothing(change, text):
    reducer, state = Reducer(parse_policy({"type": "2bit"}), 0, 3), torch.load(STATE)[0]
    reducer.load_state_dict(state)
    before = repr(reducer.state_dict())
    with pytest.raises(CheckpointError, match=text):
        reducer.load_state_dict(state | change)
    assert repr(reducer.state_dict()) == before


def test_the_state_of_another_model_is_refused():
    ranks = Ranks(1)
    ranks.mean(drawn(1, {"w": (8, 9)}))
    ranks.reducers[0].load_state_dict(ranks.reducers[0].state_dict())
    with pytest.raises(CheckpointError, match=r"parameter 'w' has shape \(9, 8\), but \(8, 9\)"):
        ranks.mean(drawn(1, {"w": (9, 8)}))


def test_a_message_without_the_expected_pieces_is_refused():
    ranks = Ranks(2, {"type": "eden"})
    ranks.mean(drawn(2))
    empty_list = torch.tensor([1, 0, 0, 0, 0x90])  # the length of the header, and the header in MessagePack
    ranks.channels[1].backend.damage = lambda sent: sent[:5].copy_(empty_list)
    assert "the message of rank 1 does not hold the" in str(ranks.errors(drawn(2))[0])


def average_rows(channel):
    return finish(mean_of_rows("table", torch.eye(3).to_sparse(1), channel))


@pytest.mark.parametrize(
    ("call", "place", "kind", "text"),
    [
        (lambda channel: channel.all_gather(0, "a number"), 0, PayloadError, "announces 1073741824 bytes"),
        (lambda channel: finish(channel.exchange(0, [torch.ones(1).byte()] * 2, None, 8)), 0, PayloadError, "is 8"),
        (average_rows, 0, PayloadError, "announces 1073741824 rows of 'table', which has 3"),
        (average_rows, 1, MismatchError, "different sparse parameters in place of 'table'"),
    ],
)
def test_a_wrong_number_in_a_header_is_refused(call, place, kind, text):
    def echo(received, sent, *_):
        received.copy_(sent).view(torch.int32)[place] = 2**30
        return Mock()

    with pytest.raises(kind, match=text) as raised:
        call(CollectiveChannel(Mock(rank=lambda: 0, size=lambda: 2, alltoall_base=echo)))
    assert raised.value.rank == 1
