"""`equalize` among the workers of a store."""

from unittest.mock import Mock

import pytest

from kvstore.distributed.group import StoreGroup
from kvstore.errors import MismatchError, PeerLostError
from kvstore.group.group import Gathered
from tests.kvstore.local_steps.resume.test_catch_up import replace

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import broadcast_optimizer_state  # noqa: E402
from kvstore.bindings.torch.communication import differing_tensors as module  # noqa: E402
from kvstore.bindings.torch.communication.differing_tensors import equalize  # noqa: E402

pytestmark = pytest.mark.slow


def tensors_of(rank):
    return {
        "same": torch.nn.Parameter(torch.ones(5)),
        "transposed": torch.nn.Parameter((torch.arange(6.0) + rank).view(2, 3).bfloat16().t()),
        "count": torch.tensor(rank),
        "complex": torch.full((3,), 1j + rank).conj(),
        "grown": torch.full((rank,), True),
    }


def after_a_round(job):
    job.parallel(lambda store: store.init("w", torch.zeros(1)))
    job.parallel(lambda store: store.pushpull("w", torch.ones(1)))
    job.parallel(lambda store: store.barrier())
    return job


def values(tensors):
    return {name: tensor.resolve_conj().tolist() for name, tensor in tensors.items()}


@pytest.mark.parametrize("batch_bytes", [16, module.BATCH_BYTES])
def test_all_ranks_get_the_values_of_rank_0(make_job, monkeypatch, batch_bytes):
    monkeypatch.setattr(module, "BATCH_BYTES", batch_bytes)

    def work(store):
        tensors = tensors_of(2 - store.rank)
        return equalize(store.group, tensors, "a model").differed, values(tensors)

    assert make_job(3, 2).parallel(work) == [(["transposed", "count", "complex", "grown"], values(tensors_of(2)))] * 3


def test_parameters_of_different_shapes_are_refused_on_all_ranks(make_job):
    tensors = [{"weight": torch.nn.Parameter(torch.full((2 + rank,), 1.0 + rank))} for rank in range(2)]
    errors = make_job(2).errors(lambda store: equalize(store.group, tensors[store.rank], "a model"))
    assert all(isinstance(error, MismatchError) and "rank 1 and rank 0" in str(error) for error in errors)
    assert tensors[1]["weight"].tolist() == [2, 2, 2]


@pytest.mark.parametrize("min_workers", [0, 1])
def test_a_root_that_is_lost_while_it_sends(make_job, monkeypatch, min_workers):
    job = after_a_round(make_job(3, min_workers=min_workers))
    tensors = [tensors_of(rank) for rank in range(3)]
    usual = StoreGroup.transfer

    def transfer(group, *arguments):
        if group.rank == 0:
            job.stores[0]._leave(failed=True)
            raise RuntimeError("killed")
        return usual(group, *arguments)

    monkeypatch.setattr(StoreGroup, "transfer", transfer)
    _, *errors = job.errors(lambda store: equalize(store.group_at_round(), tensors[store.rank], "a model"))
    if min_workers:
        assert errors == [None, None] and values(tensors[2]) == values(tensors[1]) == values(tensors_of(1))
    else:
        assert all(isinstance(error, PeerLostError) and error.rank == 0 for error in errors)


@pytest.mark.parametrize("differs_elsewhere", [False, True])
def test_a_late_rank_gets_what_is_always_sent_and_fails_if_more_differs(make_job, differs_elsewhere):
    job = after_a_round(make_job(2, min_workers=1))
    job.parallel(lambda store: equalize(store.group_at_round(), tensors_of(3), "a model", always={"grown"}))
    late = replace(job, 1)
    late.init("w", torch.zeros(1))

    tensors = tensors_of(1 if differs_elsewhere else 3) | {"grown": tensors_of(1)["grown"]}
    if differs_elsewhere:
        with pytest.raises(MismatchError, match="rank 1 joined too late for a model, so its 'complex' differs"):
            equalize(late.group_at_round(), tensors, "a model", always={"grown"})
    else:
        assert equalize(late.group_at_round(), tensors, "a model", always={"grown"}) == (["grown"], False)
    assert tensors["grown"].tolist() == [True] * 3


def test_a_late_rank_keeps_its_values_if_the_job_has_no_record_of_the_call():
    group, tensors = Mock(all_gather=lambda *_: Gathered()), tensors_of(1)
    assert equalize(group, tensors, "a model") == ([], False)
    assert values(tensors) == values(tensors_of(1))


def test_a_transfer_is_not_repeated_after_a_server_was_lost(make_job, monkeypatch):
    monkeypatch.setattr(StoreGroup, "transfer", Mock(side_effect=[PeerLostError("lost", role="server", rank=0)] * 2))
    errors = make_job(2).errors(lambda store: equalize(store.group, tensors_of(store.rank), "a model"))
    assert [error.role for error in errors] == ["server"] * 2


def test_the_first_remaining_rank_sends_its_optimizer_if_rank_0_is_gone(make_job):
    job = after_a_round(make_job(3, min_workers=1))
    job.stores[0]._leave(failed=True)

    def rate_after_broadcast(store):
        if store.rank == 0:
            return None
        optimizer = torch.optim.SGD([torch.zeros(1)], lr=store.rank)
        broadcast_optimizer_state(optimizer, kvstore=store)
        return optimizer.param_groups[0]["lr"]

    assert job.parallel(rate_after_broadcast) == [None, 1, 1]
