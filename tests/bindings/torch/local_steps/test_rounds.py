"""`LocalSteps` for a PyTorch model, against a plain loop of averaging, in one process and in a job of real ones."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

import kvstore
from kvstore.errors import ConfigError, ParameterError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import DistributedOptimizer, ElasticSampler, LocalSteps  # noqa: E402
from kvstore.bindings.torch.local_steps.binding import handle_of  # noqa: E402

pytestmark = pytest.mark.slow

if TYPE_CHECKING:  # of the prelude that every worker's script begins with
    FOLDER: Path = None  # type: ignore[assignment]


def model(seed: int) -> Any:
    import torch

    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(5, 16, bias=False), torch.nn.BatchNorm1d(16), torch.nn.Linear(16, 1))


def inner_steps(net: Any, optimizer: Any, rank: int, first: int, last: int) -> Any:
    """Yields after each step of this worker's own optimizer, on data of its own; rank 1 has larger batches."""
    import torch

    for step in range(first, last):
        generator = torch.Generator().manual_seed(10 * step + rank)
        inputs = torch.randn(8 * (1 + rank), 5, generator=generator)
        torch.nn.functional.mse_loss(net(inputs), inputs.sum(1, keepdim=True).sin()).backward()
        optimizer.step()
        optimizer.zero_grad()
        yield step


def plain_loop(workers: int, every: int, rounds: int, lr: float, momentum: float) -> list[Any]:
    """The workers' models after DiLoCo in one process: torch's Nesterov on the mean of what they moved."""
    nets = [model(0) for _ in range(workers)]
    inner = [torch.optim.AdamW(net.parameters(), 0.01) for net in nets]
    common = [weight.detach().clone().requires_grad_() for weight in nets[0].parameters()]
    outer = torch.optim.SGD(common, lr, momentum=momentum, nesterov=momentum > 0)
    for number in range(rounds):
        for rank in range(workers):
            list(inner_steps(nets[rank], inner[rank], rank, number * every, (number + 1) * every))
        for place, weight in enumerate(common):
            weight.grad = sum(weight.detach() - list(net.parameters())[place].detach() for net in nets) / workers
        outer.step()
        for net in nets:
            for weight, value in zip(net.parameters(), common, strict=True):
                weight.data.copy_(value.detach())
    return nets


@pytest.mark.parametrize(("lr", "momentum"), [(0.7, 0.9), (1.0, 0.0)])
@pytest.mark.costly
def test_the_weights_of_a_plain_loop(make_job: Any, lr: float, momentum: float) -> None:
    """Buffers too: each worker's are its own."""
    torch.set_num_threads(1)
    expected = plain_loop(2, 5, 4, lr, momentum)
    nets = [model(rank) for rank in range(2)]

    def train(store: Any) -> None:
        net = nets[store.rank]
        inner = torch.optim.AdamW(net.parameters(), 0.01)
        local = LocalSteps(net, 5, store, None, outer_lr=lr, outer_momentum=momentum, optimizer=inner)
        for _ in inner_steps(net, inner, store.rank, 0, 20):
            local.step()

    make_job(2, 2).parallel(train)
    for net, other in zip(nets, expected, strict=True):
        for name, value in other.state_dict().items():
            torch.testing.assert_close(net.state_dict()[name], value, rtol=1e-5, atol=1e-6)
    assert not torch.equal(nets[0][1].running_mean, nets[1][1].running_mean)


def local_job(part: str = "") -> list[float]:
    """12 steps, a round every 4 that is taken up 3 later, two bits; `part`: up to the 6th step, or from there."""
    import torch

    from kvstore.bindings.torch import LocalSteps

    torch.set_num_threads(1)
    kv = kvstore.create("dist_sync")
    net = model(kv.rank)
    inner = torch.optim.AdamW(net.parameters(), 0.01)
    local = LocalSteps(net, optimizer=inner, sync_every=4, outer_lr=0.7, outer_momentum=0.9, delay=3)
    rank_file = FOLDER.parent / f"rank{kv.rank}.pt"
    if part == "second":
        saved = torch.load(rank_file)
        local.kvstore.load(FOLDER.parent / "servers")
        local.load_state_dict(saved["local"])
        net.load_state_dict(saved["net"])
        inner.load_state_dict(saved["inner"])
    for _ in inner_steps(net, inner, kv.rank, 6 if part == "second" else 0, 6 if part == "first" else 12):
        local.step()
    if part == "first":
        torch.save({"net": net.state_dict(), "inner": inner.state_dict(), "local": local.state_dict()}, rank_file)
        local.kvstore.save(FOLDER.parent / "servers")
    weights = [float(value) for weight in net.parameters() for value in weight.detach().flatten()]
    if part != "first":
        local.finish()
    return weights


