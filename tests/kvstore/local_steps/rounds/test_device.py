"""Rounds with one worker on a GPU and one on the CPU give the bits of two on the CPU, and copy only encoded bytes."""

import contextlib
import gc
import itertools

import pytest

torch = pytest.importorskip("torch")

import kvstore  # noqa: E402
from kvstore.compression.batched import batch, pulls, pushes  # noqa: E402
from kvstore.group import fingerprints  # noqa: E402
from kvstore.local_steps.rounds import device as device_path  # noqa: E402
from kvstore.values import buckets  # noqa: E402
from scripts.tools.fake_cuda import counters  # noqa: E402
from tests.cuda.machines import need_counters  # noqa: E402
from tests.kvstore.conftest import Job  # noqa: E402

pytestmark = pytest.mark.gpu

SHAPES = {"table": (700, 400), "bias": (400,), "matrix": (400, 600), "kernel": (64, 32, 3, 3), "scalar": ()}
SYNC_EVERY = 6
FALLBACK = "worker 1 continues its rounds on the host"


@pytest.fixture(autouse=True)
def device_kernels(monkeypatch):
    monkeypatch.setenv("KVSTORE_KERNELS", "auto")


@pytest.fixture(autouse=True)
def faults(caplog):
    """The faults that a test expects to be reported. A fallback would otherwise hide the device's wrong results."""
    expected = []
    yield expected
    messages = [record.getMessage() for record in caplog.get_records("call")]
    assert [text.partition(", so")[0] for text in messages if FALLBACK in text] == expected


class Trainer:
    """Two workers that take random steps. Rank 1 has its weights on `device`, and in `own_dtype` if given."""

    def __init__(self, job, device, dtype=torch.float32, own_dtype=None, **settings):
        self.job = job
        self.generator = torch.Generator().manual_seed(0)
        start = {name: torch.randn(shape, generator=self.generator).to(dtype) for name, shape in SHAPES.items()}
        start["kernel"] = start["kernel"].to(memory_format=torch.channels_last)
        self.weights = [{name: x.to(place, copy=True) for name, x in start.items()} for place in ("cpu", device)]
        self.weights[1] = {name: x.to(own_dtype or dtype) for name, x in self.weights[1].items()}
        self.local = job.parallel(
            lambda kv: kvstore.LocalSteps(kv, self.weights[kv.rank], sync_every=SYNC_EVERY, **settings)
        )
        self.copied = [0, 0]
        """The bytes that `step` has copied to the host, and to the device."""

    def train(self, steps, zero_rows=True):
        for _ in range(steps):
            for weights in self.weights:
                for name, weight in weights.items():
                    update = 0.05 * torch.randn(weight.shape, generator=self.generator)
                    if name == "table" and zero_rows:
                        update[::3] = 0
                    weight += update.to(weight)
            self.step()

    def step(self):
        before = counters.read() if counters.is_active() else None
        self.job.parallel(lambda kv: self.local[kv.rank].step(self.weights[kv.rank]))
        if before is not None:
            counts = counters.read().since(before)
            self.copied = [self.copied[0] + counts.bytes_to_host, self.copied[1] + counts.bytes_to_device]

    def finish(self):
        self.job.parallel(lambda kv: self.local[kv.rank].finish(self.weights[kv.rank]))
        first, second = (torch.cat([x.cpu().reshape(-1) for x in weights.values()]) for weights in self.weights)
        assert torch.equal(first.to(second.dtype), second)
        return first


@contextlib.contextmanager
def trainer_on(device, **settings):
    with contextlib.closing(Job()) as job:
        job.start(2, 1, "dist_sync", {"timeout": 60.0, "transport": "tcp"}, False)
        yield Trainer(job, device, **settings)


def assert_same_as_on_the_cpu(scenario, **settings):
    results = []
    for device in ("cuda", "cpu"):
        with trainer_on(device, **settings) as trainer:
            scenario(trainer)
            results.append(trainer.finish())
    assert torch.equal(*results)


def models_copied_in_a_round(**settings):
    need_counters()
    with trainer_on("cuda", compression_params="auto,bits=2", **settings) as trainer:  # as a large model has
        trainer.train(2 * SYNC_EVERY + 3, zero_rows=False)
        trainer.copied = [0, 0]
        trainer.train(SYNC_EVERY, zero_rows=False)
        trainer.finish()
    size = sum(weight.nbytes for weight in trainer.weights[1].values())
    return [copied / size for copied in trainer.copied]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("settings", [{}, {"delay": 2, "fragments": 2}], ids=str)
