"""Keys and compression of several bindings in one store."""

from __future__ import annotations

from typing import Any

import pytest

import kvstore
from kvstore.errors import ConfigError, KVStoreError, NotSupportedError, ParameterError
from kvstore.gossip.store import GossipStore
from kvstore.runtime.handle import Handle

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch.communication import store as torch_store  # noqa: E402
from kvstore.bindings.torch.communication.store import BindingKeys, broadcast_tensors, open_store, propagating  # noqa: E402

pytestmark = pytest.mark.slow

HALF = {"type": "2bit", "threshold": 0.5}
QUARTER = {"type": "2bit", "threshold": 0.25}


def sent(keys: BindingKeys) -> float:
    """What a gradient of 0.6 becomes: 0.5 or 0.25 where a threshold is in force. Nothing stays unsent."""
    gradient = torch.full((100,), 0.6)
    keys.broadcast({"w": torch.zeros(100)})
    keys.exchange({"w": gradient})
    return round(float(gradient[0]), 4)


@pytest.mark.parametrize("first", [None, HALF])
def test_each_binding_has_its_compression(first: Any) -> None:
    store = kvstore.create("device")
    bindings = [BindingKeys(store, first), BindingKeys(store), BindingKeys(store, QUARTER)]
    broadcast_tensors(store, {"steps": torch.tensor(3)})  # integers cannot be compressed, and need not be
    first_sent = 0.6 if first is None else 0.5
    assert [sent(binding) for binding in bindings] == [first_sent, 0.6, 0.25]
    bindings[1].compress(HALF)
    assert [sent(binding) for binding in bindings] == [first_sent, 0.5, 0.25]
    bindings[0].compress(None)
    assert [sent(binding) for binding in bindings] == [0.6, 0.5, 0.25]
    with pytest.raises(ParameterError, match="threshold"):
        bindings[2].compress({"type": "2bit", "threshold": 0})
    for binding in bindings:
        binding.compress(None)
    assert [sent(binding) for binding in bindings] == [0.6] * 3
    assert {"w", "1/w", "2/w", "broadcast/steps"} == set(store.stats()["keys"])


def test_ranks_do_not_go_on_after_sums_could_not_be_written(make_job: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    store = make_job(2, 1).stores[0]
    handle = Handle("pushpull of key 'w'")
    monkeypatch.setattr(store, "pushpull_async", lambda *_, **__: handle)
    binding = BindingKeys(store)
    binding.exchange_async({"w": torch.ones(2)})
    handle.fail(RuntimeError("out of memory"))
    with pytest.raises(KVStoreError, match="key 'w' failed: RuntimeError: out of memory"):
        binding.exchange_async({"w": torch.ones(2)})


def test_a_local_store_in_a_job_of_several_workers_is_refused_unless_it_is_beside_the_jobs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    local = kvstore.create("device")
    monkeypatch.setattr(torch_store, "joined", lambda name: None)
    monkeypatch.setenv("DMLC_NUM_WORKER", "1")
    assert open_store("device").type == "device"

    monkeypatch.setenv("DMLC_NUM_WORKER", "4")
    for given in ("device", "local", local):
        with pytest.raises(ConfigError, match="each of this job's 4 workers would train a model of its own"):
            open_store(given)

    monkeypatch.setattr(torch_store, "joined", {"dist_sync": object()}.get)
    assert open_store(local) is local
    with pytest.raises(ConfigError, match="pass kvstore='dist_sync'"):
        open_store("device")


def test_a_store_is_opened_once_per_process(monkeypatch: pytest.MonkeyPatch) -> None:
    made = kvstore.create("device")
    monkeypatch.setattr(torch_store, "create", lambda name: made)
    monkeypatch.setattr(torch_store, "_OPENED", {})
    assert open_store("dist_sync") is made
    monkeypatch.setattr(torch_store, "joined", {"dist_sync": made}.get)
    monkeypatch.setattr(torch_store, "create", None)
    assert open_store("Dist_Sync") is made
    assert open_store(made) is made
    with pytest.raises(ParameterError, match="kvstore: got None, expected a store"):
        open_store(None)  # type: ignore[arg-type]


def test_nan_reaches_all_ranks_but_not_sums_that_servers_keep() -> None:
    assert propagating(HALF) == {**HALF, "on_nonfinite": "propagate"}
    assert propagating({**HALF, "on_nonfinite": "refuse"}) == {**HALF, "on_nonfinite": "refuse"}
    for left in ({"type": "ef21"}, None):
        assert propagating(left) is left
    with pytest.raises(ParameterError, match="type"):
        propagating({"threshold": 1})
    assert propagating({"type": "auto"}) == {"type": "auto", "on_nonfinite": "propagate"}


def test_a_gossip_store_is_refused_since_it_would_mix_gradients_as_if_they_were_a_model() -> None:
    with pytest.raises(NotSupportedError, match=r"after each optimizer\.step"):
        open_store("dist_gossip")
    with pytest.raises(NotSupportedError, match=r"after each optimizer\.step"):
        open_store(GossipStore.__new__(GossipStore))  # type: ignore[arg-type]


def test_a_loss_is_logged_as_it_is() -> None:
    """Torch warns of numbers made of a tensor that requires a gradient, and warnings are errors here."""
    kv = kvstore.create("local")
    kv.log(loss=torch.full((), 0.5, requires_grad=True))
    assert kv.metrics()["loss"] == 0.5
