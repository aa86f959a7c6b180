"""The gossip store over real sockets, all ranks in one process."""

from __future__ import annotations

import secrets
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

import numpy as np
import pytest

from kvstore.config import REQUIRED_FOR_GOSSIP, Config, read_config
from kvstore.errors import (
    ArrayError,
    ClosedError,
    ConfigError,
    KeyExistsError,
    KeyNotInitializedError,
    MismatchError,
    NonFiniteError,
    NotSupportedError,
)
from kvstore.gossip.settings import read_gossip_settings
from kvstore.gossip.store import GossipStore
from kvstore.network.addresses import bind_endpoints, split_tcp
from kvstore.network.wire import Wire
from kvstore.network.zmq import ZmqTransport
from kvstore.runtime.loop import Loop
from kvstore.server.gossip.coordinator import Coordinator
from kvstore.shared_types import Role
from kvstore.store import KVStore

pytestmark = pytest.mark.slow

T = TypeVar("T")


class Job:
    """A coordinator in a thread, and a store for each rank."""

    def __init__(self, workers: int, settings: dict[str, Any], others: dict[str, Any], **config: Any) -> None:
        """`others`: settings of all ranks but the first."""
        self.stores: list[GossipStore] = []
        self._stop = threading.Event()
        common = {"root_uri": "127.0.0.1", "num_workers": workers, "job": secrets.token_hex(4), "timeout": 30.0}
        common |= config
        scheduler = read_config({}, ("root_uri",), role=Role.SCHEDULER, root_port=0, num_servers=1, **common)
        self._transport = ZmqTransport(scheduler)
        self._port = int(split_tcp(self._transport.bind(bind_endpoints(scheduler)[0]))[1])
        machine = Coordinator(scheduler, scheduler.job)
        loop = Loop(machine, self._transport, Wire(scheduler.job, scheduler.limits), tick_every=0.02)
        self._thread = threading.Thread(target=loop.run, args=(self._stop.is_set,), daemon=True)
        self._thread.start()
        self._common = common
        with ThreadPoolExecutor(workers) as pool:
            joining = [
                pool.submit(self.join, rank, {**settings, **(others if rank else {})}) for rank in range(workers)
            ]
        self.errors = [future.exception() for future in joining]
        self.stores = [future.result() for future in joining if future.exception() is None]

    def join(self, rank: int, settings: dict[str, Any]) -> GossipStore:
        config = read_config({}, REQUIRED_FOR_GOSSIP, worker_id=rank, root_port=self._port, **self._common)
        return GossipStore(config, read_gossip_settings({}, **settings))

    def parallel(self, call: Callable[[GossipStore], T]) -> list[T]:
        """Results in rank order; the first error is raised after all have ended."""
        with ThreadPoolExecutor(len(self.stores)) as pool:
            futures = [pool.submit(call, store) for store in self.stores]
        return [future.result() for future in futures]

    def close(self) -> None:
        with ThreadPoolExecutor(max(1, len(self.stores))) as pool:
            list(pool.map(GossipStore.close, self.stores))
        self._stop.set()
        self._thread.join(30)
        self._transport.close(1.0)


@pytest.fixture
def make_job() -> Iterator[Callable[..., Job]]:
    """make_job(workers, others={}, **settings) -> Job, ended after the test."""
    jobs: list[Job] = []

    def make(workers: int = 2, others: dict[str, Any] | None = None, **settings: Any) -> Job:
        jobs.append(Job(workers, {"c": 1, **settings}, others or {}))
        return jobs[-1]

    yield make
    for job in jobs:
        job.close()


def test_models_begin_as_rank_0s_are_averaged_and_end_identical(make_job: Callable[..., Job]) -> None:
    job = make_job(2)

    def train(store: GossipStore) -> list[Any]:
        first = store.init({"w": np.full((2, 3), store.rank + 1.0, np.float32), "steps": np.array(store.rank)})
        mixed = store.pushpull(first | {"w": first["w"] + store.rank})["w"].copy()
        return [store.rank, first["w"], first["steps"], mixed, store.final_model("w"), store.round]

    for rank, first, steps, mixed, final, round in job.parallel(train):
        assert rank in (0, 1)
        assert steps == 0
        assert round == 1
        np.testing.assert_array_equal(first, np.ones((2, 3)))
        np.testing.assert_array_equal(mixed, np.full((2, 3), 1.5))
        np.testing.assert_array_equal(final, np.full((2, 3), 1.5))


def test_results_go_where_the_caller_says(make_job: Callable[..., Job]) -> None:
    job = make_job(2)

    def train(store: GossipStore) -> None:
        names = ["a", "b"]
        model = [np.full(3, store.rank, np.float32), np.full((4, 2), store.rank, np.float64)[:, 0]]
        started = [np.ones(3, np.float32), np.ones(4)]
        assert store.broadcast(names, model, out=started) is started
        assert [array.max() for array in started] == [0, 0]
        assert store.pushpull(names, model, out=model) is model
        assert [set(array.tolist()) for array in model] == [{0.5}, {0.5}]
        out = {"b": np.empty(4)}
        assert store.final_model(out)["b"] is out["b"]
        assert out["b"].tolist() == [0.5] * 4

    job.parallel(train)


