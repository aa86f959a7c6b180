"""What users do to a model in mid-training gives the result of one process, under every binding, or is refused."""

from __future__ import annotations

from functools import partial

import pytest

import kvstore
from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import ArrayError, ConfigError
from tests.kvstore.conftest import NO_WAITS, wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from torch import nn  # noqa: E402

from kvstore.bindings.torch import (  # noqa: E402
    DistributedOptimizer,
    LocalSteps,
    Module,
    Trainer,
)
from kvstore.bindings.torch.edits.max_norm import record_renormalizations, renormalized_tables  # noqa: E402
from tests.bindings.torch.saving.edited import (  # noqa: E402
    EDITS,
    RATE,
    Run,
    assert_same,
    linear,
    load,
    model,
    warnings_in,
)

pytestmark = pytest.mark.slow

BINDINGS = ("LocalSteps", "delayed", "DistributedOptimizer", "Trainer", "servers")


def through_all_edits(binding, store):
    run, seen = Run(binding, store, frozen=[3], outer_merge="mean").train(1), {}
    for edit in EDITS:
        edit(run)
        seen[edit.__name__] = run.train(5).weights()
    return seen, run.train(8 - run.steps % 4, own_data=True).weights()


@pytest.fixture(scope="module")
def expected():
    return through_all_edits(None, None)[0]


@pytest.mark.parametrize("binding", BINDINGS)
@pytest.mark.costly
def test_each_edit_gives_the_weights_of_one_process(make_job, binding, expected, caplog):
    """With equal data every binding follows one process. With data of their own, ranks must still end up equal."""
    (first, end), (second, other_end) = make_job(2, 2, timings=NO_WAITS).parallel(partial(through_all_edits, binding))
    for found in (first, second):
        assert_same(found, expected, 2e-5)
    if binding != "delayed":  # which always has a round in flight
        assert_same(end, other_end)
    assert warnings_in(caplog) == []


@pytest.mark.parametrize("binding", ["LocalSteps", "delayed"])
@pytest.mark.costly
def test_weights_loaded_late_are_neither_compressed_nor_accelerated(make_job, binding):
    """Two bits and a momentum of 0.9: loading after wrapping gives the bits of loading before."""

    def train(store, late):
        run = Run(binding, store, outer_momentum=0.9, compression_params={"type": "eden"}) if late else None
        if late:
            load(run)
        else:
            run = Run()
            load(run)
            extra = {"delay": 1, "fragments": 2} if binding == "delayed" else {}
            run.local = LocalSteps(
                run.net, 4, store, {"type": "eden"}, outer_momentum=0.9, optimizer=run.optimizer, **extra
            )
            run.rank = store.rank
        return run.train(12, own_data=True).weights()

    assert_same(*(make_job(2, 1).parallel(partial(train, late=late)) for late in (True, False)))


def test_a_rollback_clears_the_outer_momentum_and_a_frozen_layer_stays(make_job):
    def train(store):
        run = Run("LocalSteps", store, outer_momentum=0.9, compression_params={"type": "eden"}).train(4, True)
        earlier = run.weights()
        run.train(6, True).net.load_state_dict(earlier)
        run.optimizer.param_groups[0]["lr"] = 0.0
        assert_same(run.train(6, True).weights(), earlier)
        run.optimizer.param_groups[0]["lr"] = RATE
        run.train(4, True).net[2].requires_grad_(False)
        frozen = run.train(4, True).weights()
        later = run.train(8, True).weights()
        assert torch.equal(later["2.weight"], frozen["2.weight"])
        assert not torch.equal(later["3.weight"], frozen["3.weight"])

    make_job(2, 1).parallel(train)


def test_masks_at_every_step_are_training_and_stay_compressed(make_job):
    mask = torch.rand(70, 70, generator=torch.Generator().manual_seed(0)) < 0.5

    def train(store):
        run, calls = Run("LocalSteps", store, compression_params={"type": "eden"}), []
        set_value = store.set_value
        store.set_value = lambda keys, *args, **options: (calls.append(keys), set_value(keys, *args, **options))
        for _ in range(24):
            run.net[2].weight.data.mul_(mask if run.steps else 1)
            run.train(1, True)
        return calls

    assert make_job(2, 1).parallel(train) == [[["2.weight"]], []]  # only the first masking is a jump


