"""The binding for accelerate in this process: alone, and as the one worker of a job of threads."""

import copy
import gc
import itertools
from importlib.util import find_spec
from types import SimpleNamespace
from unittest import mock

import pytest

from kvstore.checkpoint.periodic import latest_whole, resume_text
from kvstore.errors import CheckpointError, ConfigError, NotSupportedError, ParameterError
from tests.kvstore.conftest import wait_for_snapshot

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("accelerate"), reason="pip install '.[huggingface]' in a clone"),
]


class Script:
    """`rates` has the learning rate of each update, by step."""

    def __init__(self, **settings):
        from accelerate import Accelerator

        from kvstore.bindings.accelerate import use_local_steps

        gc.freeze()  # `free_memory` collects, which is slow among the objects of freshly imported packages
        self.accelerator, self.rates = Accelerator(cpu=True), {}
        model = torch.nn.Linear(1, 1)
        self.adam = torch.optim.AdamW(model.parameters(), 1.0)
        self.adam.register_step_post_hook(self.record_rate)
        schedule = torch.optim.lr_scheduler.ExponentialLR(self.adam, 0.9)
        self.model, self.optimizer, self.schedule = self.accelerator.prepare(model, self.adam, schedule)
        self.local = use_local_steps(self.accelerator, self.model, self.optimizer, sync_every=4, **settings)

    def record_rate(self, *arguments):
        self.rates[self.local.steps] = self.adam.param_groups[0]["lr"]

    def step(self):
        self.accelerator.backward(self.model(torch.ones(1)).sum())
        self.optimizer.step()
        self.schedule.step()
        self.optimizer.zero_grad()

    def train(self, loader):
        """Return the batches of one pass."""
        batches = []
        for batch in loader:
            batches.append(batch.tolist())
            self.step()
        return batches

    def prepare(self, loader, processes):
        """Prepare a loader as the first of so many processes of a machine would."""
        with mock.patch.object(type(self.accelerator), "num_processes", processes):
            return self.accelerator.prepare_data_loader(loader)


@pytest.fixture
def in_job(make_job, request):
    """Makes a `Script` that is the one worker of a new job with the given settings."""

    def make(**settings):
        script = Script(kvstore=make_job(**settings).stores[0], compression_params=None)
        request.addfinalizer(script.accelerator.free_memory)
        return script

    return make


@pytest.fixture
def accelerator():
    from accelerate import Accelerator

    return Accelerator(cpu=True)


@pytest.mark.parametrize("has_file", [True, False])
def test_a_periodic_checkpoint_resumes_with_the_rate_of_its_step(make_job, tmp_path, has_file):
    def train(until, **resume):
        (store,) = make_job(1, checkpoint_dir=str(tmp_path), checkpoint_every=2, **resume).stores
        script = Script(kvstore=store)
        while script.local.steps < until:
            script.step()
            wait_for_snapshot(store)
        script.accelerator.free_memory()
        return script

    train(12)
    for file in () if has_file else tmp_path.glob("*.worker-*"):
        file.unlink()
    resumed = train(14, resume=resume_text(latest_whole(tmp_path)))
    assert resumed.rates == pytest.approx({step: 0.9**step for step in range(8, 14)})
    assert int(next(iter(resumed.adam.state.values()))["step"]) == (14 if has_file else 6)


@pytest.mark.parametrize(("length", "passes"), [({"epochs": 2}, [5, 5, 0]), ({"steps": 7}, [7, 0, 0])])
def test_a_single_process_has_the_passes_of_a_job(length, passes):
    script = Script()
    loader = script.local.share_data(torch.utils.data.DataLoader(range(10), 2), **length)
    assert script.local.local is None and len(loader) == passes[0]
    assert [sum(script.step() is None for _ in loader) for _ in passes] == passes
    assert loader.is_done
    script.accelerator.free_memory()


def test_the_loader_of_a_single_process_counts_and_sets_epochs():
    script, sampler = Script(), torch.utils.data.DistributedSampler(range(10), 1, 0)
    loader = script.local.share_data(torch.utils.data.DataLoader(range(10), 2, sampler=sampler), epochs=2)
    loader.set_epoch(5)
    script.train(loader)
    assert (loader.epoch, sampler.epoch) == (1, 5)
    script.accelerator.free_memory()


@pytest.mark.parametrize("processes", [None, 1, 2], ids=["unprepared", "prepared", "sharded"])
def test_the_batches_of_a_batch_sampler_stay_whole(in_job, processes):
    script, batches = in_job(), [[9, 2, 4], [0], [1, 8], [7, 6, 5], [3]]
    loader = torch.utils.data.DataLoader(range(10), batch_sampler=batches)
    if processes:
        script.accelerator.even_batches = False
        loader = script.prepare(loader, processes)
    shared = script.local.share_data(loader, epochs=2)
    assert [script.train(shared) for _ in range(3)] == [batches, batches, []]
    assert (len(shared), shared.epoch, copy.copy(shared).total_steps) == (5, 2, 10)