def test_a_torch_model_is_mixed_in_place(make_job: Callable[..., Job]) -> None:
    torch = pytest.importorskip("torch")
    job = make_job(2)

    def train(store: GossipStore) -> Any:
        model = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4))
        state = dict(model.state_dict())
        store.broadcast(state, out=state)
        with torch.no_grad():
            model[0].weight += store.rank
        store.pushpull(state, out=state)
        return model(torch.ones(2, 3)).detach(), store.final_model("0.weight"), model[0].weight.detach()

    (first, final, weight), (second, *_) = job.parallel(train)
    assert torch.equal(first, second)
    assert torch.equal(final, weight)


@pytest.mark.parametrize("library", ["numpy", "state_dict", "named_parameters"])
@pytest.mark.parametrize("uses_results", [True, False])
@pytest.mark.parametrize("has_out", [True, False])
@pytest.mark.parametrize("as_list", [True, False])
def test_a_model_that_trains_in_place_ends_as_the_mean(make_job, library, uses_results, has_out, as_list):
    torch = None if library == "numpy" else pytest.importorskip("torch")

    def train(store):
        if torch is None:
            params = {"weight": (weight := np.zeros((1, 2), np.float32))}
        else:
            model = torch.nn.Linear(2, 1, bias=False)
            params, weight = dict(getattr(model, library)()), model.weight.detach().numpy()
        weight[:] = 100 * store.rank
        params = list(params.values()) if as_list else params
        keys = (["weight"],) if as_list else ()

        result = store.init(*keys, params)
        for _ in range(3):
            params = result if uses_results else params
            weight += store.rank + 1
            result = store.pushpull(*keys, params, out=params if has_out else None)
        weight += store.rank + 1
        return store.final_model()["weight"].tolist(), weight.tolist()

    assert make_job(2).parallel(train) == [([[6, 6]], [[6, 6]])] * 2


@pytest.mark.parametrize("is_writable", [True, False])
@pytest.mark.parametrize("local_steps", [1, 3, 10])
def test_a_model_that_is_rebound_ends_as_the_mean(make_job, is_writable, local_steps):
    def train(store):
        weight = store.init("w", np.full(2, 100.0 * store.rank))
        for _ in range(4):
            weight = weight + store.rank + 1
            weight.flags.writeable = is_writable
            weight = store.pushpull("w", weight)
        return store.final_model("w").tolist()

    assert make_job(2, local_steps=local_steps).parallel(train) == [[6, 6]] * 2


def test_copies_that_are_never_trained_fail_on_all_workers(make_job):
    def train(store):
        weight = np.linspace(0, 1, 50)
        params = store.init({"w": weight.copy()})
        for _ in range(3):
            weight += 1
            store.pushpull(params, out=params)
        with pytest.raises(ArrayError, match=r"final model equals the initial one.*not copies"):
            store.final_model()

    make_job(3).parallel(train)


def test_a_worker_that_does_not_train_gets_the_final_model(make_job):
    def train(store):
        weight = store.init("w", np.zeros(2))
        for _ in range(2):
            weight += store.rank
            store.pushpull("w", weight)
        return store.final_model("w").tolist()

    assert make_job(2, local_steps=10).parallel(train) == [[1, 1]] * 2


def test_local_steps_and_the_end_of_the_job(make_job: Callable[..., Job]) -> None:
    job = make_job(1, local_steps=3, rounds=2)
    (store,) = job.stores
    store.init("w", np.zeros(2, np.float32))
    rounds = []
    for _ in range(6):
        store.pushpull("w", np.ones(2, np.float32))
        rounds.append(store.round)
    assert rounds == [0, 0, 1, 1, 1, 2]
    with pytest.raises(ClosedError, match="all 2 rounds"):
        store.pushpull("w", np.ones(2, np.float32))
    assert store.final_model("w").tolist() == [1, 1]
    assert store.stats()["rounds"]["idle"] == 2


def test_a_damaged_model_is_refused_and_the_others_go_on(make_job: Callable[..., Job]) -> None:
    job = make_job(2)

    def train(store: GossipStore) -> list[float]:
        model = store.init("w", np.zeros(4, np.float32))
        bad = np.array([1, np.nan, 1, 1], np.float32)
        if store.rank == 1:
            with pytest.raises(NonFiniteError, match="'w'") as error:
                store.pushpull("w", bad, out=bad)
            assert (error.value.rank, error.value.key, error.value.count) == (1, "w", 1)
            assert bad[0] == 1
        else:
            assert store.pushpull("w", model).tolist() == [0] * 4, "the peer had nothing to give"
        found: list[float] = store.pushpull("w", model + store.rank).tolist()
        return found

    assert job.parallel(train) == [[0.5] * 4] * 2


