"""Lossless pulls through the store's calls: the same values as uncompressed ones, and the bytes that `stats` counts."""

from __future__ import annotations

import numpy as np
import pytest

from kvstore.compression import registry
from kvstore.compression.codec import Codec, Params, Payload
from kvstore.distributed.lossless import STATE_FETCH_INTERVAL
from kvstore.distributed.pull_costs import PROHIBITIVE, Prices, PullCosts

pytestmark = pytest.mark.slow

SIZE = 6144
RAW, SHORT = 4 * SIZE, 2 * (34 + SIZE // 2 // 4)
SETTINGS = {"chunk_elements": SIZE // 2, "rate_limit": 10_000, "timings": '{"step": 1}'}
"""With modeled timings, a worker takes the shortest form whatever the speed of this machine."""
TWO_BIT = {"type": "2bit", "threshold": "0.5"}


class Trainer:
    """Records each pulled value of key 'w', and its bytes."""

    def __init__(self, kv):
        self.kv, self.values, self.sizes = kv, [], []
        self._rng, self._out = np.random.default_rng(kv.rank), np.zeros(SIZE, np.float32)
        kv.broadcast("w", np.linspace(-1, 1, SIZE, dtype=np.float32))

    def steps(self, count):
        for _ in range(count):
            before = self.kv.stats()["total"]["pulled_bytes"]
            self.kv.pushpull("w", self._rng.standard_normal(SIZE, np.float32), out=self._out)
            self.values.append(self._out.tobytes())
            self.sizes.append(self.kv.stats()["total"]["pulled_bytes"] - before)
            self._out[:] = np.nan  # the array is the caller's


def sizes_of(make_job, program, **settings):
    """Return the bytes of rank 1's pulls, after checking its values against a job with uncompressed pulls."""

    def run(kv):
        trainer = Trainer(kv)
        program(kv, trainer.steps)
        return trainer

    first, second = make_job(2, 2, **SETTINGS | settings).parallel(run)
    plain, _ = make_job(2, 2, **SETTINGS | settings, lossless_pulls=False).parallel(run)
    assert first.values == second.values == plain.values
    assert set(plain.sizes) == {RAW}
    return second.sizes


def test_a_training_with_changes_of_its_settings(make_job):
    def program(kv, steps):
        kv.set_optimizer("sgd", learning_rate=0.1, wd=1e-3, clip_gradient=0.7)
        steps(1)
        kv.set_gradient_compression(TWO_BIT | {"warmup_rounds": 2})
        steps(3)
        kv.set_learning_rate(0.03, {"w": 3})
        steps(1)
        kv.barrier()
        if kv.rank == 0:
            kv.set_value("w", np.ones(SIZE, np.float32))
        kv.barrier()
        steps(2)
        kv.broadcast("w", np.full(SIZE, 2, np.float32))
        steps(2)
        kv.clear_gradient_compression()
        steps(1)

    assert sizes_of(make_job, program) == [RAW, RAW, RAW, SHORT, SHORT, RAW, SHORT, RAW, SHORT, RAW]


@pytest.mark.parametrize("calls", [("save", "load"), ("save_optimizer_states", "load_optimizer_states")])
def test_loaded_state_replaces_the_workers_copy(make_job, tmp_path, calls):
    def program(kv, steps):
        save, load = (getattr(kv, call) for call in calls)
        kv.set_optimizer("adam", learning_rate=0.1)
        kv.set_gradient_compression(TWO_BIT)
        steps(2)
        save(tmp_path / "saved")
        steps(STATE_FETCH_INTERVAL - 2)
        load(tmp_path / "saved")
        steps(2)

    assert sizes_of(make_job, program) == [3 * RAW, *[SHORT] * (STATE_FETCH_INTERVAL - 1), 3 * RAW, SHORT]


def test_means(make_job):
    def program(kv, steps):
        kv.set_gradient_compression(TWO_BIT)
        steps(3)

    assert sizes_of(make_job, program, average=True) == [RAW, SHORT, SHORT]


@pytest.mark.parametrize("transport", ["tcp", "auto"])
def test_pulls_within_a_host_stay_uncompressed(make_job, transport):
    def program(kv, steps):
        kv.set_optimizer("sgd")
        kv.set_gradient_compression(TWO_BIT)
        steps(3)

    assert sizes_of(make_job, program, rate_limit=None, transport=transport) == [RAW] * 3


SMALL_KEYS, SMALL = list(range(12)), 4096


def train_small_keys(kv, codec, rounds, by_key=False):
    """Return the last values of keys that share a bucket, and the bits per element of each round's pulls."""
    kv.set_gradient_compression(codec)
    kv.set_optimizer("sgd", momentum=0.9)
    outs, rng, bits = [np.zeros(SMALL, np.float32) for _ in SMALL_KEYS], np.random.default_rng(kv.rank), []
    kv.init(SMALL_KEYS, outs)
    for _ in range(rounds):
        before = kv.stats()["total"]["pulled_bytes"]
        gradients = [rng.standard_normal(SMALL, np.float32) for _ in SMALL_KEYS]
        if by_key:
            for key in SMALL_KEYS:
                kv.push(key, gradients[key])
            for key in SMALL_KEYS:
                kv.pull(key, out=outs[key])
        else:
            kv.pushpull(SMALL_KEYS, gradients, out=outs)
        bits.append(8 * (kv.stats()["total"]["pulled_bytes"] - before) / SMALL / len(SMALL_KEYS))
    return np.concatenate(outs).tobytes(), bits


SMALL_SETTINGS = SETTINGS | {"chunk_elements": SMALL}


@pytest.mark.parametrize("by_key", [False, True])
@pytest.mark.parametrize(("codec", "most_bits"), [("2bit", 2.1), ("1bit,bucket_size=1024", 1.3)])
def test_small_keys_get_the_other_workers_pushes(make_job, codec, most_bits, by_key):
    def run(**settings):
        return make_job(2, 1, **SMALL_SETTINGS, **settings).parallel(lambda kv: train_small_keys(kv, codec, 5, by_key))

    (values, bits), (other_values, _) = run()
    assert values == other_values == run(lossless_pulls=False)[0][0]
    assert bits[0] == 64 and max(bits[1:]) < most_bits


def test_small_keys_return_to_their_bucket_while_short_forms_do_not_pay(make_job):
    class FastLink(PullCosts):
        def prices(self, kind, elements, round):
            asked.append(round)
            return Prices(PROHIBITIVE, PROHIBITIVE)

    def train(kv):
        kv._definitions._common.lossless.costs = FastLink()
        return train_small_keys(kv, "2bit", 90)[1]

    asked = []
    assert set(make_job(1, 1, **SMALL_SETTINGS).parallel(train)[0]) == {32}
    assert sorted(set(asked)) == [1, 66]


def test_a_third_party_codec_never_decodes_while_it_encodes(make_job, monkeypatch):
    class CheckedParams(Params, frozen=True, tag="checked"):
        pass

    class Checked(Codec):
        params_type = CheckedParams
        decodes_on_workers = True

        def max_bytes(self, n, dtype):
            return n

        def encode(self, x, state, ctx):
            if ctx.key == "w":
                held.append(("encode", locks[0].locked()))
            return Payload(x.astype(np.int8)), state

        def open(self, payload, ctx):
            if ctx.key == "w":
                held.append(("decode", locks[0].locked()))
            return payload.data

        def add(self, opened, out):
            out += opened

    def train(kv):
        locks.append(kv._definitions._common.lossless.codec_lock)
        kv.set_gradient_compression("checked")
        kv.init("w", np.zeros(SIZE // 2, np.float32))
        for _ in range(2):
            kv.pushpull("w", np.ones(SIZE // 2, np.float32))

    held, locks = [], []
    monkeypatch.setitem(registry._CODECS, "checked", Checked)
    make_job(1, 1, **SETTINGS).parallel(train)
    by_server, by_worker = ("decode", False), ("decode", True)
    assert [call for call in held if call != by_server] == [("encode", True), ("encode", True), by_worker]
    assert held[-1] == by_worker
