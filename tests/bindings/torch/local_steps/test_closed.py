"""A closed `LocalSteps` takes no part in the later life of its store, whenever the garbage collector frees it."""

import pytest

from kvstore.errors import ClosedError, PeerLostError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402

pytestmark = pytest.mark.slow


def test_a_load_of_the_store_leaves_the_model_of_a_closed_run_alone(make_job, regression, tmp_path):
    def work(store):
        old_net, net = regression.model(1), regression.model(2)
        old = LocalSteps(old_net, kvstore=store, optimizer=(), sync_every=1)
        uncollected = old._link.worker
        old.close()
        old.close()  # does nothing
        before = old_net[0].weight.clone()
        local = LocalSteps(net, kvstore=store, optimizer=(), sync_every=1)
        store.save(tmp_path / "saved")
        store.load(tmp_path / "saved")
        local.close()
        return uncollected.checkpoints.has_loaded_state, torch.equal(old_net[0].weight, before)

    assert make_job(2, 1).parallel(work) == [(False, True)] * 2


def test_a_failed_restart_raises_its_own_error_and_ends_the_run(make_job, monkeypatch):
    def lose_peer(*arguments, **keywords):
        raise PeerLostError("worker 1 was lost")

    store = make_job().stores[0]
    local = LocalSteps(torch.nn.Linear(1, 1), 2, store, None, optimizer=())
    monkeypatch.setattr(store, "broadcast", lose_peer)
    with pytest.raises(PeerLostError, match="worker 1 was lost"):
        local.restart(4)
    with pytest.raises(ClosedError, match="its restart has failed"):
        local.step()
