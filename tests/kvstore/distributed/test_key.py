"""A worker's view of a key: its chunks, where pulled ones go, its copy of encoded values, its counters."""

from __future__ import annotations

import random
import threading
import weakref
from typing import Any

import ml_dtypes
import numpy as np
import pytest

from kvstore.compression.codec import Context
from kvstore.compression.codecs.eden import Eden
from kvstore.compression.copies import encode_difference
from kvstore.distributed.destination import Destination, NoDestination, avoid_overlap, finish_all
from kvstore.distributed.key import DistKey, collect_stats
from kvstore.distributed.receiver import HeldCopy
from kvstore.distributed.startup.broadcast import OwnValue
from kvstore.errors import KVStoreError, PayloadError, ProtocolError
from kvstore.local.store import LocalStore
from kvstore.network.messages import ChunkEntry, ValueEntry
from kvstore.values.arrays import Template
from kvstore.values.counters import Counters


def make_key(shape: tuple[int, ...] = (10, 15), dtype: Any = np.float32, **facts: Any) -> DistKey:
    settings = {"chunk_elements": 64, "num_servers": 2, "rank": 1, **facts}
    return DistKey("w", Template(shape, np.dtype(dtype)), **settings)


def test_chunks_and_where_they_are() -> None:
    key = make_key(first=1)
    assert (key.elements, list(key.chunks)) == (150, [0, 1, 2])
    assert [key.part(chunk) for chunk in key.chunks] == [slice(0, 64), slice(64, 128), slice(128, 150)]
    assert [key.server(chunk) for chunk in key.chunks] == [1, 0, 1]
    assert key.servers == {0, 1}
    assert make_key(first=1, on_one_server=True).servers == {1}
    assert make_key((3,), first=1).servers == {1}
    assert (key.placement_sizes, make_key(on_one_server=True).placement_sizes) == ([256, 256, 88], [600])


@pytest.mark.parametrize(("shape", "elements"), [((), 1), ((0,), 0), ((4, 0, 3), 0)])
def test_scalars_and_empty_arrays_have_one_chunk(shape: tuple[int, ...], elements: int) -> None:
    key = make_key(shape)
    assert (key.elements, [key.part(chunk) for chunk in key.chunks]) == (elements, [slice(0, elements)])


def test_a_pull_asks_for_own_pushes_and_assignments() -> None:
    assert make_key(round=4, epoch=2).pull_entry(1) == ChunkEntry("w", 1, 4, 2)


def test_arrays_of_several_devices_are_summed_in_order() -> None:
    """float32 has no 1e8 + 1."""
    arrays = [np.array([value], np.float32) for value in (1e8, 1.0, -1e8)]
    assert make_key((1,)).reduce(arrays, False).tolist() == [0.0]
    assert make_key((1,)).reduce([arrays[0], arrays[2], arrays[1]], False).tolist() == [1.0]
    single = np.zeros((2, 2), np.float32)
    assert np.shares_memory(make_key((2, 2)).reduce([single], False), single)


def test_halves_are_summed_in_float32() -> None:
    arrays = [np.array([value], np.float16) for value in (2048, 1, 1)]
    total = make_key((1,), np.float16).reduce(arrays, False)
    assert (total.dtype, total.tolist()) == (np.float16, [2050.0])
    assert make_key((1,), np.float16).reduce([np.array([40_000], np.float16)] * 2, False) == np.inf  # and no warning


def fill(destination: Destination, key: DistKey) -> None:
    """As the worker's thread does: chunk i is all i + 1."""
    for chunk in key.chunks:
        part = key.part(chunk)
        values = np.full(part.stop - part.start, chunk + 1, key.dtype)
        destination.chunk(chunk)[:] = values.view(np.uint8)


EXPECTED = np.array([1] * 64 + [2] * 64 + [3] * 22, np.float32).reshape(10, 15)


def test_without_out_a_new_array_is_returned() -> None:
    key = make_key()
    destination = Destination(key, [])
    fill(destination, key)
    result = finish_all([destination])[0]
    assert np.array_equal(result, EXPECTED)
    assert result.flags.writeable


