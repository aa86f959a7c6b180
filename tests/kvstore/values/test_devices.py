"""CuPy arrays on several devices, in every store. `scripts/test --cupy` runs these on fake devices."""

import threading

import numpy as np
import pytest

import kvstore
from kvstore.compression.registry import known_names
from kvstore.errors import ArrayError, NonFiniteError, OperationTimeoutError
from kvstore.group.fingerprints import PushFingerprinter
from scripts.tools.fake_cuda import cupy_trace
from tests.cases.garbage import flat_memory
from tests.compression.conftest import cupy_or_skip
from tests.kvstore.values.rows.tables import counting

pytestmark = pytest.mark.slow
SHAPE = (70, 130)
SETTINGS = [
    *({"type": name} for name in sorted({"auto", *known_names()})),
    {"type": "auto", "bits": 4, "momentum": 0.5},
    {"type": "2bit", "threshold": 0.5, "warmup_rounds": 1},
]


@pytest.fixture(params=[pytest.param("gpu", marks=[pytest.mark.gpu, pytest.mark.cupy])])
def put():
    """put(values, device) makes a CuPy array. Device 0 stays the current one. On few GPUs, the numbers wrap around."""
    cupy = cupy_or_skip()

    def put(values, device):
        with cupy.cuda.Device(device % cupy.cuda.runtime.getDeviceCount()):
            return cupy.array(values)

    return put


def train(kv, key, put, dtype, rounds=3):
    """Return what two outs and the result of a plain pull held after each round of gradients from two devices."""
    random, seen = np.random.default_rng(5), []
    kv.init(key, put(np.zeros(SHAPE, dtype), 2))
    outs = [put(np.zeros(SHAPE, dtype), device) for device in (2, 1)]
    for _ in range(rounds):
        first, second = random.standard_normal((2, *SHAPE)).astype(dtype)
        first[3] = second[3] = 0
        kv.pushpull(key, [put(first, 1), put(second.T.copy(), 2).T], out=outs)
        seen += [array.get() if hasattr(array, "get") else array.copy() for array in (*outs, kv.pull(key))]
    return np.array(seen)


def on_host(values, device):
    return values


@pytest.mark.parametrize("name", ["local", "device", "dist_sync", "dist_device_sync", "dist_device_async"])
def test_sums_of_several_devices_equal_those_of_the_host(put, make_job, name, tmp_path):
    """For every codec, through `save` too. Each library has a store of its own, since random numbers depend on keys."""
    results = []
    for place in (on_host, put):
        kv = make_job(store=name, chunk_elements=4096).stores[0] if "dist" in name else kvstore.create(name)
        if "async" in name:
            kv.set_optimizer("sgd", learning_rate=1.0)
        results.append({"half": train(kv, "half", place, np.float16)})
        for number, params in enumerate(SETTINGS if name in ("device", "dist_device_sync") else SETTINGS[:1]):
            if name != "local":
                kv.set_gradient_compression({"type": "fp16"}, per_key={f"{number}*": params})
            results[-1][str(params)] = train(kv, str(number), place, np.float32)
            counts = kv.stats()["keys"][str(number)]
            assert counts["sent_bytes"] < counts["raw_bytes"] or name == "local" or params["type"] == "none", params
        results[-1]["half, compressed"] = train(kv, f"{number} half", place, np.float16)
        kv.save(tmp_path / "saved")
    for case, expected in results[0].items():
        assert expected[-1].any(), case
        if "powersgd" in case:  # its matrix products are the library's
            np.testing.assert_allclose(results[1][case], expected, atol=1e-3, err_msg=case)
        else:
            np.testing.assert_array_equal(results[1][case], expected, err_msg=case)


@pytest.mark.parametrize("name", ["device", "dist_device_sync"])
def test_warnings_and_refusals_work_on_another_device(put, make_job, name, caplog):
    kv = make_job(store=name).stores[0] if "dist" in name else kvstore.create(name)
    kv.set_gradient_compression({"type": "2bit", "threshold": 1e6})
    train(kv, "w", put, np.float32, rounds=24)
    assert "training will barely progress" in caplog.text
    with pytest.raises(NonFiniteError):
        kv.push("w", [put(np.full(SHAPE, np.nan, np.float32), device) for device in (1, 2)])


@pytest.fixture
def pair(put, make_job):
    """Two ranks with the key 'w', and an out on a device."""
    job = make_job(2)
    job.parallel(lambda kv: kv.init("w", put(np.zeros(4, np.float32), 1)))
    return job, *job.stores, put(np.zeros(4, np.float32), 1)


ONES = np.ones(4, np.float32)


