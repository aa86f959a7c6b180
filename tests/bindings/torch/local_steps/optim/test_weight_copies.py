"""A round's result stays, also if the optimizer holds its own copy of the weights. sharded_job.py covers replicas."""

import copy
import itertools
from importlib.util import find_spec
from unittest.mock import patch

import pytest

import kvstore
from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import CheckpointError, ConfigError, ParameterError
from tests.kvstore.conftest import wait_for_snapshot
from tests.kvstore.local_steps.resume.test_catch_up import replace, together

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")
schedulefree = pytest.importorskip("schedulefree", reason="pip install '.[test-torch]' in a clone")

from torch import nn  # noqa: E402

from kvstore.bindings.torch import DistributedOptimizer, LocalSteps, Trainer  # noqa: E402
from kvstore.bindings.torch.model.parameters import Parameters  # noqa: E402
from kvstore.bindings.torch.weight_copies.copies import WeightCopies  # noqa: E402
from tests.bindings.torch.local_steps.optim.copying_optimizers import Beside, MasterSGD  # noqa: E402
from tests.bindings.torch.local_steps.optim.observed import TensorOperations  # noqa: E402

pytestmark = pytest.mark.slow

KINDS = ["inside", "beside", "schedule-free"]
EXACT = {"sync_every": 4, "compression_params": None, "outer_merge": "mean"}


def model(seed=0, dtype=torch.bfloat16, width=24):
    net = nn.Sequential(nn.Linear(8, width), nn.Tanh(), nn.Linear(width, 8))
    generator = torch.Generator().manual_seed(seed)
    for parameter in net.parameters():
        parameter.data = 0.3 * torch.randn(parameter.shape, generator=generator)
    return net.to(dtype)


def loss(net, rank, step):
    """Each rank has a target of its own."""
    inputs = torch.randn(32, 8, generator=torch.Generator().manual_seed(1000 * step + rank))
    return (net(inputs.to(net[0].weight.dtype)).float() - inputs.roll(rank, 1)).square().mean()


def flat(tensors):
    return torch.cat([tensor.detach().float().flatten() for tensor in tensors])


class Run:
    """`how` the optimizer is passed: 'given' and 'registered', 'registered' only, 'added' later, or 'unknown'."""

    def __init__(self, store, kind, how="given", seed=0, dtype=None, named=False, **settings):
        self.store, self.kind = store, kind
        self.net = model(seed, dtype or (torch.float32 if kind == "schedule-free" else torch.bfloat16))
        if kind == "beside":
            self.stepper = Beside(self.net.parameters())
        elif kind == "schedule-free":
            self.stepper = schedulefree.AdamWScheduleFree(self.net.parameters(), 0.01)
            self.stepper.train()
        else:
            self.stepper = MasterSGD(self.net.parameters(), eager=kind == "eager")
        self.optimizer = self.stepper.optimizer if kind == "beside" else self.stepper
        if named:
            settings["weight_copies"] = self.stepper.masters if kind == "beside" else "master"
        given = self.optimizer if how == "given" else ()
        self.local = LocalSteps(self.net, kvstore=store, optimizer=given, **EXACT | settings)
        if how == "added":
            self.local.add_optimizer(self.optimizer)
        elif how != "unknown":
            self.local.register_state(self.optimizer)

    def update(self, factor=1.0):
        self.net.zero_grad()
        (factor * loss(self.net, self.store.rank, self.local.steps)).backward()
        self.stepper.step()

    def train(self, until):
        while self.local.steps < until:
            self.update()
            self.local.step()
            if self.store.type == "dist_sync":
                wait_for_snapshot(self.store)
        return self

    def weights(self):
        return flat(self.net.parameters())

    def copies(self):
        if self.kind == "beside":
            return flat(self.stepper.masters.values())
        entry = "z" if self.kind == "schedule-free" else "master"
        return flat(self.optimizer.state[parameter][entry] for parameter in self.net.parameters())

    def masters_round_to_weights(self):
        return torch.equal(self.copies().to(self.net[0].weight.dtype).float(), self.weights())