def test_contiguous_out_is_filled_in_place() -> None:
    key, out = make_key(), np.zeros((10, 15), np.float32)
    destination = Destination(key, [out])
    assert np.shares_memory(destination.chunk(0), out)
    fill(destination, key)
    assert finish_all([destination])[0] is out
    assert np.array_equal(out, EXPECTED)


@pytest.mark.parametrize(
    "out",
    [
        np.zeros((10, 15), np.float32, order="F"),
        np.zeros((10, 30), np.float32)[:, ::2],
        np.zeros((10, 15), ">f4"),
    ],
)
def test_any_out_is_filled_at_the_end(out: Any) -> None:
    key = make_key()
    destination = Destination(key, [out])
    fill(destination, key)
    assert not out.any()
    finish_all([destination])
    assert np.array_equal(out, EXPECTED)


def test_several_outs() -> None:
    key, outs = make_key(), [np.zeros((10, 15), np.float32) for _ in range(2)]
    destination = Destination(key, outs)
    fill(destination, key)
    finish_all([destination])
    assert all(np.array_equal(out, EXPECTED) for out in outs)


@pytest.mark.slow
def test_chunks_go_straight_into_a_torch_tensor() -> None:
    torch = pytest.importorskip("torch", reason="PyTorch is not installed")
    weight = torch.nn.Parameter(torch.zeros(10, 15))
    destination = Destination(make_key(), [weight])
    destination.chunk(2)[:] = np.full(22, 7, np.float32).view(np.uint8)
    assert weight.detach().reshape(-1).tolist() == [0.0] * 128 + [7.0] * 22
    halves = torch.zeros(4, dtype=torch.bfloat16)
    Destination(make_key((4,), "bfloat16"), [halves]).chunk(0)[:] = np.array([0x3F80] * 4, np.uint16).view(np.uint8)
    assert halves.tolist() == [1.0] * 4
    column = torch.zeros(10, 15, 2)[..., 0]
    destination = Destination(make_key(), [column])
    destination.flat[:] = 3
    assert column.sum() == 0
    finish_all([destination])
    assert column.sum() == 450


def test_what_is_read_is_not_overwritten_unless_by_the_same_key() -> None:
    """Outs that lie anywhere in the memory of the values, the same array included."""
    seed = random.randrange(2**32)
    draw = random.Random(seed)
    direct = 0
    for _ in range(500):
        memory = np.zeros(24, np.float32)
        starts = draw.sample(range(0, 24, 2), k=draw.randrange(1, 5))
        values = [memory[start : start + 2] for start in starts]
        outs = [draw.choice([value, memory[(start := draw.randrange(22)) : start + 2]]) for value in values]
        destinations = [Destination(make_key((2,)), [out]) for out in outs]
        avoid_overlap(destinations, {pulled.key: value for pulled, value in zip(destinations, values, strict=True)})
        for number, destination in enumerate(destinations):
            shared = [other for other, value in enumerate(values) if np.shares_memory(value, destination.flat)]
            assert shared in ([], [number]), f"seed {seed}"
            direct += destination.flat.base is memory
    assert direct > 100, "outs of their own are written without a copy"


N = 100  # two chunks, of 64 and 36 elements
FIRST = np.arange(64, dtype=np.float32)
MORE = np.linspace(-1, 1, 64, dtype=np.float32)


def value(version: int, codec: str = "none", base: int = 0, chunk: int = 0, **meta: Any) -> ValueEntry:
    return ValueEntry(ChunkEntry("w", chunk, 1, 1, held=0), version, codec, meta, base)


def encoded(x: Any = MORE) -> tuple[dict[str, Any], bytes]:
    payload = encode_difference(x, Eden(), Context("w", x.size))
    assert payload is not None
    return dict(payload.meta), payload.data.tobytes()


def decoded(x: Any = MORE) -> Any:
    """What the encoding of x adds."""
    context, found = Context("w", x.size), np.zeros(x.size, np.float32)
    payload = encode_difference(x, Eden(), context)
    assert payload is not None
    Eden().decode_add(payload, found, context)
    return found


def filled(copy, value, frame):
    """Give the copy a pulled value, and return the bytes that it writes."""
    target = np.empty(copy._context(value.asked.chunk).n, copy._dtype).view(np.uint8)
    copy.fill(value, frame, target)
    return target