@pytest.mark.parametrize("binding", BINDINGS)
def test_a_layer_reinitialized_with_other_seeds_becomes_that_of_rank_0(make_job, binding, caplog):
    def train(store):
        run = Run(binding, store).train(2)
        run.net[2].load_state_dict(linear(70, 70, 7 + store.rank).state_dict())
        return run.train(10).net[2].weight.detach()

    first, second = make_job(2, 1, timings=NO_WAITS).parallel(train)
    assert_same(first, second, 1e-3 if binding == "delayed" else 0)
    assert (first - linear(70, 70, 7).weight).norm() < 0.05 * first.norm()
    assert warnings_in(caplog) == []


@pytest.mark.parametrize("binding", ["LocalSteps", "delayed", "servers"])
@pytest.mark.costly
def test_a_load_on_rank_0_alone_reaches_all_where_servers_hold_the_weights(make_job, binding):
    def train(store):
        run = Run(binding, store).train(1)
        if store.rank == 0:
            load(run)
        return run.train(7).net[2].weight.detach()

    for weight in make_job(2, 1).parallel(train):
        assert (weight - model(1)[2].weight).norm() < 0.05 * weight.norm()


@pytest.mark.parametrize("editing", [0, 1])
@pytest.mark.parametrize("binding", ["DistributedOptimizer", "Trainer"])
@pytest.mark.costly
def test_after_a_load_on_one_rank_all_continue_from_rank_0(make_job, binding, editing, caplog):
    caplog.set_level("INFO", "kvstore")

    def train(store):
        run = Run(binding, store).train(3)
        if store.rank == editing:
            load(run)
        return run.train(2).net[2].weight.detach()

    first, second = make_job(2, 1, timings=NO_WAITS).parallel(train)
    assert_same(first, second)
    assert (first - model(1 - editing)[2].weight).norm() < 0.1 * first.norm()
    assert [text.startswith(f"rank {editing} changed '0.weight'") for text in caplog.messages if "changed" in text] == [
        True
    ]


@pytest.mark.parametrize("binding", ["DistributedOptimizer", "servers"])
def test_a_frozen_layer_that_one_rank_edits_becomes_that_of_rank_0(make_job, binding):
    def train(store):
        run = Run(binding, store, frozen=[3])
        run.net[3].weight.data *= 1 + store.rank
        return run.train(2).net[3].weight.detach()

    assert_same(make_job(2, 1).parallel(train), [model()[3].weight.detach()] * 2)


def test_a_compiled_embedding_with_max_norm_needs_its_module():
    table = nn.Embedding(13, 7, max_norm=1.0)
    record_renormalizations()
    torch.compile(table, backend="aot_eager")(torch.tensor([0]))
    with pytest.raises(ConfigError, match="pass the model in place of its parameters"):
        renormalized_tables({"table": table.weight}, None)
    assert renormalized_tables({"other": torch.ones(7, 13)}, None) == []
    assert renormalized_tables({"table": table.weight, "head": torch.ones(13, 7)}, table) == ["table"]


def test_only_the_table_with_max_norm_is_recognized_among_bare_parameters_of_one_shape():
    tables = {"inputs": nn.EmbeddingBag(5, 3, max_norm=1.0), "outputs": nn.EmbeddingBag(5, 3)}
    record_renormalizations()
    for table in tables.values():
        table(torch.tensor([[0]]))
    assert renormalized_tables({name: table.weight for name, table in tables.items()}, None) == ["inputs"]


