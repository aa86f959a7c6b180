"""Once a script has dropped its objects, their tensors are freed, and the job can go on with another training run."""

import dataclasses
import gc
import importlib
import weakref
from functools import partial
from importlib.util import find_spec
from types import SimpleNamespace

import pytest

from kvstore.config import ENVIRONMENT
from kvstore.errors import ClosedError, ConfigError
from tests.exported import export

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from torch.utils.data import DataLoader  # noqa: E402

from kvstore.bindings.frameworks.local_training import LocalTraining  # noqa: E402
from kvstore.bindings.frameworks.patches import Patches  # noqa: E402
from kvstore.bindings.torch import DistributedOptimizer, LocalSteps, Module, Trainer  # noqa: E402
from tests.bindings.frameworks.bare import BareFramework  # noqa: E402
from tests.bindings.frameworks.freeing import Net, Watched, assert_freed  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
SAMPLES = [torch.ones(4)] * 5


def train(net, optimizer, after_step=lambda: None, samples=SAMPLES):
    for sample in samples:
        optimizer.zero_grad()
        net(sample)["loss"].backward()
        optimizer.step()
        after_step()


def local_steps(store, folder):
    net = Net()
    adam = torch.optim.AdamW(net.parameters())
    local = LocalSteps(net, optimizer=adam, kvstore=store, sync_every=2, delay=1, auto_scale=True, exclude="frozen*")
    local.register_state(adam)
    train(net, adam, local.step, local.share_data(DataLoader(SAMPLES * 2), steps=5))
    local.finish()
    local.save_checkpoint(folder)  # which the workers compare when they exit
    return net, adam


def distributed_optimizer(store, folder):
    net = Net()
    adam = DistributedOptimizer(torch.optim.AdamW(net.parameters()), net, store, "2bit")
    train(net, adam)
    return net, adam


def gluon_trainer(store, folder):
    net = Net()
    trainer = Trainer(net, "adam", kvstore=store)
    for sample in SAMPLES:
        net(sample)["loss"].backward()
        trainer.step()
    return net, None


def mxnet_module(store, folder):
    net = Net()
    module = Module(net, lambda outputs, targets: outputs["loss"], store, "2bit", torch.optim.AdamW)
    module.fit([(sample, sample) for sample in SAMPLES])
    return net, module.trainer.optimizer


def huggingface(store, folder, attaches):
    from transformers import Trainer, TrainingArguments

    from kvstore.bindings.huggingface import LocalStepsCallback

    callback = LocalStepsCallback("auto", kvstore=store, share_data=attaches)
    arguments = TrainingArguments(folder, use_cpu=True, max_steps=3, per_device_train_batch_size=1, disable_tqdm=True)
    data = [{"x": sample} for sample in SAMPLES]
    trainer = Trainer(Net(), arguments, train_dataset=data, callbacks=None if attaches else [callback])
    if attaches:
        callback.attach(trainer)
    trainer.train()
    trainer.save_model()
    return trainer.model, trainer.optimizer


def accelerate(store, folder, frees_memory):
    from accelerate import Accelerator

    from kvstore.bindings.accelerate import use_local_steps

    accelerator, net = Accelerator(cpu=True), Net()
    net, adam = accelerator.prepare(net, torch.optim.AdamW(net.parameters()))
    local = use_local_steps(accelerator, net, adam, 2, kvstore=store)
    train(net, adam, samples=local.share_data(DataLoader(SAMPLES), epochs=1))
    if not frees_memory:
        return net, adam
    accelerator.free_memory()
    return net, adam, accelerator


def lightning(store, folder):
    import lightning.pytorch as pl

    from kvstore.bindings.lightning import LocalStepsCallback

    class Lit(Net, pl.LightningModule):
        def training_step(self, batch):
            return self(batch)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    callback, net = LocalStepsCallback(2, share_data=True), Lit()
    callback._cycle.settings = dataclasses.replace(callback._cycle.settings, kvstore=store)
    options = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = pl.Trainer(accelerator="cpu", callbacks=[callback], max_epochs=1, default_root_dir=folder, **options)
    trainer.fit(net, DataLoader(SAMPLES))
    trainer.save_checkpoint(folder / "after training.ckpt")
    return net, trainer.optimizers[0]


def script_of(package, name, function, **options):
    missing = pytest.mark.skipif(not find_spec(package), reason=f"{package} is not installed")
    return pytest.param(package, partial(function, **options), id=name, marks=missing)


