"""The stores with CuPy arrays: NumPy's results bit for bit, and what a call costs the GPUs."""

import logging
from collections import Counter
from contextlib import ExitStack

import ml_dtypes
import numpy as np
import pytest

import kvstore
from kvstore.errors import NonFiniteError
from kvstore.server import doctor, doctor_cupy
from kvstore.values.arrays import host_view, is_cupy
from kvstore.values.dtypes import DTYPES
from scripts.tools.fake_cuda import cupy_memory, cupy_trace
from scripts.tools.fake_cuda.cupy_trace import Copy, EventRecord, Launch, StreamWaitEvent, Wait

pytestmark = [pytest.mark.slow, pytest.mark.gpu, pytest.mark.cupy]

FIXED, AUTO = {"type": "2bit", "threshold": "0.5"}, {"type": "2bit"}
STORES = ["local", "device", "dist_sync", "dist_device_sync"]
CASES = [(name, setting) for name in STORES for setting in (None, FIXED, AUTO) if name != "local" or not setting]
COUNTS = ("pushes", "pulls", "raw_bytes", "sent_bytes", "pulled_bytes")


@pytest.fixture
def create(make_job):
    def create(name, setting=None, **settings):
        kv = make_job(1, 2, store=name, **settings).stores[0] if "dist" in name else kvstore.create(name)
        if setting:
            kv.set_gradient_compression(setting)
        return kv

    return create


def on_host(values, device):
    return values.copy()


def bits(array):
    return np.ascontiguousarray(array.get() if hasattr(array, "get") else array).tobytes()


def transposed(put, values, device):
    return put(np.ascontiguousarray(values.T), device).T


def strided(put, values, device):
    return put(np.repeat(values, 2, axis=-1), device)[..., ::2]


def misaligned(put, values, device):
    """Contiguous, but one element after the start of its memory."""
    return put(np.concatenate([np.zeros(1, values.dtype), values.ravel()]), device)[1:].reshape(values.shape)


def plain(put, values, device):
    return put(values, device)


def random_values(random, shape, dtype):
    if dtype.kind in "biu":
        return random.integers(0, 2 if dtype.kind == "b" else 100, shape).astype(dtype)
    values = random.standard_normal(shape)
    # Subnormal, except where a chunk may be too short to be compressed. CuPy adds those, and flushes to zero.
    values.reshape(-1)[:-2:7] *= float(ml_dtypes.finfo(dtype).tiny) / 2
    return values.astype(dtype)


def train(kv, put, dtypes, shapes, layouts, positions=2, rounds=3):
    """Return all that rounds of one call each have pulled, and the store's counts."""
    random, seen = np.random.default_rng(3), {}
    cases = {f"{t} {s} {layout.__name__}": (t, s, layout) for t in dtypes for s in shapes for layout in layouts}
    keys = list(cases)
    outs = [[layout(put, np.zeros(s, t), device) for device in (1, 0)] for t, s, layout in cases.values()]
    kv.init(keys, [own[0] for own in outs])
    for number in range(rounds):
        gradients = [
            [layout(put, random_values(random, s, t), (number + position) % 2) for position in range(positions)]
            for t, s, layout in cases.values()
        ]
        kv.pushpull(keys, gradients, out=outs)
        for key, own, new in zip(keys, outs, kv.pull(keys), strict=True):
            seen[key, number] = [bits(array) for array in (*own, new)]
    total = kv.stats()["total"]
    return seen | {name: total[name] for name in COUNTS}


def assert_equal(found, expected):
    assert [case for case in expected if found[case] != expected[case]] == []


@pytest.mark.parametrize(("name", "setting"), CASES)
def test_every_dtype_gives_numpys_bits(create, put, name, setting):
    arguments = DTYPES.values(), [(3, 37)], [plain]
    assert_equal(train(create(name, setting), put, *arguments), train(create(name, setting), on_host, *arguments))


@pytest.mark.parametrize("positions", [1, 3])
@pytest.mark.parametrize(("name", "setting"), CASES)
def test_every_layout_and_size_gives_numpys_bits(create, put, name, setting, positions):
    """Some keys have several chunks, and the last chunk of one is too short to be compressed."""
    shapes = [(0, 5), (1, 1), (1, 2), (5, 3), (4097, 2), (3, 2731), (100, 131)]
    arguments = [DTYPES["float32"], DTYPES["float16"]], shapes, [plain, transposed, strided, misaligned], positions
    found = train(create(name, setting, chunk_elements=8192), put, *arguments)
    assert_equal(found, train(create(name, setting, chunk_elements=8192), on_host, *arguments))