@pytest.mark.parametrize("sparse", [False, True])
def test_an_embedding_with_max_norm_is_no_edit(make_job, sparse, caplog):
    """Each rank renormalizes the row that it looks up, and keeps that, as under DDP."""

    def train(store):
        table = nn.Embedding.from_pretrained(torch.full((2, 1), 5.0), freeze=False, max_norm=1.0, sparse=sparse)
        optimizer = DistributedOptimizer(
            torch.optim.SGD(table.parameters(), 0.25), table.named_parameters(), store,
            sparse_parameters="weight" if sparse else None,
        )  # fmt: skip
        for _ in range(4):
            optimizer.zero_grad()
            table(torch.tensor([store.rank])).sum().backward()
            optimizer.step()
        return table.weight.detach().flatten().tolist()

    assert make_job(2, 1, timings=NO_WAITS).parallel(train) == [pytest.approx([0.5, 4.5]), pytest.approx([4.5, 0.5])]
    assert warnings_in(caplog) == []


def test_buffers_can_be_resized_after_they_were_broadcast(make_job):
    def train(store):
        net = nn.Linear(1, 1)
        net.register_buffer("scale", torch.ones(1))
        DistributedOptimizer(torch.optim.SGD(net.parameters()), net, store)
        return net.scale.resize_(100).numel()

    assert make_job(2, 1).parallel(train) == [100, 100]


@pytest.mark.parametrize("optimizer", [None, torch.optim.SGD, "sgd"])
def test_without_edit_detection_no_weight_is_fingerprinted(make_job, monkeypatch, optimizer):
    for function in ("detector.fingerprints", "frozen.fingerprint"):
        monkeypatch.setattr(f"kvstore.bindings.torch.edits.{function}", None)

    def train(store):
        run = Run(frozen=[3])
        if optimizer is None:
            run.optimizer = DistributedOptimizer(run.optimizer, run.net, store, detect_edits=False)
        else:
            run.trainer = Trainer(run.net, optimizer, {"lr": RATE}, store, detect_edits=False)
        return run.train(2).weights()

    assert_same(make_job(2, 1).parallel(train), [Run(frozen=[3]).train(2).weights()] * 2, 1e-6)


def test_add_param_group_of_a_distributed_optimizer(make_job):
    def train(store):
        run = Run(store and "DistributedOptimizer", store).train(2)
        run.net.append(linear(1, 1, run.rank))
        run.optimizer.add_param_group({"params": run.net[5].parameters(), "lr": 0.01})
        return run.train(3).weights(), run.train(2, own_data=True).weights()

    (first, end), (_, other_end) = make_job(2, 1).parallel(train)
    assert_same(first, train(None)[0], 1e-6)
    assert_same(end, other_end)


def test_what_a_distributed_optimizer_cannot_follow_is_refused_with_the_remedy():
    def new():
        return Run("DistributedOptimizer", kvstore.create("local")).train(1)

    run = new()
    run.net.double()
    with pytest.raises(ArrayError, match=r"changed its dtype to torch\.float64: create a new DistributedOptimizer"):
        run.train(1)
    run = new()
    run.optimizer.wrapped.add_param_group({"params": run.net.append(linear(1, 1, 0))[5].parameters()})
    with pytest.raises(ConfigError, match="call add_param_group on the DistributedOptimizer"):
        run.train(1)


def test_local_steps_of_a_list_takes_new_parameters_from_the_optimizer_and_by_rebind(make_job, caplog):
    def train(store):
        run = Run()
        run.rank, run.local = store.rank, LocalSteps(run.net.named_parameters(), 4, store, optimizer=run.optimizer)
        run.optimizer.add_param_group({"params": run.net.append(linear(1, 1, store.rank))[5].parameters()})
        run.train(2, True).local.rebind(run.net)
        return run.train(2, True).weights()

    assert_same(*make_job(2, 1, timings=NO_WAITS).parallel(train))
    assert warnings_in(caplog) == []


def test_a_checkpoint_without_the_servers_file_is_not_compressed(make_job):
    def save(store):
        run = Run("LocalSteps", store, compression_params={"type": "eden"}).train(8, True)
        return run.weights(), run.local.state_dict()

    def resume(store):
        run = Run("LocalSteps", store, compression_params={"type": "eden"}, outer_momentum=0.9)
        run.local.load_state_dict(saved[store.rank][1])
        run.net.load_state_dict(saved[store.rank][0])
        run.optimizer.param_groups[0]["lr"] = 0.0
        return run.train(4).weights()

    saved = make_job(2, 1).parallel(save)
    assert_same(make_job(2, 1).parallel(resume), [weights for weights, _ in saved])