def test_rounds_give_the_bits_of_the_host(dtype, settings):
    assert_same_as_on_the_cpu(lambda trainer: trainer.train(3 * SYNC_EVERY + 1), dtype=dtype, **settings)


@pytest.mark.parametrize("settings", [{}, {"delay": 2}], ids=str)
def test_a_round_copies_only_encoded_bytes(settings):
    to_host, to_device = models_copied_in_a_round(**settings)
    assert to_host < 0.10  # two bits, and factors of nearly the largest share
    assert to_device < 0.14  # two bits, and the rotations' signs: a bit to encode, and one to decode


@pytest.mark.parametrize(("dtype", "own_dtype"), [(torch.float32, torch.bfloat16), (torch.bfloat16, torch.float32)])
def test_a_worker_of_another_dtype_stays_on_its_device(dtype, own_dtype):
    settings = {"dtype": dtype, "own_dtype": own_dtype, "delay": 2}
    assert_same_as_on_the_cpu(lambda trainer: trainer.train(2 * SYNC_EVERY + 1), **settings)
    assert max(models_copied_in_a_round(**settings)) * own_dtype.itemsize < 0.14 * 4


def test_cpu_offload_copies_the_weights(caplog):
    assert min(models_copied_in_a_round(cpu_offload=True)) >= 1
    assert "cpu_offload" not in caplog.text


def test_a_full_device_falls_back_to_the_host_and_warns_once(monkeypatch, caplog):
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (8_000_000, 2**34))  # the model has 2.2 MB
    assert min(models_copied_in_a_round()) >= 1
    assert caplog.text.count("cpu_offload=True") == 1


def test_the_copy_follows_loaded_weights_and_the_scripts_own_pulls():
    def scenario(trainer):
        trainer.train(SYNC_EVERY + 3)
        for local, weights in zip(trainer.local, trainer.weights, strict=True):
            weights["matrix"].fill_(0.5)
            local.set_weights({"matrix": weights["matrix"]})
        trainer.train(SYNC_EVERY)
        trainer.job.parallel(lambda kv: kv.set_value("table", torch.ones(SHAPES["table"])))
        trainer.job.parallel(lambda kv: kv.pull("table"))
        trainer.train(2 * SYNC_EVERY)

    assert_same_as_on_the_cpu(scenario, delay=2)


def test_a_checkpoint_with_a_round_in_flight_resumes(tmp_path):
    def scenario(trainer):
        trainer.train(SYNC_EVERY + 1)
        states = [local.state_dict() for local in trainer.local]
        saved = [{name: x.clone() for name, x in weights.items()} for weights in trainer.weights]
        trainer.job.parallel(lambda kv: kv.save(tmp_path / "store"))
        trainer.train(SYNC_EVERY + 2)
        trainer.job.parallel(lambda kv: kv.load(tmp_path / "store"))
        trainer.job.parallel(lambda kv: trainer.local[kv.rank].load_state_dict(states[kv.rank]))
        trainer.weights = saved
        trainer.train(2 * SYNC_EVERY)

    assert_same_as_on_the_cpu(scenario, delay=2)


def test_the_weights_may_move_while_a_round_is_in_flight():
    def scenario(trainer):
        device = trainer.weights[1]["table"].device
        for place in ("cpu", device):
            trainer.train(SYNC_EVERY + (place == "cpu"))
            trainer.weights[1] = {name: x.to(place) for name, x in trainer.weights[1].items()}
        trainer.train(SYNC_EVERY)

    assert_same_as_on_the_cpu(scenario, delay=2)


def test_training_continues_after_nan():
    def scenario(trainer):
        trainer.train(2 * SYNC_EVERY - 1)
        trainer.weights[1]["matrix"][0, 0] = torch.nan
        with pytest.raises(kvstore.NonFiniteError, match="'matrix' of worker 1"):
            trainer.step()
        trainer.weights[1]["matrix"][0, 0] = 0
        trainer.train(2 * SYNC_EVERY)

    assert_same_as_on_the_cpu(scenario)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16])
def test_negative_zeros_in_unchanged_rows_are_no_difference(dtype):
    def scenario(trainer):
        for local, weights in zip(trainer.local, trainer.weights, strict=True):
            weights["table"][::3] = -0.0
            local.set_weights({"table": weights["table"]})
        trainer.train(3 * SYNC_EVERY)

    assert_same_as_on_the_cpu(scenario, dtype=dtype)