@pytest.mark.parametrize("name", STORES[1:])
def test_automatic_thresholds_follow_sparse_tiny_and_huge_gradients(create, put, name):
    gradients = {name: np.zeros(50_000, np.float32) for name in ("zeros", "sparse", "tiny", "huge")}
    gradients["sparse"][[777, 30_001]] = 3, -100
    gradients["tiny"][:], gradients["huge"][:] = 1e-40, 3e37
    gradients["scalar"] = np.array(0.3, np.float32)
    results = []
    for place in (on_host, put):
        kv = create(name, AUTO)
        kv.init({key: place(values, 1) for key, values in gradients.items()})
        pulls = [kv.pushpull({key: place(values, 1) for key, values in gradients.items()}) for _ in range(3)]
        results.append([{key: bits(value) for key, value in pulled.items()} for pulled in pulls])
    assert results[0] == results[1]


@pytest.mark.parametrize("name", STORES[1:])
def test_nan_in_one_key_changes_no_residual(create, put, name):
    kv, small = create(name, FIXED), np.full(100, 0.3, np.float32)
    kv.init(["a", "b"], [put(small, 0), put(small, 0)])
    with pytest.raises(NonFiniteError, match=r"key 'b'.*100 of 100"):
        kv.push(["a", "b"], [[put(small, 0)], [put(small * np.nan, 1)]])
    assert not kv.pushpull("a", put(small, 0)).get().any()
    assert (kv.pushpull("a", put(small, 0)).get() == 0.5).all()


@pytest.mark.parametrize("name", ["device", "dist_sync"])
@pytest.mark.parametrize("first_on_gpu", [False, True])
def test_a_checkpoint_carries_residuals_between_the_host_and_the_gpu(create, put, name, first_on_gpu, tmp_path):
    gradients = np.random.default_rng(0).standard_normal((4, 5000)).astype(np.float32) * 0.3

    def new_store():
        kv = create(name, FIXED)
        kv.init("w", np.zeros(5000, np.float32))
        kv.set_optimizer("sgd", learning_rate=0.1, momentum=0.9)
        return kv

    whole, before, after = new_store(), new_store(), new_store()
    first, second = (put, on_host) if first_on_gpu else (on_host, put)
    expected = [whole.pushpull("w", gradient) for gradient in gradients]
    found = [before.pushpull("w", first(gradient, 1)) for gradient in gradients[:2]]
    before.save(tmp_path / "saved")
    after.load(tmp_path / "saved")
    found += [after.pushpull("w", second(gradient, 1)) for gradient in gradients[2:]]
    assert list(map(bits, found)) == list(map(bits, expected))


# --- what a call costs ------------------------------------------------------------------------------------------------


def traced_rounds(kv, put, small_keys, dtype=np.float32, rounds=3, positions=2):
    """Return the events of each round, and the bytes of one device's gradients."""
    shapes = [(1000,)] * small_keys + [(300, 1000)]
    keys, traces = list(range(len(shapes))), []
    gradients, outs = ([[put(np.full(s, 0.3, dtype), d) for d in range(positions)] for s in shapes] for _ in range(2))
    kv.init(keys, [own[0] for own in outs])
    for _ in range(rounds):
        with cupy_trace.recording() as events:
            kv.pushpull(keys, gradients, out=outs)
        traces.append(events)
    return traces, sum(own[0].nbytes for own in gradients)


def copied(events, to_host):
    is_on = [(isinstance(e.source, int), isinstance(e.target, int), e.bytes) for e in events if isinstance(e, Copy)]
    return sum(size for source, target, size in is_on if (source, target) == (to_host, not to_host))


@pytest.mark.parametrize("dtype", [np.float32, np.float16])
@pytest.mark.parametrize(("name", "setting"), CASES)
def test_a_rounds_waits_launches_and_copies_do_not_grow_with_its_keys(fake_cupy, create, put, name, setting, dtype):
    (*_, few), _ = traced_rounds(create(name, setting), put, 3, dtype)
    traces, _ = traced_rounds(create(name, setting), put, 49, dtype)
    assert Counter(map(type, traces[-1])) == Counter(map(type, few))
    for events in traces:  # the first rounds take statistics too
        counts = Counter(map(type, events))
        assert counts[Wait] <= 8
        assert counts[Launch] <= 20