@pytest.fixture
def copy() -> HeldCopy:
    """Version 5 of the first chunk, and nothing of the second."""
    copy = HeldCopy("w", N, np.dtype(np.float32), 64)
    filled(copy, value(5), FIRST.tobytes())
    return copy


def test_a_difference_is_added_to_the_version_before(copy: HeldCopy) -> None:
    meta, payload = encoded()
    found = filled(copy, value(6, "eden", base=5, **meta), payload)
    assert np.array_equal(found.view(np.float32), FIRST + decoded())
    assert (copy.version(0), copy.version(1)) == (6, 0)
    again = filled(copy, value(6, "eden", base=5, **meta), payload)
    assert np.array_equal(again.view(np.float32), FIRST + decoded()), "an answer that came twice counts once"
    first_value = filled(copy, value(7, "eden", **meta), payload)
    assert np.array_equal(first_value.view(np.float32), decoded()), "without a base it is the whole value"


@pytest.mark.parametrize(
    ("codec", "base", "change", "error", "text"),
    [
        ("eden", 5, {"cut": 1}, PayloadError, "bytes"),
        ("eden", 5, {"more": 1000}, PayloadError, "bytes"),
        ("eden", 5, {"meta": {}}, PayloadError, "stream"),
        ("eden", 5, {"meta": {"bits": 77}}, PayloadError, "bits"),
        ("eden", 4, {}, ProtocolError, "against version 4, but this worker has version 5"),
        ("eden", 0, {"cut": 1}, PayloadError, "bytes"),
        ("none", 0, {}, ProtocolError, "bytes, expected 256"),
        ("none", 0, {"more": 10**6}, ProtocolError, "bytes, expected 256"),
        ("os.system", 5, {}, ProtocolError, "os.system"),
        ("2bit", 5, {}, PayloadError, "'w'"),
    ],
)
def test_what_does_not_fit_names_the_key_and_changes_nothing(
    copy: HeldCopy, codec: str, base: int, change: dict[str, Any], error: type[KVStoreError], text: str
) -> None:
    meta, payload = encoded()
    wrong = payload[change.get("cut", 0) :] + bytes(change.get("more", 0))
    numbers = {**meta, **change["meta"]} if change.get("meta") else {} if "meta" in change else meta
    with pytest.raises(error, match=text) as caught:
        filled(copy, value(6, codec, base, **numbers), wrong)
    assert caught.value.key == "w"
    assert copy.version(0) == 5
    assert np.array_equal(filled(copy, value(5), b"").view(np.float32), FIRST)
    filled(copy, value(6, "eden", base=5, **meta), payload)


def test_a_whole_value_is_held_as_its_payload_and_can_be_built_on() -> None:
    copy = HeldCopy("w", 64, np.dtype(np.float32), 64)
    filled(copy, value(1), FIRST.tobytes())
    memory = weakref.ref(copy._values)
    meta, payload = encoded()
    filled(copy, value(2, "eden", **meta), payload)[:] = 0
    assert memory() is None
    assert copy.lend() is None
    assert np.array_equal(filled(copy, value(2), b"").view(np.float32), decoded())
    assert np.array_equal(filled(copy, value(3, "eden", base=2, **meta), payload).view(np.float32), 2 * decoded())


def test_a_lent_copy_changes_only_by_pulls_into_it(copy: HeldCopy) -> None:
    assert copy.lend() is None, "the second chunk is missing"
    filled(copy, value(5, chunk=1), FIRST[:36].tobytes())
    lent = copy.lend()[:64]
    assert copy.lend() is None
    meta, payload = encoded()
    copy.fill(value(6, "eden", base=5, **meta), payload, lent.view(np.uint8))
    expected = FIRST + decoded()
    assert np.array_equal(lent, expected)
    other_target = filled(copy, value(7, "eden", base=6, **meta), payload)
    assert np.array_equal(lent, expected)
    assert np.array_equal(other_target.view(np.float32), expected + decoded())
    copy.fill(value(8, "eden", base=7, **meta), payload, lent.view(np.uint8))
    assert np.array_equal(lent, expected + decoded() + decoded())