WRONG_COPY = "the global weights on cuda:0 differ from the host's"
NO_MEMORY = "a round ran out of GPU memory"
STAGGERED = {"delay": 2, "fragments": 2}


def inject(monkeypatch, owner, name, call, fault):
    """Pass the result and the arguments of a function to `fault`, in this one of its calls that concern the GPU."""
    original, calls = getattr(owner, name), itertools.count(1)

    def faulty(*args, **kwargs):
        result = original(*args, **kwargs)
        is_on_host = hasattr(result, "shape") and not getattr(result, "is_cuda", False)
        if not is_on_host and next(calls) == call:
            fault(result, *args)
        return result

    monkeypatch.setattr(owner, name, faulty)


def flip_bit(tensor):
    tensor.view(-1)[-1:].view(torch.uint8)[:1].bitwise_xor_(1)


def raising(error_type, text="CUDA out of memory"):
    def fail(*args, **kwargs):
        raise error_type(text)

    return fail


def train_and_hold_no_device_memory(trainer):
    batch.forget_plans()
    gc.collect()
    before = torch.cuda.memory_allocated()
    trainer.train(4 * SYNC_EVERY)
    assert torch.cuda.memory_allocated() - before < 20_000  # the codec's constants; the model has 1 MB or more


@pytest.mark.parametrize("settings", [{}, STAGGERED | {"dtype": torch.bfloat16}], ids=str)
@pytest.mark.parametrize("stage", ["upload", "decoding", "between rounds"])
def test_one_wrong_bit_in_the_copy_never_reaches_the_model(stage, settings, monkeypatch, faults):
    places = {
        "upload": (device_path, "_on_device_of", 1, lambda copy, *_: flip_bit(copy)),
        "decoding": (pulls, "_apply", 2, lambda _, run: flip_bit(run[0].target)),
        "between rounds": (device_path.DeviceWeights, "apply", 2, lambda _, own, *__: flip_bit(own._copies["table"])),
    }
    for module in (device_path, buckets):
        monkeypatch.setattr(module, "BUCKET_BYTES", 400_000)  # so that a tensor has several checksums
    inject(monkeypatch, *places[stage])
    faults.append(WRONG_COPY)
    assert_same_as_on_the_cpu(train_and_hold_no_device_memory, **settings)


@pytest.mark.parametrize(
    ("owner", "name", "call", "settings", "fault"),
    [
        (device_path, "_on_device_of", 2, {}, raising(RuntimeError, "CUDA error: out of memory")),
        (torch.Tensor, "clone", 7, {"delay": 2}, raising(torch.OutOfMemoryError)),
        (device_path.DeviceWeights, "pseudo_gradients", 3, STAGGERED, raising(MemoryError, "as CuPy's")),
        (batch.Batch, "encode", 2, {}, raising(torch.OutOfMemoryError)),
        (batch.Batch, "encode", 5, STAGGERED | {"own_dtype": torch.bfloat16}, raising(torch.OutOfMemoryError)),
        (fingerprints, "block_sums", 2, {}, raising(torch.OutOfMemoryError)),
        (pulls, "_apply", 3, {}, raising(torch.OutOfMemoryError)),
        (pulls, "_apply", 3, STAGGERED, raising(torch.OutOfMemoryError)),
    ],
    ids=["upload", "snapshot", "subtraction", "encoding", "late encoding", "fingerprint", "decoding", "late decoding"],
)
def test_the_host_takes_over_a_round_that_runs_out_of_memory(owner, name, call, settings, fault, monkeypatch, faults):
    for module in (pushes, pulls):
        monkeypatch.setattr(module, "SLAB", 250_000)  # so that some keys are done when it fails

    def stay_full(*args):
        monkeypatch.setattr(buckets, "pack", fault)
        fault()

    inject(monkeypatch, owner, name, call, stay_full)
    faults.append(NO_MEMORY)
    assert_same_as_on_the_cpu(train_and_hold_no_device_memory, **settings)


def test_another_error_of_the_device_is_raised(monkeypatch):
    monkeypatch.setattr(device_path, "apply_updates", raising(RuntimeError, "an illegal memory access"))
    with trainer_on("cuda", delay=2) as trainer, pytest.raises(RuntimeError, match="illegal memory access"):
        trainer.train(SYNC_EVERY)
