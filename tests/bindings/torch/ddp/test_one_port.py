"""`codec_hook` under `gradkv launch` and `join`, where each machine is one worker. one_port_job.py has the checks."""

from pathlib import Path

import numpy as np
import pytest

from kvstore.errors import ConfigError, PayloadError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import rank_in_job  # noqa: E402
from kvstore.bindings.torch.ddp import store_channel  # noqa: E402
from kvstore.bindings.torch.ddp.channel import finish  # noqa: E402
from kvstore.bindings.torch.ddp.layout import Layout  # noqa: E402
from kvstore.bindings.torch.ddp.state import Saved  # noqa: E402
from kvstore.bindings.torch.ddp.store_channel import StoreChannel  # noqa: E402
from tests.bindings.torch.ddp.one_port import run_machines  # noqa: E402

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
    saved, layout = Saved.parse(state, "auto"), Layout.of(machines)
    assert len(saved.restore(0, layout)[0]["w"].cuts) == 2
    assert saved.restore(0, layout._replace(leaders_only=True))[0]["w"].cuts == []