@pytest.mark.parametrize("dtype", [np.float16, ml_dtypes.bfloat16, np.float64])
def test_every_floating_type_has_one_arithmetic(dtype: Any) -> None:
    """In float32 or wider, rounded once."""
    copy = HeldCopy("w", 64, np.dtype(dtype), 64)
    first: Any = FIRST.astype(dtype)
    filled(copy, value(1), first.tobytes())
    meta, payload = encoded()
    found = filled(copy, value(2, "eden", base=1, **meta), payload).view(dtype)
    wide = np.float64 if dtype is np.float64 else np.float32
    assert np.array_equal(found, (first.astype(wide) + decoded()).astype(dtype))


def counted_key(name: str, elements: int, **counters: float) -> DistKey:
    counted = Counters(**counters)  # type: ignore[arg-type]
    return DistKey(name, Template((elements,), np.dtype(np.float32)), 64, 2, 0, counters=counted)


def test_totals_are_sums_over_keys() -> None:
    stats = collect_stats(
        [counted_key("a", 64, pushes=2, raw_bytes=512), counted_key("b", 64, pushes=3, pulls=1, wait_seconds=0.5)], 2
    )
    assert stats["keys"]["a"] == {
        "pushes": 2, "pulls": 0, "raw_bytes": 512, "sent_bytes": 0, "pulled_bytes": 0,
        "encode_seconds": 0.0, "wait_seconds": 0.0, "decode_seconds": 0.0,
        "sent_share": 0.0,
    }  # fmt: skip
    assert {name: stats["total"][name] for name in ("pushes", "pulls", "raw_bytes", "wait_seconds")} == {
        "pushes": 5,
        "pulls": 1,
        "raw_bytes": 512,
        "wait_seconds": 0.5,
    }


def test_servers_have_the_shares_of_their_chunks() -> None:
    key = counted_key("a", 96, raw_bytes=384, sent_bytes=24)
    stats = collect_stats([key], 2)
    home = key.server(0)
    assert stats["servers"][home] == pytest.approx({"raw_bytes": 256, "sent_bytes": 16})
    assert stats["servers"][1 - home] == pytest.approx({"raw_bytes": 128, "sent_bytes": 8})


def test_empty_key_and_no_keys() -> None:
    assert collect_stats([counted_key("a", 0, pushes=1)], 1)["total"]["pushes"] == 1
    assert collect_stats([], 2)["servers"] == {server: {"raw_bytes": 0.0, "sent_bytes": 0.0} for server in range(2)}


def test_seconds_and_shares_are_floats_and_all_else_whole_numbers() -> None:
    for stats in (
        collect_stats([counted_key("a", 96, pushes=1, raw_bytes=383)], 2),
        collect_stats([], 2),
        LocalStore().stats(),
    ):
        for counters in (stats["total"], *stats["keys"].values(), *stats["servers"].values()):
            for name, count in counters.items():
                assert type(count) is (float if name.endswith(("seconds", "share")) else int), name


@pytest.mark.slow
def test_only_waiting_counts_as_waiting(make_job: Any) -> None:
    store = make_job(1, 1).stores[0]
    store.init("w", np.zeros(3, np.float32))
    before, ended = store.stats()["total"]["wait_seconds"], threading.Event()
    handle = store.pushpull_async("w", np.ones(3, np.float32))
    handle.add_done_callback(lambda _: ended.set())
    assert ended.wait(60)
    assert store.stats()["total"]["wait_seconds"] == before
    handle.wait()
    assert store.stats()["total"]["wait_seconds"] > before


@pytest.mark.parametrize(
    ("fields", "text"),
    [({"codec": "eden"}, "was requested uncompressed"), ({"digest": "other"}, "a digest that was not requested")],
)
def test_a_broadcast_value_in_a_form_that_was_not_requested_is_refused(fields, text):
    key = make_key((64,))
    receiver = OwnValue(key, FIRST, ["own"])
    with pytest.raises(ProtocolError, match=text):
        receiver.fill(ValueEntry(receiver.ask(key.pull_entry(0)), 1, **fields), b"", np.empty(256, np.uint8))


def test_a_pull_that_only_waits_takes_no_memory_when_pushed_arrays_overlap():
    destination = NoDestination(make_key())
    avoid_overlap([destination], {destination.key: FIRST, make_key(): FIRST})
    assert destination.chunk(0).size == 0