def test_an_optimizer_on_the_host_adds_one_wait(fake_cupy, create, put):
    kv = create("device", FIXED)
    kv.set_optimizer("sgd")
    (*_, events), _ = traced_rounds(kv, put, 49)
    assert Counter(map(type, events))[Wait] == 3


@pytest.mark.parametrize("setting", [None, FIXED, AUTO])
def test_a_local_reduce_moves_no_codes_through_the_host(fake_cupy, create, put, setting):
    (*_, events), size = traced_rounds(create("device", setting), put, 49)
    assert copied(events, to_host=True) <= 2 * 8 * 51  # a bound and a threshold for each chunk and device
    assert copied(events, to_host=False) < size / 16 / 2  # the kernels' tables


@pytest.mark.parametrize("positions", [1, 2])
@pytest.mark.parametrize("setting", [FIXED, AUTO])
def test_dist_sync_copies_a_sixteenth_to_the_host(fake_cupy, create, put, setting, positions):
    kv = create("dist_sync", setting)
    (*_, events), size = traced_rounds(kv, put, 49, positions=positions)
    assert size / 16 <= copied(events, to_host=True) < size / 15.8
    assert all(isinstance(key.encoder.residual, fake_cupy.ndarray) for key in kv._keys.values())


def test_the_share_that_is_sent_is_counted_on_the_device(create, put):
    gradient, shares = np.random.default_rng(0).standard_normal(4000).astype(np.float32), []
    for place in (on_host, put):
        kv = create("device", FIXED)
        kv.init("w", gradient)
        kv.push("w", [place(gradient, 0), place(gradient / 2, 1)])
        shares.append(kv.stats()["total"]["sent_share"])
    assert 0.4 < shares[0] == pytest.approx(shares[1])


@pytest.mark.parametrize("keys", [1, 3])
@pytest.mark.parametrize("dtype", [np.float32, np.int32])
@pytest.mark.parametrize("setting", [None, FIXED, {"type": "qsgd"}])
@pytest.mark.parametrize("name", ["device", "dist_sync", "dist_device_sync"])
def test_copies_between_devices_are_ordered_with_the_callers_streams(
    fake_cupy, create, put, name, setting, dtype, keys
):
    kv, names, streams = create(name, setting), list(range(keys)), {}
    kv.init(names, [put(np.zeros(1000, dtype), 1) for _ in names])
    with ExitStack() as stack:
        for device in range(2):
            with fake_cupy.cuda.Device(device):
                streams[device] = fake_cupy.cuda.Stream(non_blocking=True).use()
            stack.callback(use_default_stream, fake_cupy, device)
        gradients = [[put(np.ones(1000, dtype), device) for device in range(2)] for _ in names]
        with cupy_trace.recording() as events:
            kv.pushpull(names, gradients, out=gradients)
            kv.pull(names)
    assert all(event.stream == streams[event.device].ptr for event in events if isinstance(event, Launch | Copy))
    assert all(event.device in (event.source, event.target) for event in events if isinstance(event, Copy))
    between = [at for at, e in enumerate(events) if isinstance(e, Copy) and {e.source, e.target} == {0, 1}]
    assert between or "dist" in name
    for at in between:
        produced, awaited, copy, done, released = events[at - 2 : at + 3]
        assert produced == EventRecord(copy.source, streams[copy.source].ptr, produced.event)
        assert awaited == StreamWaitEvent(copy.device, copy.stream, produced.event)
        assert done == EventRecord(copy.device, copy.stream, done.event)
        assert released == StreamWaitEvent(copy.source, streams[copy.source].ptr, done.event)


class InterfaceOnly:
    """An array of an unknown library, which names no stream."""

    def __init__(self, array):
        self._array = array
        self.__cuda_array_interface__ = array.__cuda_array_interface__ | {"stream": None}


class DlpackOnly:
    def __init__(self, array):
        self.__dlpack__ = array.__dlpack__
        self.__dlpack_device__ = array.__dlpack_device__