def assert_copies_follow(run, until):
    """Train, and check each call of `step`. Return how many of them have changed the weights."""
    writes = 0
    while run.local.steps < until:
        run.update()
        weights, copies = run.weights(), run.copies()
        run.local.step()
        moved = run.weights() != weights
        writes += bool(moved.any())
        assert torch.equal(run.copies()[~moved], copies[~moved])
        error = (run.copies() - run.weights()) - (copies - weights)
        if run.kind == "schedule-free":
            assert error.abs().max() < 1e-6
        else:  # the remainder is lost only where it no longer fits
            assert run.masters_round_to_weights() and (error.abs() < 1e-6).float().mean() > 0.9
    return writes


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("how", "settings", "writes"),
    [("given", {}, 3), ("registered", {"delay": 1, "fragments": 2, "compression_params": {"type": "auto"}}, 5)],
)
@pytest.mark.costly
def test_copies_move_as_the_weights_do(make_job, kind, how, settings, writes):
    counts = make_job(2).parallel(lambda store: assert_copies_follow(Run(store, kind, how, **settings), 12))
    assert counts == [writes, writes]


@pytest.mark.parametrize("kind", ["inside", "schedule-free"])
def test_copies_in_the_state_of_an_optimizer_that_was_added_later_move_too(make_job, kind):
    assert make_job(2).parallel(lambda store: assert_copies_follow(Run(store, kind, "added"), 8)) == [2, 2]


@pytest.mark.parametrize(("kind", "how"), [("inside", "given"), ("beside", "given"), ("beside", "unknown")])
@pytest.mark.costly
def test_named_copies_of_the_same_dtype_train_as_no_copies_do(make_job, kind, how):
    def plain(store):
        run = Run(store, "inside", "unknown", dtype=torch.float32)
        run.stepper = torch.optim.SGD(run.net.parameters(), 0.02, momentum=0.5)
        return run.train(10).weights()

    def named(store):
        return Run(store, kind, how, seed=store.rank, dtype=torch.float32, named=True).train(10).weights()

    torch.testing.assert_close(make_job(2).parallel(named), make_job(2).parallel(plain))


@pytest.mark.parametrize("kind", ["eager", "beside"])
@pytest.mark.parametrize("how", ["given", "registered"])
def test_masters_from_before_the_initial_broadcast_get_rank_0s_weights(make_job, kind, how):
    for copies in make_job(2).parallel(lambda store: Run(store, kind, how, seed=store.rank).copies()):
        assert torch.equal(copies, flat(model(0).parameters()))


@pytest.mark.parametrize("binding", [DistributedOptimizer, Trainer])
def test_so_they_do_where_gradients_are_averaged(make_job, binding):
    def train(store):
        net = model(store.rank)
        optimizer = MasterSGD(net.parameters(), eager=True)
        stepper = Trainer(net, optimizer, kvstore=store) if binding is Trainer else binding(optimizer, net, store)
        loss(net, store.rank, 0).backward()
        stepper.step()
        return flat(net.parameters())

    assert torch.equal(*make_job(2).parallel(train))


def test_a_sequence_that_the_script_has_loaded_moves_only_with_the_weights_that_it_belongs_to(make_job):
    trained = Run(kvstore.create("device"), "schedule-free", seed=5).train(3)
    saved = {name: part for name, part in trained.optimizer.state_dict().items() if name != "weight_copies"}

    def offset(store):
        """Rank 1 has the optimizer without the model. Rank 2 has both, but all their values are greater by 1."""
        net = model(dtype=torch.float32) if store.rank == 1 else copy.deepcopy(trained.net)
        optimizer = schedulefree.AdamWScheduleFree(net.parameters())
        optimizer.load_state_dict(copy.deepcopy(saved))
        for parameter in net.parameters() if store.rank == 2 else ():
            parameter.data += 1
            optimizer.state[parameter]["z"] += 1
        LocalSteps(net, kvstore=store, optimizer=optimizer)
        return flat(optimizer.state[parameter]["z"] - parameter for parameter in net.parameters())

    torch.testing.assert_close(make_job(3).parallel(offset), [trained.copies() - trained.weights()] * 3)


