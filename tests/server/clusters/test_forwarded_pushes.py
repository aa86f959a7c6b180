"""Lossless pulls of every codec in whole clusters: the server's value bit for bit, in the shortest form that pays."""

from __future__ import annotations

import gc

import numpy as np
import pytest

from kvstore.compression import registry
from kvstore.compression.codec import Codec, CompressionType, Params, Payload
from kvstore.distributed.lossless import PLAIN_ROUNDS, REST_ROUNDS, LosslessContext
from kvstore.distributed.pull_costs import Prices, PullCosts
from kvstore.errors import NonFiniteError
from kvstore.runtime.spare_memory import SpareMemory
from tests.simulator.network import Faults

CHUNK, SHAPE = 8192, (96, 256)
RAW = 4 * 96 * 256
HEADER = 110
"""No built-in codec's push has a longer header."""
CODECS = [str(name) for name in CompressionType if name != "none"]
TOP_K = {"type": "topk", "ratio": 0.01}
SPARSE = {"topk": {"ratio": 0.01}, "randomk": {"ratio": 0.01}, "ef21": {"ratio": 0.01}, "powersgd": {"rank": 2}}
"""The parameters for which the sizes in these tests hold."""
ROUGH = Faults(delay=(0.0002, 0.05), stall=0.02, stall_seconds=3.0, disconnect=0.02, duplicate=0.05)