def test_an_unprepared_loader_keeps_a_fixed_order_and_needs_no_device_placement(in_job):
    script, data = in_job(), torch.utils.data
    script.accelerator.device_placement = False
    loader = data.DataLoader(range(5), batch_sampler=data.BatchSampler(data.SequentialSampler(range(5)), 2, False))
    with mock.patch("accelerate.utils.send_to_device", side_effect=AssertionError):
        assert script.train(script.local.share_data(loader, epochs=1)) == [[0, 1], [2, 3], [4]]


def test_machines_of_one_and_two_processes_draw_the_same_weighted_batches(in_job):
    def batches(processes):
        script, sampler = in_job(), torch.utils.data.WeightedRandomSampler([0, 1] * 50, 12)
        loader = script.prepare(torch.utils.data.DataLoader(range(100), 3, sampler=sampler), processes)
        return script.train(script.local.share_data(loader, epochs=1))

    alone = batches(1)
    assert batches(2) == alone
    assert (torch.tensor(alone) % 2).tolist() == [[1, 1, 1]] * 4


@pytest.mark.parametrize("processes", [1, 2])
def test_a_prepared_loader_without_automatic_batching_is_refused(in_job, processes):
    script, sampler = in_job(), torch.utils.data.BatchSampler(range(16), 2, False)
    if processes == 1:  # accelerate fails on that class here
        sampler = list(sampler)
    loader = script.prepare(torch.utils.data.DataLoader(torch.arange(16), None, sampler=sampler), processes)
    with pytest.raises(ParameterError, match="give the loader a batch_size, or a batch_sampler"):
        script.local.share_data(loader, epochs=1)


def test_a_stream_that_prepare_has_sharded_is_refused(in_job, monkeypatch):
    script = in_job()
    script.accelerator.dataloader_config.dispatch_batches = False
    monkeypatch.setattr(type(script.accelerator), "num_processes", 2)
    loader = script.accelerator.prepare_data_loader(torch.utils.data.DataLoader(torch.utils.data.ChainDataset([])))
    with pytest.raises(ConfigError, match="has sharded this stream over the processes of one machine"):
        script.local.share_data(loader, steps=4)


def test_a_prepared_scheduler_that_the_script_steps_once_per_epoch_is_refused(in_job):
    script = in_job()
    loader = script.local.share_data(torch.utils.data.DataLoader(range(20)), epochs=2)
    script.schedule = mock.Mock()  # the loop does not reach the end of its first epoch
    with pytest.raises(ConfigError, match=r"ExponentialLR with every optimizer.*step_scheduler_with_optimizer=False"):
        script.train(loader)


def reach_periodic_checkpoint(script):
    """Afterwards the latest one is that of step 4."""
    for _ in range(8):
        script.step()
        wait_for_snapshot(script.local.local.kvstore)


def test_a_job_that_shares_data_prefers_its_periodic_checkpoint_to_load_state(in_job, tmp_path, caplog):
    loader, script = torch.utils.data.DataLoader(range(20)), in_job(checkpoint_dir=str(tmp_path), checkpoint_every=2)
    shared = script.local.share_data(loader, steps=20)
    script.accelerator.save_state(tmp_path / "initial")
    script.train(itertools.islice(shared, 12))
    wait_for_snapshot(script.local.local.kvstore)

    resumed = in_job(resume=resume_text(latest_whole(tmp_path)))
    resumed.local.share_data(loader, steps=20)
    resumed.accelerator.load_state(tmp_path / "initial")
    assert resumed.local.steps == 8
    assert f"the job continues at its step 8, so {tmp_path / 'initial'} is not used" in caplog.text


def test_a_stateful_loader_resumes_from_a_periodic_checkpoint(in_job, tmp_path, monkeypatch):
    def with_loader(**settings):
        script = in_job(**settings)
        script.accelerator.dataloader_config.use_stateful_dataloader = True
        script.accelerator.prepare_data_loader(torch.utils.data.DataLoader(range(4)))
        return script

    loaded = []
    stateful = SimpleNamespace(state_dict=lambda: {"position": 3}, load_state_dict=loaded.append)  # as torchdata's
    monkeypatch.setattr("accelerate.accelerator.prepare_data_loader", lambda *arguments, **options: stateful)
    reach_periodic_checkpoint(with_loader(checkpoint_dir=str(tmp_path), checkpoint_every=1))
    with_loader(resume=resume_text(latest_whole(tmp_path)))
    assert loaded == [{"position": 3}]


def test_a_checkpoint_that_lacks_an_objects_state_is_resumed_only_on_request(in_job, tmp_path, caplog, monkeypatch):
    script = in_job(checkpoint_dir=str(tmp_path), checkpoint_every=1)
    script.accelerator.register_for_checkpointing(SimpleNamespace(state_dict=lambda: 1 / 0, load_state_dict=None))
    reach_periodic_checkpoint(script)
    assert caplog.text.count("the job cannot resume from its checkpoints while they lack the framework's state") == 1
    with pytest.raises(CheckpointError, match=r"has raised ZeroDivisionError.* KVSTORE_ALLOW_MISMATCH=1"):
        in_job(resume=resume_text(latest_whole(tmp_path)))
    monkeypatch.setenv("KVSTORE_ALLOW_MISMATCH", "1")
    assert in_job(resume=resume_text(latest_whole(tmp_path))).local.steps == 4