@pytest.mark.parametrize("periodic", [False, True], ids=["plain", "periodic checkpoints"])
@pytest.mark.parametrize(
    ("package", "script"),
    [
        script_of("torch", "LocalSteps", local_steps),
        script_of("torch", "DistributedOptimizer", distributed_optimizer),
        script_of("torch", "Gluon's Trainer", gluon_trainer),
        script_of("torch", "Module", mxnet_module),
        script_of("transformers", "attached callback", huggingface, attaches=True),
        script_of("transformers", "callback in the constructor", huggingface, attaches=False),
        script_of("accelerate", "accelerate", accelerate, frees_memory=False),
        script_of("accelerate", "free_memory", accelerate, frees_memory=True),
        script_of("lightning", "Lightning", lightning),
    ],
)
def test_one_collection_frees_the_model_and_the_optimizer(package, script, periodic, make_job, tmp_path, monkeypatch):
    monkeypatch.setenv(ENVIRONMENT["root_uri"], "127.0.0.1")  # otherwise Lightning trains alone
    (tmp_path / "saved").mkdir()
    settings = {"checkpoint_dir": str(tmp_path / "saved"), "checkpoint_every": 1} if periodic else {}
    importlib.import_module(package)
    gc.freeze()  # collecting takes long among the objects of a freshly imported package
    job = make_job(2 if package == "torch" else 1, **settings)

    def worker(store):
        net, optimizer, *kept_by_script = script(store, tmp_path)
        return Watched(net, optimizer), kept_by_script

    results = job.parallel(worker)
    gc.collect()
    if periodic and script.func in (distributed_optimizer, gluon_trainer, mxnet_module):
        # The job may go on with another model, and its checkpoints need this one too for a script that starts over.
        assert all("trained.weight" in watched.alive() for watched, _ in results)
        job.parallel(lambda store: store.close())
        gc.collect()
    assert [watched.alive() for watched, _ in results] == [[]] * len(results)


@pytest.mark.skipif(not find_spec("accelerate"), reason="accelerate is not installed")
def test_the_hooks_that_stand_in_for_ddp_do_not_keep_the_model():
    """Under `gradkv launch`, they compress the gradients of a machine that has one process."""
    from accelerate import Accelerator

    from kvstore.bindings.accelerate.compression import stand_in_for_ddp

    def script():
        net = Net()
        adam = torch.optim.AdamW(net.parameters())
        compressor = SimpleNamespace(needs_after_backward=True, before_forward=net.train, after_backward=net.train)
        stand_in_for_ddp(Patches(), Accelerator(cpu=True), net, compressor)
        train(net, adam)
        return net, adam

    assert_freed(script)


def begin_run(training, steps, start):
    """Each step adds 1 to all weights. Return the run and its model."""
    net = torch.nn.Linear(2, 1, bias=False)
    torch.nn.init.constant_(net.weight, start)
    run = training.start(BareFramework(net))
    for _ in range(steps):
        net.weight.data += 1
        run.handle.step()
    return run, net


def frameworks_of(job, **settings):
    """Return by rank a function that makes a `LocalTraining`. Each closes its rank's last run, as in a real process."""

    def make(store, of_process):
        exact = {"compression_params": None, "outer_lr": 1, "outer_momentum": 0}
        training = LocalTraining({"sync_every": 2, "kvstore": store, **exact, **settings})
        training._open = of_process
        return training

    return [partial(make, store, []) for store in job.stores]


@pytest.mark.parametrize("keepers", [(), (0,), (1,)], ids=["freed on both", "kept by rank 0", "kept by rank 1"])
@pytest.mark.parametrize("finishes", [True, False], ids=["finished", "with a round in flight"])
def test_a_second_run_follows_wherever_the_first_was_freed(make_job, keepers, finishes):
    job = make_job(2)
    new_training, kept = frameworks_of(job, delay=1), []

    def first(store):
        run, net = begin_run(new_training[store.rank](), steps=4, start=0)
        if finishes:
            run.finish()
        if store.rank in keepers:
            kept.append(run)
        return Watched(net), weakref.ref(run.local._link.worker.engine.run.partition)

    def second(store):
        run, net = begin_run(new_training[store.rank](), steps=3, start=10)
        run.finish()
        return net.weight.tolist()

    watched = job.parallel(first)
    gc.collect()
    assert [bool(model.alive()) for model, _ in watched] == [rank in keepers for rank in range(2)]
    assert [partition() is not None for _, partition in watched] == [rank in keepers for rank in range(2)]
    assert job.parallel(second) == [[[13, 13]]] * 2
    for run in kept:
        assert run.local.steps == 4
        with pytest.raises(ClosedError):
            run.handle.step()


@pytest.mark.parametrize("edits", [False, True])
def test_the_export_notes_an_edit_of_a_model_that_has_outlived_its_run(make_job, tmp_path, edits):
    job = make_job(checkpoint_dir=str(tmp_path))
    run, net = begin_run(frameworks_of(job)[0](), steps=2, start=0)
    run.finish()
    local, watched = weakref.ref(run.local), Watched(net)
    del run
    gc.collect()
    assert local() is None

    if edits:
        net.weight.data += 1
    del net
    assert watched.alive() == []
    job.stores[0].close()
    assert ("has changed the weights after the end of training" in export(tmp_path, code=int(edits))) == edits


def test_a_worker_whose_run_was_freed_still_cannot_begin_another_while_the_others_train(make_job):
    job = make_job(2)
    new_training = frameworks_of(job)

    def worker(store):
        begin_run(new_training[store.rank](), steps=0 if store.rank else 2, start=0)
        gc.collect()
        with store:  # as its process exits
            begin_run(new_training[store.rank](), steps=0, start=0)

    _, error = job.errors(worker)
    assert isinstance(error, ConfigError)
    assert "worker 1 has given up its training at step 0 to begin another" in str(error)