@pytest.mark.parametrize("kind", KINDS)
def test_finish_makes_the_copies_equal(make_job, kind):
    def train(store):
        run = Run(store, kind).train(10)
        run.local.finish()
        if kind == "schedule-free":
            run.optimizer.eval()
        return torch.cat([run.weights(), run.copies()])

    assert torch.equal(*make_job(2).parallel(train))


def test_finish_leaves_a_single_worker_its_average():
    run = Run(kvstore.create("device"), "schedule-free").train(8)
    copies = run.copies()
    run.local.finish()
    assert torch.equal(run.copies(), copies) and not torch.equal(copies, run.weights())


def test_evaluating_and_saving_in_eval_mode_do_not_change_the_training(make_job, tmp_path):
    def train(store, evaluates):
        run = Run(store, "schedule-free", sync_every=30, outer_momentum=0.5)
        while run.local.steps < 62:
            run.optimizer.train()
            run.update()
            if evaluates and run.local.steps in (27, 59):  # the second lasts into a round
                run.optimizer.eval()
            run.local.step()
            if evaluates and run.local.steps == 28:
                run.local.save_checkpoint(tmp_path)
        between_rounds = run.weights()
        run.optimizer.eval()
        run.local.finish()
        run.optimizer.train()
        return between_rounds, run.weights()

    evaluated = make_job(2).parallel(lambda store: train(store, True))
    torch.testing.assert_close(evaluated, make_job(2).parallel(lambda store: train(store, False)), atol=1e-4, rtol=0)
    assert torch.equal(evaluated[0][1], evaluated[1][1])


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.costly
def test_a_resumed_job_ends_as_the_undisturbed_one(make_job, tmp_path, kind):
    def end(run):
        run.train(14)
        return torch.cat([run.weights(), run.copies()])

    def undisturbed(store):
        run = Run(store, kind, "registered").train(6)
        run.local.save_checkpoint(tmp_path / "own")
        store.save(tmp_path / "file")
        return end(run)

    def with_periodic_checkpoints(store):
        Run(store, kind, "registered").train(10)

    def loading(store, load):
        run = Run(store, kind, "registered", seed=1 + store.rank)
        load(run)
        assert run.local.steps in (6, 8)
        return end(run)

    settings = {"checkpoint_dir": str(tmp_path / "periodic"), "checkpoint_every": 2}
    expected = make_job(2).parallel(undisturbed)
    (tmp_path / "periodic").mkdir()
    make_job(2, **settings).parallel(with_periodic_checkpoints)
    resumed = make_job(2, resume=resume_text(latest_whole(tmp_path / "periodic")), **settings)
    for job, load in [
        (resumed, lambda run: None),
        (make_job(2), lambda run: run.local.load_checkpoint(tmp_path / "own")),
        (make_job(2), lambda run: run.store.load(tmp_path / "file")),
    ]:
        assert all(map(torch.equal, job.parallel(lambda store, load=load: loading(store, load)), expected, strict=True))


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.costly
def test_a_replacement_fits_the_state_of_an_older_checkpoint_to_the_jobs_weights(make_job, tmp_path, kind):
    job = make_job(2, min_workers=1, checkpoint_dir=str(tmp_path), checkpoint_every=3)
    runs = job.parallel(lambda store: Run(store, kind).train(12))
    offset = runs[1].copies() - runs[1].weights()
    together(*(lambda run=run: run.train(20) for run in runs))
    joiner = Run(replace(job, 1), kind, "registered", seed=7)
    assert torch.equal(joiner.weights(), runs[0].weights())
    if kind == "schedule-free":
        torch.testing.assert_close(joiner.copies() - joiner.weights(), offset)
    else:
        assert joiner.masters_round_to_weights()


