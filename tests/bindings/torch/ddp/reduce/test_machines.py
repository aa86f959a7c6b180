"""The hierarchical all-reduce, with the ranks as threads: gloo within machines, and gloo or streams between them."""

import math
import socket
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from itertools import combinations
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.errors import MismatchError, NonFiniteError, PeerLostError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch.ddp import connect as connecting  # noqa: E402
from kvstore.bindings.torch.ddp.reduce.channel import CollectiveChannel  # noqa: E402
from kvstore.bindings.torch.ddp.reduce.layout import RailLayout  # noqa: E402
from kvstore.bindings.torch.ddp.reduce.machine import Machine  # noqa: E402
from kvstore.bindings.torch.ddp.reduce.reducer import Reducer, parse_policy  # noqa: E402
from kvstore.bindings.torch.ddp.streams.channel import StreamChannel  # noqa: E402
from kvstore.group.group import ranks_by_host  # noqa: E402
from tests.bindings.torch.ddp.reduce.test_all_reduce import (  # noqa: E402
    AUTO,
    MODELS,
    STATE,
    Ranks,
    counted,
    drawn,
    error,
    same,
    through_a_file,
)

pytestmark = pytest.mark.slow

TWO_BIT = {"type": "2bit", "threshold": 1.0}
STATE_2 = Path(__file__).with_name("state_v2.pt")


def group_by_machine(names):
    return ranks_by_host(dict(enumerate(names)))


class Machines(Ranks):
    """`names` has a letter for the machine of each rank. Each rank submits in a thread of its own."""

    def __init__(self, names, params=AUTO, streams=False):
        self.layout = layout = RailLayout.of(group_by_machine(names))
        self.threads = [ThreadPoolExecutor(1) for _ in names]
        store, settings = torch.distributed.HashStore(), params if isinstance(params, list) else [params] * len(names)
        rails, ends = [*zip(*layout.machines, strict=False)], {}
        for one, other in (pair for rail in rails for pair in combinations(rail, 2) if streams):
            ends[one, other], ends[other, one] = socket.socketpair()

        def gloo(purpose, ranks, rank):
            own = torch.distributed.PrefixStore(f"{purpose} {ranks}", store)
            backend = torch.distributed.ProcessGroupGloo(own, ranks.index(rank), len(ranks), timedelta(seconds=60))
            return CollectiveChannel(backend, ranks=ranks)

        def rail(ranks, rank):
            if not streams:
                return gloo("rail", ranks, rank)
            sockets = {place: ends[rank, peer] for place, peer in enumerate(ranks) if peer != rank}
            return StreamChannel(ranks.index(rank), sockets, 60, 60, lambda: None, ranks)

        def connect(rank):
            number, local = layout.place(rank)
            within = [gloo(purpose, layout.machines[number], rank) for purpose in ("sums", "messages")]
            machine = Machine(layout, *within, rail(rails[local], rank) if local < len(rails) else None)
            reducer = Reducer(parse_policy(settings[rank]), rank, len(names), machine)
            reducer.connect_by(lambda: gloo("all", range(len(names)), rank))
            return reducer

        self.reducers = self.each(connect)

    def each(self, function):
        calls = [thread.submit(function, rank) for rank, thread in enumerate(self.threads)]
        return [call.result() for call in calls]

    def submit_all(self, tensors, exempt=()):
        return self.each(lambda rank: self.submit(rank, tensors[rank], exempt))

    def sums(self, tensors):
        """What each machine has to encode."""
        return [
            {name: sum(tensors[rank][name] for rank in ranks) * self.layout.weight for name in tensors[0]}
            for ranks in self.layout.machines
        ]


def states(ranks):
    return [through_a_file(reducer.state_dict()) for reducer in ranks.reducers]


def loaded(ranks, saved):
    for reducer, state in zip(ranks.reducers, saved, strict=True):
        reducer.load_state_dict(state)
    return ranks


def test_one_machine_and_single_ranks_are_flat():
    assert group_by_machine("abab") == [[0, 2], [1, 3]]
    assert RailLayout.of(group_by_machine("aaa")) == RailLayout.of(group_by_machine("abc")) == RailLayout.flat(3)