class Job:
    """A cluster with the key 'w' of three chunks, whose workers push with `codec` and ask for lossless pulls."""

    def __init__(self, make_cluster, codec, optimizer=None, dtype=np.float32, **settings):
        settings = {"chunk_elements": CHUNK, "message_bytes": 1 << 16, "credit_bytes": 1 << 16} | settings
        self.cluster, self.codec = make_cluster(**settings), SPARSE.get(codec["type"], {}) | codec
        value = np.linspace(-1, 1, RAW // 4).astype(dtype).reshape(SHAPE)
        self.cluster.init("w", value, on_one_server=codec["type"] in ("powersgd", "topsum"))
        self.workers = self.cluster.workers
        for worker in self.workers:
            worker.keys["w"].lossless = LosslessContext(range(len(self.cluster.servers)))
        self.cluster.set_compression({"type": "2bit"})  # any setting without a `pull` codec
        if optimizer:
            self.cluster.set_optimizer(optimizer)
        self.last = self.workers[-1].keys["w"]

    def gradient(self, worker):
        key = worker.keys["w"]
        return np.random.default_rng([worker.rank, key.round]).standard_normal(SHAPE).astype(key.dtype)

    def chunks(self):
        keys = [self.cluster.simulator.machine(name).shard.stored.get("w") for name in self.cluster.servers]
        return sorted((chunk for key in keys if key for chunk in key.chunks.values()), key=lambda chunk: chunk.index)

    def push(self):
        """Return the bytes of all pushes but the last worker's."""
        counters = [worker.keys["w"].counters for worker in self.workers[:-1]]
        before = sum(counts.sent_bytes for counts in counters)
        self.cluster.wait([worker.push("w", self.gradient(worker), **self.codec) for worker in self.workers])
        return sum(counts.sent_bytes for counts in counters) - before

    def pull(self):
        """Check that all workers get the servers' value, and return the bytes that the last one has received."""
        counters = self.workers[-1].keys["w"].counters
        before, values = counters.pulled_bytes, self.cluster.pull_all("w")
        assert {value.tobytes() for value in values} == {b"".join(chunk.value.tobytes() for chunk in self.chunks())}
        return counters.pulled_bytes - before

    def train(self, rounds):
        sizes = []
        for _ in range(rounds):
            self.push()
            sizes.append(self.pull())
        return sizes


@pytest.fixture(autouse=True)
def _no_check_fails_unnoticed(caplog, request):
    yield
    has_failed = any("from now on" in record.getMessage() for record in caplog.get_records("call"))
    assert has_failed == ("fails" in request.node.name)


@pytest.mark.parametrize("optimizer", [None, "adam"])
@pytest.mark.parametrize(("workers", "average"), [(2, False), (3, True), (6, False)])
@pytest.mark.parametrize("name", CODECS)
def test_a_pull_takes_no_more_than_the_others_pushes(make_cluster, name, workers, average, optimizer):
    job = Job(make_cluster, {"type": name}, optimizer, workers=workers, average=average)
    job.train(1)
    for _ in range(3):
        others = job.push()
        assert job.pull() <= min(others + 3 * (workers - 1) * HEADER, RAW)


@pytest.mark.parametrize("optimizer", [None, "sgd"])
@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float64"])
@pytest.mark.parametrize("name", ["qsgd", "topk", "ef21", "powersgd"])
def test_keys_of_other_dtypes(make_cluster, name, dtype, optimizer):
    job = Job(make_cluster, {"type": name}, optimizer, np.dtype(dtype), average=True)
    assert max(job.train(3)[1:]) < RAW / 8


def test_workers_that_send_the_same_elements_get_a_sparse_sum(make_cluster):
    job = Job(make_cluster, {"type": "randomk", "ratio": 0.01}, workers=8, average=True)
    job.train(1)
    others = job.push()
    assert job.pull() < others / 5


def test_workers_may_push_with_different_codecs(make_cluster):
    job = Job(make_cluster, TOP_K, workers=4)
    job.train(1)
    for worker, name in zip(job.workers, ["randomk", "randomk", "qsgd", "1bit"], strict=True):
        worker.push("w", job.gradient(worker), type=name, **SPARSE.get(name, {}))
    assert job.pull() < RAW / 6


def test_a_repeated_pull_of_a_sum_is_sent_the_workers_own_push_too(make_cluster):
    job = Job(make_cluster, {"type": "int8"})
    once = job.train(2)[-1]
    assert job.pull() == 2 * once


@pytest.mark.parametrize("optimizer", [None, "sgd"])
def test_increments_of_an_aborted_round_are_not_missed(make_cluster, optimizer):
    job = Job(make_cluster, {"type": "ef21"}, optimizer)
    assert job.train(17)[0] == 2 * RAW
    first, second = job.workers
    job.cluster.wait([first.refuse("w"), second.push("w", job.gradient(second), **job.codec)])
    with pytest.raises(NonFiniteError):
        job.cluster.pull_all("w")
    second.keys["w"].aborts_raised_until = 18

    plain, fetched, short = job.train(3)
    assert plain == RAW and fetched == 2 * RAW and short < RAW / 50


def test_a_copy_of_increments_alone_does_not_suffice_for_a_new_optimizer(make_cluster):
    job = Job(make_cluster, {"type": "ef21"})
    job.train(17)
    job.cluster.set_optimizer("adam")
    fetched, short = job.train(2)
    assert fetched == 4 * RAW and short < RAW / 50


def test_a_replacement_is_sent_the_push_that_its_predecessor_made(make_cluster):
    job = Job(make_cluster, {"type": "int8"}, min_workers=1)
    short = job.train(2)[-1]
    lost = job.workers.pop()
    job.cluster.wait([lost.push("w", 2 * job.gradient(lost), type="int8")])
    job.cluster.simulator.kill(lost.name)
    noticed_by = job.cluster.simulator.now + 2 * job.cluster.config.dead_after
    job.cluster.run_until(lambda: job.cluster.simulator.now > noticed_by, 30.0, "the loss")

    joiner = job.cluster.add_joiner("joiner", lost.rank)
    job.cluster.run_until(lambda: job.cluster.session("joiner") is not None, 5.0, "the joiner's start")
    joiner.enter("w", lost)
    joiner.keys["w"].lossless = LosslessContext(range(2))
    joiner.keys["w"].choose_receiver(lost.policy)
    job.workers.append(joiner)
    assert job.train(2) == [2 * short, short]


# --- third-party codecs -----------------------------------------------------------------------------------------------


class HalvesParams(Params, frozen=True, tag="halves"):
    scale: float = 1.0


class Halves(Codec):
    """Has only the required methods. Its decoder reads a parameter."""

    params_type = HalvesParams
    decodes_on_workers = True

    def max_bytes(self, n, dtype):
        return n

    def encode(self, x, state, ctx):
        return Payload(np.rint(2 * x).astype(np.int8)), state

    def open(self, payload, ctx):
        return payload.data

    def add(self, opened, out):
        out += opened * np.float32(self.params.scale / 2)


@pytest.fixture
def halves(monkeypatch):
    monkeypatch.setitem(registry._CODECS, "halves", Halves)
    return {"type": "halves", "scale": 0.3}


def test_a_third_party_codec_needs_no_new_method(make_cluster, halves):
    first, *later = Job(make_cluster, halves, "sgd").train(3)
    assert first == RAW and max(later) < RAW / 4 + 3 * HEADER


def test_a_third_party_codec_may_decline(make_cluster, halves, monkeypatch):
    monkeypatch.setattr(Halves, "decodes_on_workers", False)
    assert Job(make_cluster, halves, "sgd").train(3) == [RAW] * 3


@pytest.mark.parametrize("fault", ["rounds differently", "raises"])
@pytest.mark.parametrize("optimizer", [None, "adam"])
def test_a_decoder_that_fails_on_workers_changes_no_value(make_cluster, halves, monkeypatch, optimizer, fault):
    job = Job(make_cluster, halves, optimizer)
    job.train(2)
    job.push()  # the servers have decoded the round

    def add(self, opened, out, original=Halves.add):
        if fault == "raises":
            raise RuntimeError("only servers can decode")
        original(self, opened, out)
        out[0] = np.nextafter(out[0] + 1, np.inf)

    with monkeypatch.context() as patch:
        patch.setattr(Halves, "add", add)
        job.pull()
    assert job.train(2) == [RAW, RAW]


# --- time and memory --------------------------------------------------------------------------------------------------


class FixedCosts(PullCosts):
    def __init__(self, **prices):
        super().__init__()
        self.fixed = Prices(**prices)

    def prices(self, kind, elements, round):
        return self.fixed


@pytest.mark.parametrize(
    ("decode", "form"), [(0, "pushes"), (4 * CHUNK // 3, "levels"), (4 * CHUNK, "uncompressed values")]
)
def test_the_price_of_decoding_decides_on_the_form(make_cluster, decode, form):
    job = Job(make_cluster, {"type": "2bit", "threshold": 0.5})
    job.last.lossless.costs = FixedCosts(decode=decode)
    bits = {"pushes": 2, "levels": 8 / 3, "uncompressed values": 32}[form]
    assert 32 * job.train(3)[-1] / RAW == pytest.approx(bits, abs=0.05)


def test_nothing_is_kept_for_workers_to_whom_no_form_pays(make_cluster):
    job = Job(make_cluster, TOP_K, "adam")
    assert job.train(2)[-1] < RAW / 50
    assert job.last.lossless.memory.used == 3 * RAW
    for worker in job.workers:
        worker.keys["w"].lossless.costs = FixedCosts(answer=RAW)

    assert job.train(20) == [RAW] * 20
    assert job.last.lossless.memory.used == 0
    assert not any(chunk.lossless.is_wanted for chunk in job.chunks())


def test_a_key_without_short_answers_rests_and_then_asks_again(make_cluster):
    job = Job(make_cluster, {"type": "fp16"}, workers=3)
    for worker in job.workers:
        worker.keys["w"].lossless.costs = FixedCosts()
    assert job.train(PLAIN_ROUNDS + 1) == [RAW] * (PLAIN_ROUNDS + 1)
    assert not any(chunk.lossless.is_wanted for chunk in job.chunks())

    job.codec = TOP_K
    *plain, short = job.train(REST_ROUNDS + 1)
    assert set(plain) == {RAW} and short < RAW / 20


@pytest.mark.parametrize("name", ["topk", "powersgd"])
def test_a_worker_without_room_pulls_uncompressed_values(make_cluster, name):
    job = Job(make_cluster, {"type": name}, "adam")
    job.last.lossless.memory = SpareMemory(lambda: 1000)
    assert job.train(4) == [RAW] * 4
    assert job.workers[0].keys["w"].counters.pulled_bytes < 3.1 * RAW, "the other worker is not affected"


def test_a_worker_gives_up_its_copies_when_memory_runs_short(make_cluster):
    job, free, now = Job(make_cluster, TOP_K, "adam"), [100 * RAW], [0.0]
    memory = job.last.lossless.memory = SpareMemory(lambda: free[0], lambda: now[0])
    assert job.train(2)[-1] < RAW / 50
    free[0], now[0] = 1000, 10.0
    assert job.train(2) == [RAW, RAW]
    assert memory.used == 0


@pytest.mark.parametrize(("name", "workers"), [("fp16", 2), ("int8", 4), ("int8", 8), ("1bit", 16), ("topk", 16)])
def test_a_servers_extra_memory_is_bounded_and_given_back(make_cluster, name, workers):
    job = Job(make_cluster, {"type": name}, workers=workers, servers=1)
    memory = job.cluster.simulator.machine("server-0").shard._keys.updates["w"]._memory
    for _ in range(4):
        job.train(1)
        assert memory.used <= 2 * RAW

    job.cluster.set_compression(None)
    job.train(2)
    gc.collect()
    assert memory.used == 0


def test_a_server_without_room_sends_uncompressed_values(make_cluster):
    job = Job(make_cluster, TOP_K, servers=1)
    job.cluster.simulator.machine("server-0").shard._keys.updates["w"]._memory = SpareMemory(lambda: 0)
    assert job.train(3) == [RAW] * 3


# --- a rough network --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(2 * len(CODECS)))
def test_skipped_repeated_and_overlapping_pulls_equal_uncompressed_ones(make_cluster, seed):
    rng = np.random.default_rng(seed)
    settings = {"workers": int(rng.integers(2, 4)), "servers": int(rng.integers(1, 3)), "average": rng.random() < 0.5}
    codec, optimizer = {"type": CODECS[seed // 2]}, [None, "adam", None, "sgd"][seed % 4]

    def program(job, worker, values):
        habits, in_flight = np.random.default_rng([seed, worker.rank]), []
        for number in range(10):
            worker.push("w", job.gradient(worker), **codec)
            for _ in range(habits.choice([0, 1, 1, 1, 2]) if number > 2 else 1):
                operation, value = worker.pull("w")
                in_flight.append(operation)
                values.append(value)
            while in_flight and (number <= 2 or number == 9 or habits.random() < 0.7):
                operation = in_flight.pop()
                yield operation
                assert operation.error is None

    def run(lossless):
        job = Job(make_cluster, codec, optimizer, seed=seed, faults=ROUGH if lossless else None, **settings)
        if not lossless:
            job.cluster.set_compression(None)
        values = [[] for _ in job.workers]
        job.cluster.run_programs([program(job, worker, values[worker.rank]) for worker in job.workers])
        return [[value.tobytes() for value in own] for own in values]

    assert run(True) == run(False)