def test_only_the_thread_that_waits_writes_to_the_device(pair):
    _, kv, other, out = pair
    with cupy_trace.recording() as events:  # on a real GPU it stays empty
        handle = kv.pushpull_async("w", ONES, out=out)
        with pytest.raises(OperationTimeoutError, match="wait again"):
            handle.wait(0)
        other.pushpull("w", ONES, out=ONES.copy())
        assert handle._arrival.join(30) and not out.get().any()
        assert handle.wait() is out and out.get().tolist() == [2] * 4
        assert kv.pull("w").device.id == out.device.id
    assert {event.thread for event in events} <= {threading.current_thread().name}


@pytest.mark.parametrize("way", ["done", "join", "callback", "barrier", "close"])
def test_programs_that_never_wait_get_their_values(pair, way):
    _, kv, other, out = pair
    handle, seen, called = kv.pushpull_async("w", ONES, out=out), [], threading.Event()
    if way == "callback":
        handle.add_done_callback(lambda _: (seen.append(out.get()), called.set()))
    other.push("w", ONES)
    if way == "barrier":
        waiting = threading.Thread(target=other.barrier)
        waiting.start()
        kv.barrier()
        waiting.join()
    assert way != "done" or (handle._arrival.join(30) and handle.done())
    assert way != "join" or handle.join(30)
    assert way != "callback" or called.wait(30)
    assert way != "close" or kv.close() is None
    assert (seen or [out.get()])[0].tolist() == [2] * 4


def test_an_older_pull_does_not_overwrite_a_newer_one(pair):
    _, kv, other, out = pair
    older, newer = kv.pushpull_async("w", ONES, out=out), kv.pushpull_async("w", 5 * ONES, out=out)
    for _ in range(2):
        other.push("w", ONES)
    newer.wait()
    older.wait()
    assert out.get().tolist() == [6] * 4


def test_a_pull_that_failed_or_was_given_up_writes_nothing(pair):
    _, kv, other, out = pair
    handle = kv.pushpull_async("w", ONES, out=out)
    other.push("w", ONES)
    handle._arrival.join(30)
    handle.give_up()
    failed = kv.pushpull_async("w", ONES, out=out)
    other.leave_out(["w"], "has no gradient")
    for ended, text in ((handle, "interrupted"), (failed, "has no gradient")):
        with pytest.raises(kvstore.KVStoreError, match=text):
            ended.wait()
    assert not out.get().any()


def test_memory_is_flat_whether_or_not_handles_are_waited_for(put, make_job):
    (kv,) = make_job().stores
    kv.init("w", ONES)
    with flat_memory(most_alive=1) as watch:
        for number in range(12):
            handle = kv.pushpull_async("w", ONES, out=watch(put(ONES, 1)))
            if number % 3 == 1:
                handle.add_done_callback(lambda _: None)
            (handle.wait if number % 3 == 2 else handle._arrival.join)()
        del handle


class Foreign:
    """An array of an unknown library, whose `__array__` copies."""

    def __init__(self, device_type):
        self.memory, self.device_type = np.zeros(4, np.float32), device_type

    def __array__(self, *_, **__):
        return self.memory.copy()

    def __dlpack__(self, **options):
        return self.memory.__dlpack__(**options)

    def __dlpack_device__(self):
        return self.device_type, 0


def test_a_pull_into_a_foreign_array_writes_or_raises():
    kv = kvstore.create()
    kv.init("w", ONES)
    assert kv.pull("w", out=Foreign(device_type=1)).memory.tolist() == [1] * 4
    with pytest.raises(ArrayError, match=r"cannot be written in place.*from_dlpack"):
        kv.pull("w", out=Foreign(device_type=2))


def pull_row_1(out):
    kv = kvstore.create("device")
    kv.init("t", counting())
    return kv.row_sparse_pull("t", out=out, row_ids=[1])


def test_rows_are_pulled_into_an_array_on_another_device(put):
    assert pull_row_1(put(np.ones((6, 2), np.float32), 1)).get()[:, 1].tolist() == [1, 10, 1, 1, 1, 1]


@pytest.mark.gpu
def test_rows_are_pulled_into_a_tensor_on_a_gpu():
    torch = pytest.importorskip("torch")
    if not torch.cuda.is_available():
        pytest.skip("no CUDA device")
    assert pull_row_1(torch.ones(6, 2, device="cuda")).cpu()[:, 1].tolist() == [1, 10, 1, 1, 1, 1]


def test_only_gradients_on_the_first_device_are_fingerprinted(put):
    cupy_or_skip(devices=2)
    found, noise = [], np.random.default_rng(0).standard_normal(10_000, np.float32)
    watch = PushFingerprinter(found.append)
    for number in range(1, 6):
        watch.observe([("first", number, put(noise, 0)), ("second", number, put(noise, 1))])
    assert [list(fingerprints) for fingerprints in found] == [["'first'@1", "'first'@2"]]