@pytest.mark.parametrize("streams", [False, True])
@pytest.mark.parametrize(
    ("names", "setting"),
    [
        ("aabb", AUTO),
        ("ababa", {"type": "powersgd", "rank": 2}),
        ("aabbcc", {**TWO_BIT, "momentum": 0.9}),
        ("abcbb", AUTO),
    ],
)
def test_machines_get_the_bits_of_single_ranks_that_hold_their_sums(names, setting, streams, monkeypatch):
    for kind in (CollectiveChannel, StreamChannel):
        monkeypatch.setattr(kind, "segment_elements", lambda _: 2000)
    machines, single = Machines(names, setting, streams), Ranks(len(set(names)), setting)
    layouts = [{"a": (96, 200), "b": (50,), "c": (64, 80), "d": (70, 64)}, {"e": (9,)}, {"empty": (0, 3)}]
    for step in range(3):
        buckets = [drawn(len(names), shapes, step) for shapes in layouts]
        submitted = [machines.submit_all(bucket, exempt=["b"]) for bucket in buckets]
        for bucket, results in zip(buckets, submitted, strict=True):
            wanted = torch.cat([mean.flatten() for mean in single.mean(machines.sums(bucket), exempt=["b"]).values()])
            assert all(job.result() is None and torch.equal(flat, wanted) for flat, job in results)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64])
def test_the_mean_is_over_ranks_if_machines_differ_in_size(dtype):
    tensors = drawn(4, dtype=dtype)
    mean = Machines("abaa").mean(tensors, exempt=["weight"])
    assert error(mean, tensors, "weight") < 2 * torch.finfo(dtype).eps


@pytest.mark.parametrize("names", ["aaaabbbb", "aabbb", "aabbcc"])
def test_a_machine_sends_the_model_once_and_its_ranks_share_the_encoding(names):
    machines, shapes = Machines(names), MODELS["equal layers"] | {"norm": (192,)}
    machines.mean(drawn(len(names), shapes))
    count, n = len(set(names)), sum(map(math.prod, shapes.values()))
    for ranks in machines.layout.machines:
        totals = [machines.reducers[rank].stats()["total"] for rank in ranks]
        sent, models = [total["sent_bytes"] for total in totals], 2 * (count - 1) / count
        assert 2 < 8 * sum(sent) / n / models < 2.3
        assert sum(total["raw_bytes"] for total in totals) == pytest.approx(4 * n * models, abs=len(ranks))
        assert max(sent) < 1.2 * sum(sent) / machines.layout.rails


def test_submitting_waits_only_for_the_own_machine():
    machines, tensors = Machines("aabb"), drawn(4)
    machines.mean(tensors)
    first = [machines.threads[rank].submit(machines.submit, rank, tensors[rank]) for rank in (0, 1)]
    jobs = [call.result(60)[1] for call in first]
    assert not any(job.done() for job in jobs)
    second = [machines.threads[rank].submit(machines.submit, rank, tensors[rank]) for rank in (2, 3)]
    assert [job.result() for job in (*jobs, *(call.result()[1] for call in second))] == [None] * 4


@pytest.mark.parametrize("rank", [1, 4])
def test_infinity_reaches_all_ranks(rank):
    tensors = drawn(5)
    tensors[rank]["weight"][7, 7] = math.inf
    assert not Machines("aabbb").mean(tensors)["weight"][7, 7].isfinite()
    for found in Machines("aabbb", {**AUTO, "on_nonfinite": "refuse"}).errors(tensors):
        assert isinstance(found, NonFiniteError)
        assert f"the gradient of rank {'0 or 1' if rank == 1 else '2 or 3 or 4'} holds" in str(found)


@pytest.mark.parametrize("streams", [False, True])
@pytest.mark.parametrize("count", [0, 2])
def test_sparse_gradients_are_summed_within_the_machine_first(count, streams):
    machines = Machines("ababa", streams=streams)
    rows = [
        torch.sparse_coo_tensor([[rank, 7][:count]], torch.full((count, 3), 5.0), (9, 3), check_invariants=True)
        for rank in range(5)
    ]
    first, *others = (job.result() for job in machines.each(lambda r: machines.reducers[r].submit_rows("t", rows[r])))
    torch.testing.assert_close(first.to_dense(), sum(own.to_dense() for own in rows) / 5)
    assert all(torch.equal(other.to_dense(), first.to_dense()) for other in others)
    assert [reducer.bytes_sent > 0 for reducer in machines.reducers] == [True, True, False, False, False]


def test_a_mismatch_is_found_before_the_sum():
    tensors = drawn(3, {"w": (8, 9)}) + drawn(1, {"w": (8, 10)})
    assert [type(found) for found in Machines("aabb").errors(tensors)] == [MismatchError] * 4


def test_the_same_batches_within_a_machine_are_refused(monkeypatch):
    monkeypatch.delenv("KVSTORE_ALLOW_SAME_BATCHES", raising=False)
    machines = Machines("aabb")
    for step in range(3):
        tensors = drawn(3, seed=step)
        errors = machines.errors([*tensors, tensors[2]])
    assert ["workers 2, 3 sent identical updates" in str(error) for error in errors] == [True] * 4