def test_the_store_takes_periodic_checkpoints_after_local_steps_are_closed(in_job, tmp_path):
    local = in_job(checkpoint_dir=str(tmp_path), checkpoint_every=1).local.local
    store = local.kvstore
    local.close()
    assert not list(tmp_path.glob("*.safetensors"))
    store.init("score", torch.zeros(1))
    for _ in range(4):
        store.pushpull("score", torch.ones(1))
        wait_for_snapshot(store)
    assert latest_whole(tmp_path)


def test_shared_data_is_refused_after_a_checkpoint_that_was_loaded_too_early(accelerator, make_job, request):
    from kvstore.bindings.accelerate import use_local_steps

    request.addfinalizer(accelerator.free_memory)
    model = torch.nn.Linear(1, 1)
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters()))
    accelerator.backward(model(torch.ones(1)).sum())
    optimizer.step()

    local = use_local_steps(accelerator, model, optimizer, kvstore=make_job().stores[0])
    with pytest.raises(ConfigError, match=r"call accelerator\.load_state after share_data"):
        local.share_data(torch.utils.data.DataLoader(range(10)), epochs=1)
    optimizer.state.clear()
    assert local.share_data(torch.utils.data.DataLoader(range(10)), epochs=1).total_steps == 10


def test_swapped_arguments_are_refused(accelerator):
    from kvstore.bindings.accelerate import compress_gradients

    with pytest.raises(ParameterError, match="accelerator: got Linear"):
        compress_gradients(torch.nn.Linear(1, 1), accelerator)
    with pytest.raises(ParameterError, match="model: got str"):
        compress_gradients(accelerator, "auto")


def test_other_kinds_of_parallelism_are_refused(accelerator, monkeypatch):
    from accelerate import ParallelismConfig
    from torch.distributed.fsdp import FSDPModule

    from kvstore.bindings.accelerate import compress_gradients

    class Engine(torch.nn.Module):
        __module__ = "deepspeed.runtime.engine"

    class Sharded(FSDPModule, torch.nn.Linear):
        pass

    model, sharded = torch.nn.Linear(1, 1), torch.nn.Linear(1, 1)
    sharded.__class__ = Sharded  # as `fully_shard` does
    wrong = {
        "does not work with DataParallel": torch.nn.DataParallel(torch.nn.Identity()),
        "combined with DeepSpeed": Engine(),
        "sharded without accelerate's FSDP plugin": sharded,
    }
    for text, wrapped in wrong.items():
        with pytest.raises(NotSupportedError, match=text):
            compress_gradients(accelerator, wrapped)
    monkeypatch.setattr(type(accelerator), "parallelism_config", ParallelismConfig(tp_size=2))
    with pytest.raises(NotSupportedError, match="tensor, context or sequence parallelism"):
        compress_gradients(accelerator, model)


@pytest.fixture
def compressed(accelerator, monkeypatch):
    """A model under `compress_gradients` on a machine of one process. Nothing is exchanged."""
    from kvstore.bindings.accelerate import compress_gradients
    from kvstore.bindings.frameworks.compressor import Compressor

    monkeypatch.setattr(Compressor, "start", lambda self, training, compared: True)
    monkeypatch.setattr(Compressor, "before_forward", lambda self: None)
    monkeypatch.setattr(Compressor, "needs_after_backward", True)
    model = accelerator.prepare(torch.nn.Identity())
    compress_gradients(accelerator, model)
    return model


def test_a_compressed_model_takes_no_local_steps(accelerator, compressed):
    from kvstore.bindings.accelerate import use_local_steps

    optimizer = accelerator.prepare(torch.optim.SGD([torch.ones(1)]))
    with pytest.raises(ConfigError, match="remove compress_gradients for this model"):
        use_local_steps(accelerator, compressed, optimizer)


def test_a_compressed_model_without_ddp_has_to_return_tensors(compressed):
    with pytest.raises(NotSupportedError, match="Identity has returned a float"):
        compressed(1.0)


def test_a_one_cycle_schedule_that_steps_for_all_machines_stops_at_its_end(accelerator):
    from kvstore.bindings.accelerate.internals import step_for_all_processes
    from kvstore.bindings.frameworks.patches import Patches

    sgd = torch.optim.SGD([torch.ones(1)])
    optimizer, schedule = accelerator.prepare(sgd, torch.optim.lr_scheduler.OneCycleLR(sgd, 1.0, total_steps=10))
    step_for_all_processes(Patches(), accelerator, 4, schedule)
    for position in (4, 8, 10):
        optimizer.step()
        schedule.step()
        assert schedule.scheduler.last_epoch == position