@pytest.mark.parametrize("size", [0, 5])
@pytest.mark.parametrize("foreign", [InterfaceOnly, DlpackOnly])
def test_a_foreign_array_is_read_from_its_own_device(put, foreign, size):
    values = np.arange(size, dtype=np.float32)
    array = put(values, 1)
    with array.device:
        wrapped = foreign(array)
    with cupy_trace.recording() as events:
        assert host_view(wrapped, "w").tolist() == values.tolist()
    assert all(event.source == 1 and event.target == "pageable" for event in events if isinstance(event, Copy))


def use_default_stream(cupy, device):
    with cupy.cuda.Device(device):
        cupy.cuda.Stream.null.use()


# --- the host takes over ----------------------------------------------------------------------------------------------


@pytest.fixture
def without_compiler(fake_cupy, monkeypatch):
    """Returns a function after whose call no kernel is available, of CuPy's or ours."""
    from kvstore.compression.kernels.cuda import device

    def missing(*_):
        raise RuntimeError("CuPy failed to load libnvrtc.so")

    def remove():
        monkeypatch.setattr(device, "_module", missing)
        device.why_no_kernels.cache_clear()

    yield remove
    device.why_no_kernels.cache_clear()


@pytest.mark.parametrize("lack", ["compiler", "room", "allocation", "later allocation", "setting"])
def test_the_host_takes_over_with_the_same_results(fake_cupy, create, put, lack, without_compiler, caplog, monkeypatch):
    gradients = np.random.default_rng(0).standard_normal((4, 2, 2, 30_000)).astype(np.float32) * 0.2
    on_gpus = [[[put(values, device) for device, values in enumerate(key)] for key in step] for step in gradients]
    reference, kv, keys = create("dist_sync", FIXED), create("dist_sync", FIXED), ["a", "b"]
    outs = [np.zeros(30_000, np.float32) for _ in keys]
    for store in (reference, kv):
        store.init(keys, outs)
    with ExitStack() as stack, cupy_trace.recording() as events:
        for number, (step, own) in enumerate(zip(gradients, on_gpus, strict=True)):
            if number == (2 if lack == "later allocation" else 0):
                events.clear()
                if lack == "compiler":
                    without_compiler()
                elif lack == "setting":
                    monkeypatch.setenv("KVSTORE_KERNELS", "numba")
                else:
                    stack.enter_context(
                        cupy_memory.free_memory(0) if lack == "room" else cupy_memory.failing_allocations()
                    )
                    monkeypatch.setattr("cupy.get_default_memory_pool", fake_cupy.cuda.MemoryPool)
            expected = reference.pushpull(keys, [list(key) for key in step])
            assert list(map(bits, kv.pushpull(keys, own, out=outs))) == list(map(bits, expected))
    launched = {event.name for event in events if isinstance(event, Launch)}
    assert launched <= (set() if lack == "compiler" else {"copy_spans"})
    warnings = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    assert ["compresses them there" in text for text in warnings] == ([] if lack == "setting" else [True])


def test_without_a_compiler_pulls_into_several_arrays_launch_nothing(create, put, without_compiler):
    without_compiler()
    with cupy_trace.recording() as events:
        found = train(create("dist_sync", FIXED), put, [DTYPES["float32"]], [(5, 3), (2, 9)], [plain])
    assert_equal(found, train(create("dist_sync", FIXED), on_host, [DTYPES["float32"]], [(5, 3), (2, 9)], [plain]))
    assert not any(isinstance(event, Launch) for event in events)


RESIDUAL_BYTES = 1 << 16


@pytest.fixture
def limit_free_memory(fake_cupy, monkeypatch):
    """Returns a function that leaves GPU 0 so many free bytes, in a new pool. Later allocations reduce them."""
    pool = fake_cupy.cuda.MemoryPool()
    monkeypatch.setattr(fake_cupy, "get_default_memory_pool", lambda: pool)
    with fake_cupy.cuda.using_allocator(pool.malloc):
        yield lambda size: pool.set_limit(pool.used_bytes() + size)