def test_what_is_wrong_is_reported_before_anything_is_sent(make_job: Callable[..., Job]) -> None:
    (store,) = make_job(1).stores
    model = {"a": np.zeros(2, np.float32), "b": np.zeros(3, np.float32)}
    with pytest.raises(KeyNotInitializedError):
        store.final_model()
    with pytest.raises(ArrayError, match="20000000000 bytes"):
        store.init("huge", np.broadcast_to(np.float32(0), (5_000_000_000,)))
    store.init(model)
    for wrong, error in (
        ({"a": model["a"]}, ArrayError),
        ({**model, "c": model["a"]}, KeyNotInitializedError),
        ({**model, "a": np.zeros(3, np.float32)}, ArrayError),
        ({**model, "a": np.zeros(2)}, ArrayError),
    ):
        with pytest.raises(error):
            store.pushpull(wrong)
    with pytest.raises(KeyExistsError):
        store.init("a", model["a"])
    frozen = np.zeros(2, np.float32)
    frozen.flags.writeable = False
    with pytest.raises(ArrayError, match="read-only"):
        store.pushpull(model, out=[frozen, model["b"]])
    assert store.round == 0
    store.pushpull(model)
    with pytest.raises(KeyExistsError, match="first pushpull"):
        store.init("c", model["a"])
    store.close()
    with pytest.raises(ClosedError):
        store.pushpull(model)


MISSING = [name for name in vars(KVStore) if not name.startswith("_") and not hasattr(GossipStore, name)]


@pytest.mark.parametrize("name", [name for name in MISSING if callable(getattr(KVStore, name))])
def test_calls_that_need_servers_say_what_to_use(name: str) -> None:
    store: Any = GossipStore.__new__(GossipStore)
    with pytest.raises(NotSupportedError, match=f"^{name} is not supported.*; .*(pushpull|worker|local|c and)"):
        getattr(store, name)("w", 1)


def test_other_names_are_no_attributes() -> None:
    assert not hasattr(GossipStore.__new__(GossipStore), "pushpul")


def test_settings_must_match(make_job: Callable[..., Job]) -> None:
    job = make_job(2, others={"c": 7})
    assert job.stores == []
    assert all(isinstance(error, MismatchError) and "c=7 instead of 1" in str(error) for error in job.errors)


def test_models_must_match(make_job: Callable[..., Job]) -> None:
    job = make_job(2)

    def start(store: GossipStore) -> object:
        try:
            return store.init("w", np.zeros(2 + store.rank, np.float32)).shape
        except ArrayError as error:
            return error.key

    assert job.parallel(start) == [(2,), "w"]


def test_barrier_and_who_is_there(make_job: Callable[..., Job]) -> None:
    job = make_job(3)
    job.parallel(GossipStore.barrier)
    assert [store.rank for store in job.stores] == [0, 1, 2]
    assert {
        (store.num_workers, store.type, store.num_dead_node(), store.is_capable("optimizer")) for store in job.stores
    } == {(3, "dist_gossip", 0, False)}
    job.stores.pop().close()
    job.parallel(GossipStore.barrier)


@pytest.mark.real_clock
def test_a_first_model_may_take_longer_than_the_timeout():
    """Rank 0 waits for its first round meanwhile. 900 kB at 0.3 MB/s take two timeouts."""
    job = Job(2, {"c": 100}, {}, timeout=1.5, rate_limit=0.3, message_bytes=16_384)

    def train(store):
        return store.pushpull("w", store.init("w", np.full(225_000, 1 + store.rank, np.float32)))

    try:
        assert all((model == 1).all() for model in job.parallel(train))
    finally:
        job.close()


@pytest.mark.parametrize(("seeds", "warnings"), [((1, 1), 1), ((1, 2), 0)])
def test_workers_that_take_identical_steps_are_reported(make_job, caplog, seeds, warnings):
    def train(store):
        random = np.random.default_rng(seeds[store.rank])
        weights = store.init("w", np.linspace(0, 1, 100))
        for _ in range(3):
            weights = store.pushpull("w", weights) + random.standard_normal(100)
        store.close()

    make_job(2).parallel(train)
    assert caplog.text.count("workers 0, 1 sent identical updates") == warnings


def test_a_trace_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="gossip jobs write no trace"):
        GossipStore(Config(trace=str(tmp_path / "trace.json")), read_gossip_settings({}))


def test_the_loss_of_a_round_is_logged(make_job):
    def work(kv):
        kv.init("w", np.zeros(4, np.float32))
        kv.pushpull("w", np.ones(4, np.float32), loss=kv.rank + 0.5)
        return kv.metrics()["loss"]

    assert make_job().parallel(work) == [0.5, 1.5]


def test_a_store_lists_its_keys_and_describes_itself(make_job: Callable[..., Job]) -> None:
    def describe(store: GossipStore) -> None:
        assert store and store.keys() == []
        store.init({"w": np.zeros(3), 1: np.zeros(3)})
        assert store.keys() == ["w", 1] and "w" in store and "1" not in store
        assert repr(store) == f"<dist_gossip store: rank {store.rank} of 2, 2 keys>"
        store.barrier()  # rank 1 needs rank 0's initial values
        store.close()
        assert repr(store) == f"<dist_gossip store: rank {store.rank} of 2, closed>"

    make_job(2).parallel(describe)