def test_masters_of_a_replacement_without_a_checkpoint_get_the_jobs_weights(make_job):
    job = make_job(2, min_workers=1)
    original, _ = job.parallel(lambda store: Run(store, "beside").train(8))
    assert torch.equal(Run(replace(job, 1), "beside", "registered").copies(), original.weights())


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.costly
def test_copies_of_a_late_worker_catch_up(make_job, kind):
    punctual, late = make_job(2).parallel(lambda store: Run(store, kind, round_deadline=0.1))
    punctual.train(12)
    assert assert_copies_follow(late, 8) == 1 and late.local.steps == 12


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("factor", [float("nan"), 1e6])
@pytest.mark.costly
def test_a_faulty_worker_recovers(make_job, kind, factor):
    def train(store):
        run = Run(store, kind).train(6)
        run.update(factor if store.rank == 0 else 1.0)
        if store.rank == 0 and kind == "schedule-free":  # Adam's step does not grow with the gradient
            run.net[0].bias.data *= factor
        run.local.step()
        run.train(14)
        assert (run.copies() - run.weights()).abs().max() < 0.5
        return run.local.times_left_out

    assert make_job(3).parallel(train) == [1, 0, 0]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("call", ["set_weights", "load_checkpoint", "restart"])
@pytest.mark.costly
def test_copies_follow_weights_that_are_loaded_without_them(make_job, tmp_path, kind, call):
    def train(store):
        run = Run(store, kind, "given", seed=3)
        nothing = nn.Identity()
        run.local.save_checkpoint(tmp_path, nothing)
        run.train(7)
        if call == "set_weights":
            run.net.load_state_dict(model(3).state_dict())
            run.local.set_weights()
        elif call == "load_checkpoint":
            run.local.load_checkpoint(tmp_path, nothing)
        else:
            offset = run.copies() - run.weights()
            run.local.restart()
            torch.testing.assert_close(run.copies() - run.weights(), offset, atol=2e-3, rtol=0)
            return
        torch.testing.assert_close(run.copies(), run.weights(), atol=4e-3, rtol=0)

    make_job(2).parallel(train)


def test_the_stored_format_of_version_1_loads_and_a_later_one_is_refused():
    net = nn.Linear(1, 2, bias=False).bfloat16()
    net.weight.data = torch.tensor([[1.0], [2.0]]).bfloat16()
    optimizer = MasterSGD(net.parameters())
    local = LocalSteps(net, kvstore=kvstore.create("device"), optimizer=optimizer)
    earlier = torch.tensor([[1.5], [2.0]])
    saved = {
        "version": 1,
        "entries": ["master"],
        "weights": [("weight", earlier.bfloat16())],
        "copies": [],
        "places": [],
    }
    state = optimizer.state_dict() | {"state": {0: {"master": earlier + 2**-10}}}
    optimizer.load_state_dict(state | {"weight_copies": saved})
    local.set_weights()
    assert optimizer.state[net.weight]["master"].tolist() == [[1 + 2**-10], [2 + 2**-10]]
    with pytest.raises(CheckpointError, match="weight_copies has version 2"):
        optimizer.load_state_dict(state | {"weight_copies": saved | {"version": 2}})


def test_moments_and_another_network_are_no_copies(make_job):
    """Zero moments equal a zero bias, and the other network's constant vectors equal the model's."""

    def train(store):
        net, other = (nn.Sequential(model(seed), nn.LayerNorm(8)) for seed in (0, 1))
        net.bfloat16(), other.float()
        optimizers = [MasterSGD([net[1].bias], eager=True), torch.optim.SGD(other.parameters())]
        kept = [optimizers[0].state[net[1].bias]["momentum"], *other.parameters()]
        before = flat(kept)
        local = LocalSteps(net, kvstore=store, optimizer=optimizers, **EXACT | {"sync_every": 1})
        local.step()
        for parameter in net[1].parameters() if store.rank else ():
            parameter.data += 1
        local.step()
        assert net[1].bias.all() and torch.equal(flat(kept), before)
        assert all("weight_copies" not in optimizer.state_dict() for optimizer in optimizers)

    make_job(2).parallel(train)