def test_a_job_goes_on_bit_for_bit_from_its_files(run_job: Any, preloaded: list[str]) -> None:
    options: Any = {"uses": [model, inner_steps], "python": preloaded}
    uninterrupted = run_job(local_job, **options).ok()
    assert uninterrupted[0] != uninterrupted[1], "a round is in flight at the end"
    run_job(local_job, **options, args={"part": "first"}).ok()
    assert run_job(local_job, **options, args={"part": "second"}).ok() == uninterrupted


def test_what_is_frozen_stays_and_starts_alike(make_job: Any) -> None:
    def train(store: Any) -> tuple[Any, Any]:
        net = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
        for weight in net.parameters():
            weight.data.fill_(float(store.rank))
        net[0].requires_grad_(False)
        local = LocalSteps(net, 1, store, optimizer=())
        assert all(float(weight.detach().sum()) == 0 for weight in net.parameters())
        net[1].weight.data.fill_(1.0)
        local.step()
        return float(net[0].weight.detach().sum()), float(net[1].weight.detach().sum())

    (frozen, trained), _ = make_job(2, 1).parallel(train)
    assert frozen == 0 < trained


def test_bad_pairs_are_refused() -> None:
    net, store = torch.nn.Linear(2, 2), kvstore.create("device")
    DistributedOptimizer(torch.optim.SGD(net.parameters(), 0.1), None, store)
    with pytest.raises(ConfigError, match=r"a torch.optim optimizer, which runs on the worker"):
        LocalSteps(net, kvstore=store, optimizer=())
    with pytest.raises(ParameterError, match=r"'topk', allowed: .* codec without error feedback"):
        LocalSteps(net, kvstore="device", compression_params={"type": "topk"}, outer_momentum=0.9, optimizer=())


def test_a_refused_setting_leaves_the_store_to_the_next_local_steps(make_job):
    store, net = make_job(1, 1).stores[0], torch.nn.Linear(4, 4)
    with pytest.raises(ParameterError, match="outer_merge"):
        LocalSteps(net, 1, store, outer_merge="avg", optimizer=())
    local = LocalSteps(net, 1, store, optimizer=())
    local.step()
    assert local.stats()["rounds"] == 1


def alone(**settings):
    return LocalSteps(torch.nn.Linear(1, 1), 1, "device", None, optimizer=(), **settings)


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda: alone(detect_edits="perhaps"), "'detect_edits' is 'perhaps', allowed: true or false"),
        (lambda: alone(replica_size=2), "None, since no DDP wraps the model"),
        (lambda: alone(weight_copies="master").step(), "'master' without an optimizer"),
        (lambda: alone().register_state(3), "register_state: got int"),
        (lambda: alone().checkpoint_dict(3), "stateful_objects: got int"),
        (lambda: alone().share_data(torch.utils.data.DataLoader(object()), steps=1), "a dataset with a length"),
        (lambda: ElasticSampler(range(4), None, samples_per_step=1), r"a kvstore\.bindings\.torch\.LocalSteps"),
    ],
)
def test_bad_arguments_are_named(call, text):
    with pytest.raises(ParameterError, match=text):
        call()


def test_a_replica_of_one_process_broadcasts_without_a_process_group():
    handle_of(alone()).replica_group.broadcast([tensor := torch.ones(1)])
    assert tensor == 1


def test_final_notes_reach_all_replicas(make_job):
    def work(store):
        local = LocalSteps(torch.nn.Linear(1, 1), 1, store, optimizer=())
        handle_of(local).set_final_note(f"from {store.rank}")
        local.finish()
        return handle_of(local).final_notes()

    assert make_job(2, 1).parallel(work) == [{0: "from 0", 1: "from 1"}] * 2


def labels_of_step(local):
    with torch.profiler.profile(acc_events=True) as profile:
        local.step()
    events = sorted(profile.events(), key=lambda event: event.time_range.start)
    return [event.name.removeprefix("gradkv::") for event in events if event.name.startswith("gradkv::")]


def test_the_profiler_shows_the_stages_of_a_round_and_nothing_between_rounds():
    local = LocalSteps(torch.nn.Linear(1, 1), 2, "device", optimizer=())
    assert labels_of_step(local) == []
    assert labels_of_step(local) == ["round", "detect_edits", "send", "wait", "apply"]


def test_the_profiler_shows_a_periodic_checkpoint(make_job, tmp_path):
    (store,) = make_job(checkpoint_dir=str(tmp_path), checkpoint_every=1).stores
    assert "checkpoint" in labels_of_step(LocalSteps(torch.nn.Linear(1, 1), 1, store, optimizer=()))


def test_the_profiler_shows_a_late_worker_catching_up(make_job):
    def create(store):
        return LocalSteps(torch.nn.Linear(1, 1), 1, store, optimizer=(), round_deadline="300ms")

    punctual, late = make_job(2, 1).parallel(create)
    for _ in range(3):
        punctual.step()
    assert "catch_up" in labels_of_step(late)
