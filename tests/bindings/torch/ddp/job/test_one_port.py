"""`codec_hook` under `gradkv launch` and `join`, where each machine is one worker. one_port_job.py has the checks."""

import threading
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from kvstore.errors import ConfigError, NonFiniteError, NotSupportedError, PayloadError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from torch.utils.data import DataLoader, DistributedSampler, IterableDataset  # noqa: E402

from kvstore.bindings.torch import codec_hook, rank_in_job  # noqa: E402
from kvstore.bindings.torch.ddp.connect import lone_channel  # noqa: E402
from kvstore.bindings.torch.ddp.hook import _job_around  # noqa: E402
from kvstore.bindings.torch.ddp.job import job as jobs  # noqa: E402
from kvstore.bindings.torch.ddp.job import store_channel  # noqa: E402
from kvstore.bindings.torch.ddp.job.average import check_ddp  # noqa: E402
from kvstore.bindings.torch.ddp.job.data import shard_loader  # noqa: E402
from kvstore.bindings.torch.ddp.job.store_channel import StoreChannel  # noqa: E402
from kvstore.bindings.torch.ddp.reduce.channel import finish  # noqa: E402
from kvstore.bindings.torch.ddp.reduce.layout import RailLayout  # noqa: E402
from kvstore.bindings.torch.ddp.reduce.state import SavedReducerState  # noqa: E402
from tests.bindings.torch.ddp.job.one_port import run_machines  # noqa: E402

pytestmark = pytest.mark.slow

PROGRAM = Path(__file__).with_name("one_port_job.py")


def test_machines_of_different_sizes_train_one_model(preloaded, tmp_path):
    run_machines(preloaded, PROGRAM, tmp_path, [2, 1, None], "train")


@pytest.mark.parametrize("case", ["one group", "local steps"])
def test_scripts_that_connect_the_machines_themselves_keep_the_hook_on_their_group(case, preloaded, tmp_path):
    run_machines(preloaded, PROGRAM, tmp_path, [None, None], case)


@pytest.mark.parametrize("option", ["--max-workers", "--max-restarts", "--checkpoint-dir"])
def test_jobs_whose_machines_change_or_whose_servers_save_are_refused(option, preloaded, tmp_path):
    value = str(tmp_path / "saved") if option == "--checkpoint-dir" else "3"
    run_machines(preloaded, PROGRAM, tmp_path, [None, None], "refused", option, options=[option, value])


def test_rank_in_job_without_a_launcher(monkeypatch):
    assert rank_in_job() == (0, 1)
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(ConfigError, match="call rank_in_job after init_process_group"):
        rank_in_job()


def message(exchange, sender, receiver):
    """Lengths from nothing to several rounds. In every other exchange, odd ranks send the same to all."""
    random = np.random.default_rng([exchange, sender, 0 if exchange % 2 and sender % 2 else receiver])
    length = random.choice([0, 1, 511, 512, 4064, 4096, 9001])
    return torch.from_numpy(random.integers(0, 256, length, np.uint8))


@pytest.mark.parametrize(("workers", "servers"), [(2, 1), (3, 2)])
def test_store_channel_delivers_overlapping_exchanges_of_any_size(workers, servers, make_job, monkeypatch):
    monkeypatch.setattr(store_channel, "ROUND_BYTES", 4096)

    def run(store):
        channel, running = StoreChannel(store), []
        for exchange in range(12):
            messages = [message(exchange, store.rank, receiver) for receiver in range(workers)]
            if exchange % 2 and store.rank % 2:
                messages = messages[:1] * workers
            running.append((exchange, channel.exchange(exchange, messages, None, 9001)))
            next(running[-1][1])
            while len(running) > (exchange < 11):
                number, steps = running.pop(0)
                for sender, received in enumerate(finish(steps)):
                    assert torch.equal(received, message(number, sender, store.rank))
        with pytest.raises(PayloadError, match="announces 9 bytes, but the maximum is 8"):
            finish(channel.exchange(12, [torch.zeros(9, dtype=torch.uint8)] * workers, None, 8))

    make_job(workers, servers).parallel(run)


def test_store_channel_does_not_download_its_own_message(make_job):
    def run(store):
        finish(StoreChannel(store).exchange(0, [torch.ones(100_000, dtype=torch.uint8)] * 2, None, 100_000))
        return store.stats()["total"]

    for total in make_job(2, 1).parallel(run):
        assert 100_000 < total["sent_bytes"] < 102_000 and 100_000 < total["pulled_bytes"] < 102_000