@pytest.mark.parametrize(
    ("names", "message"),
    [
        (3, "got a int, expected names of entries"),
        ({"0.wieght": torch.zeros(24, 8)}, "the key '0.wieght', expected a parameter of the model, such as '0.weight'"),
        ({torch.zeros(1): torch.zeros(1)}, "a key that is a Tensor outside of the model"),
        ({"0.bias": torch.zeros(3)}, r"shape \(3,\) as the copy of '0.bias', expected .* of shape \(24,\)"),
        ("mastr", "got 'mastr', expected an entry of the optimizer's state: 'master', "),
        (["master", "count"], "got int as the entry 'count' of '0.weight'"),
    ],
)
def test_wrong_names_are_refused_before_the_first_round(names, message):
    store = kvstore.create("device")
    with pytest.raises(ParameterError, match=f"weight_copies: .*{message}"):
        run = Run(store, "eager", weight_copies=names)
        run.optimizer.state[run.net[0].weight]["count"] = 1
        run.train(4)
    assert store.round == 0


@pytest.mark.parametrize(
    ("kind", "how", "settings", "stops_at"),
    [
        ("beside", "unknown", {"sync_every": 10}, 10),
        ("beside", "unknown", {"sync_every": 3}, 6),
        ("beside", "unknown", {"sync_every": 3, "delay": 1}, 4),
        ("beside", "unknown", {"sync_every": 10, "detect_edits": False, "compression_params": {"type": "auto"}}, 10),
        ("beside", "unknown", {"sync_every": 20, "delay": 2, "fragments": 2}, 22),
        ("inside", "given", {"sync_every": 10, "dtype": torch.float32}, 10),
    ],
)
def test_an_unknown_copy_stops_the_job_one_step_after_the_first_round(make_job, kind, how, settings, stops_at):
    """With two fragments, the first round has only the biases, which are too few to tell."""

    def train(store):
        run = Run(store, kind, how, **settings)
        with pytest.raises(ConfigError, match=rf"round at step {stops_at} has undone that round.*weight_copies="):
            run.train(30)
        return run.local.steps

    assert make_job(2).parallel(train) == [stops_at, stops_at]


def test_a_script_may_deny_that_there_are_copies(make_job):
    runs = make_job(2).parallel(lambda store: Run(store, "inside", sync_every=10, weight_copies=()).train(20))
    assert not any(run.masters_round_to_weights() for run in runs)