@pytest.mark.parametrize("streams", [False, True])
def test_a_failed_rank_ends_the_waits_of_all(streams):
    machines, tensors = Machines("aabbb", streams=streams), drawn(5)
    machines.mean(tensors)
    tensors[3] = {"weight": torch.ones(5)}
    found = machines.errors(tensors)
    assert "has shape" in str(found.pop(3))
    assert [type(own) for own in found] == [PeerLostError] * 4
    assert [str(own).split(" lost")[0] for own in found] == ["rank 0", "rank 1", "rank 2", "rank 4"]


@pytest.mark.parametrize("setting", [AUTO, {**TWO_BIT, "momentum": 0.9}, {"type": "powersgd", "rank": 2}])
def test_a_resumed_run_has_the_same_bits_in_other_buckets(setting):
    whole = Machines("aabbb", setting)
    whole.mean(drawn(5))
    resumed, tensors = loaded(Machines("aabbb", setting), states(whole)), drawn(5, seed=1)
    expected = whole.mean(tensors)
    for names in (["kernel", "bias"], ["number", "weight"]):
        assert same(resumed.mean([{name: own[name] for name in names} for own in tensors]), expected)


def test_the_recorded_state_of_version_2_resumes():
    """The file holds the states of the machines 'aba' after `counted(1)` and `counted(2)`."""
    whole, resumed = Machines("aba", TWO_BIT), loaded(Machines("aba", TWO_BIT), torch.load(STATE_2))
    means = [whole.mean(counted(step)) for step in range(1, 6)]
    assert all(same(resumed.mean(counted(step)), means[step - 1]) for step in range(3, 6))
    assert not same(Machines("aba", TWO_BIT).mean(counted(3)), means[2])


@pytest.mark.parametrize(
    ("path", "before", "names"), [(STATE, "abc", "aab"), (STATE_2, "aba", "abb"), (STATE_2, "aba", "abc")]
)
def test_another_layout_delivers_the_residuals(path, before, names):
    """What the recorded steps have left unsent arrives in an uncompressed step. A state saved in between keeps it."""

    def ranks(names, setting):
        return Ranks(3, setting) if names == "abc" else Machines(names, setting)

    recorded, uncompressed = ranks(before, TWO_BIT), {**TWO_BIT, "warmup_rounds": 3}
    unsent = sum(sum(own["w"] for own in counted(step)) / 3 - recorded.mean(counted(step))["w"] for step in (1, 2))
    assert unsent.abs().max() > 0.5
    resumed = loaded(ranks(names, uncompressed), states(loaded(ranks(names, TWO_BIT), torch.load(path))))
    torch.testing.assert_close(resumed.mean([{"w": torch.zeros(192)}] * 3)["w"], unsent)


def test_another_layout_keeps_the_momentum():
    setting = {"type": "fp16", "momentum": 0.5}
    flat, tensors = Ranks(4, setting), [{"w": torch.full((500,), float(rank))} for rank in range(4)]
    flat.mean(tensors)
    assert loaded(Machines("aabb", setting), states(flat)).mean(tensors)["w"].unique().tolist() == [1.5 * 1.5]


def test_all_gathers_fail_if_a_rank_is_lost_or_the_machine_closes():
    channel = CollectiveChannel(
        Mock(rank=lambda: 0, size=lambda: 2, alltoall_base=Mock(side_effect=RuntimeError("reset")))
    )
    machine = Machine(RailLayout.of(group_by_machine("aabb")), channel, channel, None)
    with pytest.raises(PeerLostError, match="PyTorch reported: reset"):
        machine.all_gather(0, []).result(60)
    early = machine.all_gather(2, [])
    machine.close()
    with pytest.raises(PeerLostError, match="has closed its connections"):
        early.result(0)


@pytest.mark.parametrize(("names", "host"), [("aa", "127.0.0.1"), ("ab", "outward")])
def test_the_master_listens_on_loopback_only_without_other_machines(process_group, monkeypatch, names, host):
    monkeypatch.setattr(connecting, "find_machines", lambda *_: group_by_machine(names))
    monkeypatch.setattr(connecting, "chosen_interface", lambda: "")
    monkeypatch.setattr(connecting, "own_host", lambda _: "127.0.0.1")
    monkeypatch.setattr(connecting, "outward_host", lambda _: "outward")
    assert connecting._Connector(process_group(2), torch.device("cpu"))._host() == host


def test_a_process_that_exits_aborts_nccl_only_after_its_last_sums(monkeypatch):
    gpu = Mock(**{"query.side_effect": [False, True]})
    monkeypatch.setattr(torch.cuda, "current_stream", lambda _: Mock(record_event=lambda: gpu))
    connecting._abort_at_exit(Mock(close=gpu.abort), failed=False)
    assert [name for name, *_ in gpu.mock_calls] == ["query", "query", "abort"]