def test_a_state_of_several_rails_is_cut_again_for_one():
    machines = [[0, 1], [2, 3]]
    parameters = {"w": {"shape": [8], "round": 3, "cuts": [[4, -1, 0], [4, -1, 1]]}}
    state = {"version": 2, "codec": "auto", "world_size": 4, "machines": machines, "parameters": parameters}
    saved, layout = SavedReducerState.parse(state, "auto"), RailLayout.of(machines)
    assert len(saved.restore(0, layout)[0]["w"].cuts) == 2
    assert saved.restore(0, layout._replace(leaders_only=True))[0]["w"].cuts == []


@pytest.fixture
def on_two_machines(make_job, monkeypatch):
    """Return what `work(job)` returns on two machines of one process each, which are threads."""
    here = threading.local()
    monkeypatch.setattr(jobs, "open_store", lambda _: here.store)

    def run(work, **settings):
        def machine(store):
            here.store = store
            return work(jobs.MachineInJob(lone_channel()))

        return make_job(2, **settings).parallel(machine)

    return run


def test_gradients_of_several_dtypes_are_averaged_after_nan_was_refused(on_two_machines):
    def work(job):
        net = torch.nn.ParameterList(torch.zeros(2, dtype=dtype) for dtype in (torch.float32, torch.float64))
        hook = codec_hook({"type": "fp16", "on_nonfinite": "refuse"})
        hook._start_in_job(job, net)
        (sum(net).sum() * (torch.nan if job.rank else 1)).backward()
        with pytest.raises(NonFiniteError, match="the gradient of rank 1"):
            hook._average_over_job()
        net.zero_grad()
        (sum(net).sum() * job.rank).backward()
        hook._average_over_job()
        with pytest.raises(NotSupportedError, match=r"does not work with DDP's join\(\)"):
            hook(None, Mock())  # outside of backward
        return [weight.grad.tolist() for weight in net]

    assert on_two_machines(work) == [[[0.5, 0.5]] * 2] * 2


def test_a_store_that_averages_is_refused(on_two_machines):
    with pytest.raises(NotSupportedError, match="created with average=True"):
        on_two_machines(lambda job: codec_hook()._start_in_job(job, torch.nn.Linear(1, 1)), average=True)


def test_a_wrapper_that_leaves_out_processes_or_parameters_is_refused(process_group, monkeypatch):
    process_group(2)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    with pytest.raises(NotSupportedError, match="DDP spans 1 of this machine's 2 processes"):
        _job_around(torch.distributed.new_group([0]))
    ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1), init_sync=False)
    ddp.skip_all_reduce_unused_params = True  # PyTorch 2.7 has no such argument
    with pytest.raises(NotSupportedError, match="with skip_all_reduce_unused_params"):
        check_ddp(ddp)


def test_a_gossip_job_keeps_the_hook_within_the_machine(monkeypatch, caplog):
    monkeypatch.setattr(jobs, "has_other_workers", lambda: True)
    monkeypatch.setenv("DMLC_NUM_SERVER", "0")
    caplog.set_level("INFO", "kvstore")
    assert jobs.job_to_average_over() is None
    assert "averages only over the 1 process(es)" in caplog.text


class Epochs(IterableDataset):
    def set_epoch(self, epoch):
        self.first = 10 * epoch

    def __iter__(self):
        return iter(range(self.first, self.first + 5))


def test_loaders_are_divided_among_the_machines_or_refused(on_two_machines):
    def work(job):
        with pytest.raises(ConfigError, match="needs a DataLoader, but got a list"):
            shard_loader(job, [], 0)
        with pytest.raises(ConfigError, match="cannot divide the order of a list"):
            shard_loader(job, DataLoader(range(4), batch_sampler=[[0], [1, 2]]), 0)
        ordered = shard_loader(job, DataLoader(range(4), sampler=DistributedSampler(range(4), 1, 0, shuffle=False)), 0)
        stream = shard_loader(job, DataLoader(Epochs()), 0)
        stream.dataset.set_epoch(3)
        return [int(sample) for loader in (ordered, stream) for sample in loader]

    assert on_two_machines(work) == [[0, 2, 30, 32], [1, 3, 31, 33]]