@pytest.mark.costly
def test_ordinary_training_is_never_stopped(make_job):
    """The optimizers are hidden from `LocalSteps`, which would otherwise not even check those of torch.optim."""
    optimizers = [
        *(lambda tensors, lr=lr: torch.optim.SGD(tensors, lr) for lr in (0.01, 0.5, 1.0, 1.5)),
        lambda tensors: torch.optim.SGD(tensors, 0.3, momentum=0.9, nesterov=True),
        *(lambda tensors, lr=lr: torch.optim.AdamW(tensors, lr) for lr in (1e-3, 0.5)),
        lambda tensors: torch.optim.RMSprop(tensors, 0.1),
    ]
    projections = [
        lambda weights: weights,
        lambda weights: weights.clamp_(-0.1, 0.1),
        lambda weights: weights.mul_(weights.abs() > 0.2),
        lambda weights: weights.div_(weights.norm().clamp(min=1)),
    ]
    schedules = [{"sync_every": 1}, {"sync_every": 5, "outer_momentum": 0.9}, {"sync_every": 8, "delay": 1}]
    short_rounds = [{"sync_every": 3}, {"sync_every": 3, "delay": 1}]
    forms = [(400, torch.float32), (400, torch.bfloat16), (3, torch.float32)]

    def train(store):
        """A quadratic, whose optimum a rate of 1 reaches in one step, is the hardest case."""
        cases = [
            case for some in (schedules, short_rounds) for case in itertools.product(optimizers, projections, some)
        ]
        for seed, (make, project, schedule) in enumerate(cases):
            size, dtype = forms[(seed + seed // 3) % 3]
            generator = torch.Generator().manual_seed(2 * seed + store.rank)
            weights, optimum = (0.3 * torch.randn(2, size, generator=generator)).to(dtype)
            weights = nn.Parameter(weights.clone())
            optimizer = make([weights])
            local = LocalSteps([weights], kvstore=store, optimizer=(), detect_edits=False, **schedule)
            for _ in range(10):
                weights.grad = weights.detach() - optimum + 0.01 * torch.randn(size, generator=generator).to(dtype)
                optimizer.step()
                project(weights.data)
                local.step()
            assert local.steps == 10
            local.finish()
            local.close()

    make_job(2).parallel(train)


def test_a_step_between_later_rounds_reads_no_weights(make_job):
    def train(store):
        run = Run(store, "inside", detect_edits=False).train(20)
        reads = []
        for _ in range(4):
            run.update()
            with TensorOperations() as operations:
                run.local.step()
            reads.append(operations.on_values())
        assert reads[:3] == [[], [], []]
        assert reads[3], "the fourth step has a round"

    make_job(2).parallel(train)


@pytest.mark.skipif(not find_spec("transformers"), reason="pip install '.[huggingface]' in a clone")
@pytest.mark.costly
def test_the_trainers_schedule_free_optimizer_follows_the_rounds(make_job, tmp_path):
    import transformers

    from kvstore.bindings.huggingface import LocalStepsCallback

    class Net(nn.Linear):
        def forward(self, x):
            return {"loss": (super().forward(x) - x).square().mean()}

    class Offsets(transformers.TrainerCallback):
        def __init__(self):
            self.seen = []

        def note(self, args, state, control, model, optimizer, **others):
            self.seen.append(flat(optimizer.state[parameter]["z"] - parameter for parameter in model.parameters()))

        on_optimizer_step = on_step_end = note

    def trainer_of(store):
        settings = {"optim": "schedule_free_adamw", "learning_rate": 0.01, "save_strategy": "no", "use_cpu": True}
        arguments = transformers.TrainingArguments(tmp_path, max_steps=10, disable_tqdm=True, **settings)
        data = [{"x": torch.ones(8) - 3 * store.rank}] * 80
        trainer = transformers.Trainer(Net(8, 8), arguments, train_dataset=data)
        LocalStepsCallback(kvstore=store, weight_copies="z", **EXACT).attach(trainer)
        trainer.add_callback(offsets[store.rank])
        return trainer

    offsets = [Offsets(), Offsets()]
    trainers = [trainer_of(store) for store in make_job(2).stores]
    together(*(trainer.train for trainer in trainers))
    for trainer, one in zip(trainers, offsets, strict=True):
        assert len(one.seen) == 20
        torch.testing.assert_close(one.seen[1:-2:2], one.seen[:-2:2])
        trainer.optimizer.eval()
    assert torch.equal(*(flat(trainer.model.parameters()) for trainer in trainers))


def test_madgrads_origin_moves_with_the_weights_but_is_never_set_to_them():
    weight, origin = nn.Parameter(torch.ones(2)), torch.zeros(2)
    optimizer, copies = torch.optim.SGD([weight]), WeightCopies(Parameters([weight]))
    optimizer.state[weight] = {"grad_sum_sq": torch.ones(2), "x0": origin}
    copies.add(optimizer)
    copies.count_step(is_round=True)
    with copies.following():
        weight.data += 2
    copies.align(weights_are_new=True)
    copies.reset()
    assert origin.tolist() == [2, 2]


@pytest.mark.parametrize(("dtype", "trusted"), [(torch.bfloat16, {"weight"}), (torch.float32, set())])
def test_wider_state_shows_that_a_plain_optimizer_may_have_masters(dtype, trusted):
    weight = nn.Parameter(torch.ones(2).bfloat16())
    optimizer, copies = torch.optim.SGD([weight]), WeightCopies(Parameters({"weight": weight}))
    optimizer.state[weight] = {"momentum_buffer": torch.zeros(2, dtype=dtype)}
    copies.add(optimizer)
    assert copies.accounted_for() == trusted


def test_an_interrupted_round_does_not_count_as_undone(make_job):
    def train(store):
        run = Run(store, "inside", sync_every=10)
        with (
            patch.object(run.local._steps, "_run_round", side_effect=KeyboardInterrupt),
            pytest.raises(KeyboardInterrupt),
        ):
            run.train(10)
        return run.train(10).weights()

    assert torch.equal(*make_job(2).parallel(train))