@pytest.mark.parametrize("binding", ["LocalSteps", "DistributedOptimizer", "servers"])
@pytest.mark.costly
def test_a_resumed_script_that_loads_its_initial_weights_again_keeps_its_progress(make_job, binding, tmp_path, caplog):
    caplog.set_level("INFO", "kvstore")

    def train(store, steps):
        run = Run(binding, store)
        resumed = run.weights()
        load(run)
        if store.joined_at:
            run.optimizer.param_groups[0]["lr"] = 0.0
            run.trainer and run.trainer.set_learning_rate(0.0)
        run.train(steps)
        wait_for_snapshot(store)
        return resumed, run.weights()

    make_job(2, 1, checkpoint_dir=str(tmp_path), checkpoint_every=2).parallel(partial(train, steps=12))
    for resumed, end in make_job(2, 1, resume=resume_text(latest_whole(tmp_path))).parallel(partial(train, steps=4)):
        assert not torch.equal(resumed["0.weight"], model(1)[0].weight)
        assert_same(end, resumed)
    assert any("are reset to the job's values" in text for text in caplog.messages)


def test_in_a_resumed_job_the_step_of_another_trainer_is_no_edit(make_job, tmp_path, caplog):
    def train(store, steps):
        net = model()
        trainers = [Trainer(net, torch.optim.SGD, {"lr": lr}, store) for lr in (0.1, 0.0)]
        start = net[0].weight.detach().clone()
        for _ in range(steps):
            net.zero_grad()
            net[0].weight.sum().backward()
            for trainer in trainers:
                trainer.step()
            wait_for_snapshot(store)
        return (start - net[0].weight).mean().item()

    make_job(2, 1, checkpoint_dir=str(tmp_path), checkpoint_every=2, timings=NO_WAITS).parallel(partial(train, steps=6))
    caplog.clear()
    job = make_job(2, 1, resume=resume_text(latest_whole(tmp_path)), timings=NO_WAITS)
    moved = job.parallel(partial(train, steps=2))
    assert moved == pytest.approx([0.2, 0.2], abs=1e-6)
    assert warnings_in(caplog) == []


def test_local_steps_in_half_precision_from_the_middle_of_a_round(make_job):
    def train(store):
        run = Run("LocalSteps", store)
        run.train(1, True).net.bfloat16()
        run.net[2].weight.data.mul_(0.5)
        return run.train(7, True).weights()

    first, second = make_job(2, 1).parallel(train)
    assert_same(first, second)
    assert_same(first["2.weight"], (model()[2].weight.data / 2).bfloat16(), 0.02)


def test_a_compiled_model_is_the_same_model():
    run, alone = Run("LocalSteps", kvstore.create("local"), outer_momentum=0.9), Run()
    compiled = torch.compile(run.net, backend="eager")
    load(alone)
    run.net.load_state_dict(alone.weights())
    run.optimizer = torch.optim.SGD(compiled.parameters(), 0.0)
    run.local.add_optimizer(run.optimizer)
    for _ in range(4):
        compiled(torch.ones(5)).backward()
        run.optimizer.step()
        run.local.step()
    assert_same(run.net.state_dict(), alone.weights())


def test_a_module_fits_weights_loaded_through_data_and_a_new_head():
    module = Module(model(), nn.functional.mse_loss, "local", optimizer="sgd", optimizer_params={"learning_rate": RATE})
    alone, batch = Run(), (torch.ones(4, 5), torch.ones(4, 3))
    for net in (module.net, alone.net):
        net[2].weight.data.mul_(0.5)
        net[4] = linear(70, 3, 0)
    module.fit([batch])
    nn.functional.mse_loss(alone.net(batch[0]), batch[1]).backward()
    torch.optim.SGD(alone.net.parameters(), RATE).step()
    assert_same(module.net.state_dict(), alone.weights(), 1e-6)