def eight_keys(create, put, dtype):
    """Return a store, its keys, and a gradient for each. Each key's residual has `RESIDUAL_BYTES`."""
    kv, keys = create("dist_sync", FIXED), list(range(8))
    values = np.full(RESIDUAL_BYTES // 4, 0.3, dtype)
    kv.init(keys, [values] * 8)
    return kv, keys, [put(values, 0) for _ in keys]


def push_in_calls(kv, keys, gradients, keys_per_call):
    """Push each key once, and return how many residuals are then on the GPU."""
    for start in range(0, len(keys), keys_per_call):
        call = slice(start, start + keys_per_call)
        kv.pushpull(keys[call], gradients[call])
    return sum(is_cupy(key.encoder.residual) for key in kv._keys.values())


@pytest.mark.parametrize(
    ("dtype", "keys_per_call", "free_residuals", "on_gpu"),
    [
        (np.float32, 1, 11, 5),
        (np.float32, 2, 11, 4),
        (np.float32, 8, 11, 0),
        (np.float32, 1, 17, 8),
        (np.float32, 8, 17, 8),
        (np.float16, 1, 17, 7),  # beside the residuals, there is one float32 copy
        (np.float16, 1, 19, 8),
        (np.float16, 8, 31, 0),  # and here there are eight
        (np.float16, 8, 33, 8),
    ],
)
def test_all_residuals_take_at_most_half_of_the_free_memory(
    create, put, limit_free_memory, caplog, dtype, keys_per_call, free_residuals, on_gpu
):
    kv, keys, gradients = eight_keys(create, put, dtype)
    limit_free_memory(free_residuals * RESIDUAL_BYTES)
    assert push_in_calls(kv, keys, gradients, keys_per_call) == on_gpu
    assert push_in_calls(kv, keys, gradients, keys_per_call) == (8 if on_gpu == 8 else 0)
    assert caplog.text.count("over half of the") == (on_gpu < 8)


def test_a_later_call_with_more_float32_copies_is_checked_too(create, put, limit_free_memory):
    kv, keys, gradients = eight_keys(create, put, np.float16)
    limit_free_memory(31 * RESIDUAL_BYTES)
    assert push_in_calls(kv, keys, gradients, 1) == 8
    assert push_in_calls(kv, keys, gradients, 8) == 0


def test_residuals_count_once_and_stay_while_the_script_fills_the_gpu(
    fake_cupy, create, put, limit_free_memory, tmp_path
):
    kv, keys, gradients = eight_keys(create, put, np.float32)
    limit_free_memory(17 * RESIDUAL_BYTES)
    assert push_in_calls(kv, keys, gradients, 1) == 8

    kv.save(tmp_path / "saved")
    kv.load(tmp_path / "saved")  # the residuals are on the host now
    assert push_in_calls(kv, keys, gradients, 1) == 8

    activations = fake_cupy.empty(8 * RESIDUAL_BYTES, np.uint8)
    assert push_in_calls(kv, keys, gradients, 1) == 8
    del activations


def test_the_warning_shows_the_log_of_a_failed_compilation(create, put, without_compiler, monkeypatch, caplog):
    from kvstore.compression.kernels.cuda import device

    monkeypatch.setattr(device, "source", lambda file: "int broken = undeclared_name;")
    monkeypatch.setattr(device, "_module", lambda file, number: device._binary.__wrapped__(file, "80"))
    device.why_no_kernels.cache_clear()  # the fixture does that again at the end
    kv, keys, gradients = eight_keys(create, put, np.float32)
    assert push_in_calls(kv, keys, gradients, 8) == 0
    assert 'identifier "undeclared_name" is undefined' in caplog.text


@pytest.mark.parametrize("lack", ["libnvrtc.so", "CUDA headers"])
def test_the_doctor_says_what_to_install(fake_cupy, create, without_compiler, monkeypatch, lack):
    def without_headers(*_):
        raise RuntimeError("Failed to find CUDA headers")

    if lack == "CUDA headers":
        monkeypatch.setattr(fake_cupy, "ones", without_headers)
    else:
        without_compiler()
    report = doctor_cupy.check(create("dist_sync"))
    verdict, reason = doctor.judge_cupy(doctor.DoctorJobResult(), report, visible_gpus=1)
    assert verdict is doctor.Verdict.INCOMPLETE
    assert reason.endswith("run `pip install 'nvidia-cuda-nvrtc==13.*' 'nvidia-cuda-runtime==13.*'`")
    assert lack in doctor._cupy_results(doctor.DoctorJobResult(), report)[-1]
