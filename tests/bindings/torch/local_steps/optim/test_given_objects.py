"""`LocalSteps` with its optimizers given: what it hooks, and what a step does. replica/ covers DDP."""

import gc
import weakref
from unittest.mock import patch

import pytest

import kvstore
from kvstore.errors import MismatchError, ParameterError
from tests.kvstore.conftest import NO_WAITS

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from torch import nn  # noqa: E402

from kvstore.bindings.torch import LocalSteps  # noqa: E402
from tests.bindings.torch.local_steps.optim.observed import TensorOperations  # noqa: E402
from tests.bindings.torch.saving.edited import RATE, Run, assert_same, load, model, warnings_in  # noqa: E402

pytestmark = pytest.mark.slow


def start(store, how="argument", **settings):
    run = Run()
    run.rank = store.rank
    given = {"argument": run.optimizer, "sequence": [run.optimizer], "later": ()}[how]
    run.local = LocalSteps(run.net, 4, store, optimizer=given, **settings)
    if how == "later":
        run.local.add_optimizer(run.optimizer)
    return run


@pytest.mark.costly
def test_each_way_to_give_the_optimizer_gives_the_same_bits(make_job, tmp_path):
    def train(store, how):
        run = start(store, how, outer_momentum=0.9).train(5, own_data=True)
        load(run)
        run.train(6, own_data=True).local.save_checkpoint(tmp_path)
        run.local.finish()
        run.local.close()
        return run.weights()

    def job(how):
        return make_job(2, 1).parallel(lambda store: train(store, how))

    expected = job("argument")
    for how in ("sequence", "later"):
        assert_same(job(how), expected)


def test_an_embedding_with_max_norm_is_found_in_the_module():
    table = nn.Embedding.from_pretrained(torch.full((2, 1), 5.0), freeze=False, max_norm=1.0)
    optimizer, store = torch.optim.SGD(table.parameters(), 0.01), kvstore.create("device")
    with patch.object(store, "set_value", wraps=store.set_value) as set_value:
        local = LocalSteps(table, 1, store, None, optimizer=optimizer)
        table(torch.tensor([0])).sum().backward()
        optimizer.step()
        local.step()
    assert store.round == 1 and not set_value.called


class Counted:
    """State that counts how often it is copied."""

    copies = 0

    def state_dict(self):
        self.copies += 1
        return {}

    def load_state_dict(self, state):
        pass


def test_a_step_between_rounds_neither_pushes_nor_copies_registered_state(make_job, tmp_path):
    def train(store):
        run = start(store)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(run.optimizer, 0.9)
        counted = Counted()
        run.local.register_state(run.optimizer, scheduler, counted)

        for _ in range(2):
            run.train(1)  # the step after a checkpoint's own starts to write it
            rounds, copies = store.round, counted.copies
            run.train(2)
            assert (store.round, counted.copies) == (rounds, copies)

            run.local.step()
            assert store.round == rounds + 1 and counted.copies > copies

    make_job(2, 1, checkpoint_dir=str(tmp_path), checkpoint_every=1).parallel(train)


class Wrapper(torch.optim.Optimizer):
    """As accelerate's, it does not call the constructor of its base class."""

    def __init__(self, optimizer):
        self.optimizer = optimizer

    def step(self):
        self.optimizer.step()


@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")  # PyTorch's compiler imports it
@pytest.mark.parametrize("kind", ["wrapped", "compiled"])
def test_loaded_weights_are_noticed_through_a_wrapper_and_a_compiled_step(kind):
    net = model()
    optimizer = Wrapper(torch.optim.SGD(net.parameters(), 0.0))
    local = LocalSteps(net, 2, kvstore.create("device"), optimizer=optimizer, outer_momentum=0.9)
    step = torch.compile(optimizer.optimizer.step, backend="eager") if kind == "compiled" else optimizer.step
    net.load_state_dict(model(1).state_dict())
    for _ in range(2):
        net(torch.ones(5)).backward()
        step()
        local.step()
    assert_same(net.state_dict(), model(1).state_dict())


@pytest.mark.parametrize("how", ["argument", "later"])
def test_after_close_an_optimizer_step_runs_no_observer(how):
    def operations_of_a_step(run):
        with TensorOperations() as operations:
            run.optimizer.step()
        return operations.names

    plain = operations_of_a_step(Run().train(1))
    run = start(kvstore.create("device"), how).train(1)
    assert len(operations_of_a_step(run)) > len(plain)

    run.local.close()
    assert operations_of_a_step(run) == plain


def test_a_replaced_optimizer_is_freed():
    run = start(kvstore.create("device")).train(1)
    replaced = weakref.ref(run.optimizer)
    run.new_optimizer()
    gc.collect()
    assert replaced() is None


@pytest.mark.costly
def test_an_optimizer_that_was_not_given_is_scaled_like_an_added_one(make_job, caplog):
    def train(store, is_given):
        run = Run()
        run.rank = store.rank
        run.optimizer = torch.optim.Adam(run.net.parameters(), RATE)
        run.local = LocalSteps(run.net, 4, store, None, optimizer=run.optimizer, auto_scale=True)
        run.train(4, own_data=True).optimizer = torch.optim.Adam(run.net.parameters(), RATE)
        if is_given:
            run.local.add_optimizer(run.optimizer)
        assert run.train(8, own_data=True).local.scaling.beta1_power == 2
        return run.weights()

    expected = make_job(2, 1, timings=NO_WAITS).parallel(lambda store: train(store, True))
    assert_same(make_job(2, 1, timings=NO_WAITS).parallel(lambda store: train(store, False)), expected)
    assert warnings_in(caplog) == []


@pytest.mark.parametrize("case", ["trains", "other model", "after finish", "after close"])
def test_only_an_optimizer_that_trains_the_model_is_added(case):
    store, run = kvstore.create("device"), Run()
    local = LocalSteps(model() if case == "other model" else run.net, 4, store, optimizer=())
    if case.startswith("after"):
        getattr(local, case.removeprefix("after "))()
    run.train(1)
    assert len(store.checkpoints.registry.optimizers()) == (case == "trains")


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"optimizer": torch.optim.SGD}, "optimizer: got type, expected a torch.optim.Optimizer"),
        ({"optimizer": [None]}, "optimizer: got NoneType"),
        ({"optimizer": (), "ddp": nn.Linear(1, 1)}, "ddp: got Linear, expected a DistributedDataParallel"),
    ],
)
def test_other_objects_are_refused(arguments, text):
    with pytest.raises(ParameterError, match=text):
        LocalSteps(model(), kvstore=kvstore.create("device"), **arguments)


@pytest.mark.parametrize(
    ("positional", "keywords"),
    [((), {}), ((), {"optimizer": None}), ((torch.optim.SGD([torch.zeros(1)]),), {})],
    ids=["missing", "None", "positional"],
)
def test_without_the_optimizer_it_fails_before_it_opens_the_store(positional, keywords):
    with pytest.raises(ParameterError, match=r"LocalSteps\(model, optimizer=optimizer\)") as refusal:
        LocalSteps(model(), *positional, kvstore="a name that no store has", **keywords)
    assert refusal.value.parameter == "optimizer"


def test_a_wrapper_on_only_some_workers_is_refused_with_the_remedy(make_job):
    def start_with_wrapper_on_rank_0(store):
        net = model()
        with pytest.raises(MismatchError, match="pass the module inside it, and the wrapper as ddp="):
            LocalSteps(net if store.rank else nn.ModuleDict({"module": net}), 4, store, optimizer=())

    make_job(2, 1).parallel(start_with_wrapper_on_rank_0)
