"""How the workers of torchrun and Slurm find their job, with stand-ins for the supervisor and for torchrun's store."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from collections import Counter
from unittest.mock import Mock, call

import pytest

from kvstore.config import Config
from kvstore.errors import CheckpointError, ConfigError, JoinError
from kvstore.launchers import secret, startup, supervised, torchrun
from kvstore.launchers.adapters import find_adapter
from kvstore.launchers.place import SHARED
from kvstore.launchers.process_group import ProcessGroupAdapter
from kvstore.launchers.shared_directory import marked
from kvstore.launchers.startup import launched_job
from kvstore.launchers.supervised import SupervisorHandle, SupervisorShare


class Store:
    """It may still have what rank 0 left there before the workers were restarted."""

    def __init__(self):
        self.jobs, self.counts = [], Counter()

    def set(self, key, value):
        self.jobs = [json.loads(value)]

    def add(self, key, amount):
        self.counts[key] += amount
        return self.counts[key]

    def get(self, key):
        return json.dumps(self.jobs.pop(0) if len(self.jobs) > 1 else self.jobs[0]).encode()


@pytest.fixture
def store(monkeypatch):
    made = Store()
    monkeypatch.setattr(torchrun, "open_store", lambda timeout: made)
    return made


@pytest.fixture
def port():
    with socket.create_server(("127.0.0.1", 0)) as scheduler:
        yield scheduler.getsockname()[1]


@pytest.fixture
def shares(monkeypatch, port):
    """What supervisors were started for."""
    started = []

    def start(settings, share, timeout):
        started.append(share)
        return Mock(settings={"root_port": port, "resume": "[chosen]" if settings["checkpoint_dir"] else ""})

    monkeypatch.setattr(startup, "SupervisorHandle", start)
    return started


def of_torchrun(rank, host=0):
    place = {"RANK": rank, "LOCAL_RANK": 0, "WORLD_SIZE": 4, "GROUP_RANK": host, "GROUP_WORLD_SIZE": 2}
    return {"TORCHELASTIC_RUN_ID": "x", "MASTER_ADDR": "127.0.0.1", **{name: str(n) for name, n in place.items()}}


def of_slurm(rank, host=0):
    place = {"PROCID": rank, "LOCALID": 0, "STEP_NUM_TASKS": 2, "NODEID": host, "STEP_NUM_NODES": 2}
    return {"SLURM_STEP_NODELIST": "127.0.0.1", **{f"SLURM_{name}": str(n) for name, n in place.items()}}


def test_a_scheduler_that_is_gone_is_not_joined(store, port):
    with socket.create_server(("127.0.0.1", 0)) as gone:
        old = gone.getsockname()[1]
    config = Config(insecure=True)
    former, job = ({**dict.fromkeys(SHARED, ""), "root_uri": "127.0.0.1", "root_port": n} for n in (old, port))
    store.jobs = [json.loads(secret.encode_job(each, config)) for each in (former, {**job, "PATH": "of a stranger"})]
    assert find_adapter(of_torchrun(1)).find_job(config, {}, 5.0) == job
    store.jobs = [json.loads(secret.encode_job(former, config))]
    with pytest.raises(JoinError, match=f"cannot be reached at 127.0.0.1:{old}"):
        find_adapter(of_torchrun(1)).find_job(config, {}, 0.0)


def test_one_supervisor_a_machine_and_no_secret_in_the_store(store, shares, port, monkeypatch):
    """All have local rank 0, as under `torchrun --virtual-local-rank`."""
    for rank, host in ((0, 0), (3, 1), (1, 0), (2, 1)):
        monkeypatch.setattr(os, "environ", of_torchrun(rank, host))
        with launched_job({"secret": "known to us alone"}):
            found = [os.environ[name] for name in ("DMLC_WORKER_ID", "DMLC_PS_ROOT_PORT", "KVSTORE_SECRET")]
        assert found == [str(rank), str(port), "known to us alone"]
    assert shares == [SupervisorShare(True, (0,)), SupervisorShare(False, (1,))]
    assert store.jobs[0]["secret"] == secret.digest("")


def torchrun_pair(store, monkeypatch):
    return find_adapter(of_torchrun(0)), find_adapter(of_torchrun(1, host=1))


def process_group_pair(store, monkeypatch):
    rendezvous = Mock(store=store, values=lambda ranks, _: [("node", "127.0.0.1")] * len(ranks), missing=lambda *_: [])
    monkeypatch.setitem(sys.modules, "torch.distributed", Mock(get_rank=Mock(side_effect=[0, 1])))
    return [ProcessGroupAdapter(rendezvous, [0, 1], 5.0) for _ in range(2)]


def publish_job(adapter, config, port):
    job = dict.fromkeys(SHARED, "") | adapter.new_job(config) | {"root_uri": "127.0.0.1", "root_port": port}
    adapter.publish(job, config, 5.0)
    return job


@pytest.mark.parametrize("pair", [torchrun_pair, process_group_pair])
def test_machines_with_one_home_derive_a_secret_that_is_not_in_the_store(pair, store, port, monkeypatch):
    first, second = pair(store, monkeypatch)
    monkeypatch.setattr(secret, "user_secret", lambda: "of the shared home")
    job = publish_job(first, Config(), port)

    assert second.find_job(Config(), {}, 5.0) == job
    assert len(job["secret"]) == 32 and job["secret"] not in json.dumps(store.jobs)
    assert first.new_job(Config())["secret"] != job["secret"]


@pytest.mark.parametrize("pair", [torchrun_pair, process_group_pair])
@pytest.mark.parametrize("config", [Config(), Config(secret="set on rank 0 alone"), Config(insecure=True)])
def test_a_machine_that_cannot_know_the_secret_is_refused(pair, config, store, port, monkeypatch):
    first, second = pair(store, monkeypatch)
    monkeypatch.setattr(secret, "user_secret", lambda: "of the first home")
    publish_job(first, config, port)

    monkeypatch.setattr(secret, "user_secret", lambda: "of the second home")
    with pytest.raises(ConfigError, match="Set KVSTORE_SECRET to the same value on all machines"):
        second.find_job(Config(), {}, 5.0)


@pytest.mark.parametrize("environment", [of_torchrun, of_slurm])
def test_machines_must_share_the_checkpoint_directory(environment, store, shares, port, tmp_path, monkeypatch):
    settings = {"checkpoint_dir": str(tmp_path), "root_port": port, "insecure": True, "timeout": 0.2}
    monkeypatch.setattr(os, "environ", environment(0))
    with launched_job(dict(settings)):
        monkeypatch.setattr(os, "environ", environment(1, host=1))
        with launched_job(dict(settings)):
            assert os.environ["KVSTORE_RESUME"] == "[chosen]"
    assert not list(tmp_path.iterdir())  # which is all that a machine with a disk of its own sees

    store.counts.clear()
    monkeypatch.setattr(os, "environ", environment(1, host=1))
    with pytest.raises(CheckpointError, match="a directory that all machines share"), launched_job(dict(settings)):
        pass
    assert len(shares) == 2 and os.environ == environment(1, host=1)


def test_the_supervisor_s_refusal_is_raised_in_the_worker(tmp_path):
    settings = {"root_uri": "127.0.0.1", "root_port": 0, "num_workers": 1, "num_servers": 1, "resume": tmp_path}
    with pytest.raises(CheckpointError, match="contains no"):
        SupervisorHandle(settings, SupervisorShare(True, (0,)), 60.0)


def test_a_job_beside_a_separate_one_leaves_its_checkpoints_alone(store, shares, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "environ", of_torchrun(0) | {"KVSTORE_CHECKPOINT_DIR": str(tmp_path)})
    monkeypatch.setattr(startup, "BESIDE_SEPARATE_JOBS", {"checkpoint_dir": "", "resume": ""})
    with launched_job({}):
        assert os.environ["KVSTORE_CHECKPOINT_DIR"] == os.environ["KVSTORE_RESUME"] == ""


@pytest.mark.parametrize(
    ("unfinished", "others_leave", "last_call"),
    [(True, False, call.stop()), (True, True, call.wait(startup.SAY_AFTER)), (False, False, call.wait())],
)
def test_only_a_worker_that_finished_training_outwaits_the_others(unfinished, others_leave, last_call, monkeypatch):
    """Otherwise they may be waiting for it in a collective, which fails only when it exits."""
    monkeypatch.setattr(startup.TRAINING_UNFINISHED, "is_set", lambda: unfinished)
    supervised = Mock(has_failed=False, **{"wait.return_value": others_leave})
    startup._finish(supervised, failed=False)
    assert supervised.mock_calls[-1] == last_call


def test_a_rank_0_that_publishes_no_job_is_named(store, monkeypatch):
    store.get = Mock(side_effect=RuntimeError("wait timeout"))
    with pytest.raises(JoinError, match="rank 0 did not start a scheduler within 5 s"):
        find_adapter(of_torchrun(1)).find_job(Config(), {}, 5.0)
    monkeypatch.setitem(sys.modules, "torch.distributed", Mock(get_rank=lambda: 1))
    rendezvous = Mock(values=lambda ranks, _: [("node", "127.0.0.1")] * len(ranks), missing=lambda names, _: names)
    with pytest.raises(JoinError, match="the first worker started no scheduler within 5 s"):
        ProcessGroupAdapter(rendezvous, [0, 1], 5.0).find_job(Config(), {}, 5.0)


def test_a_silent_store_of_torchrun_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch.distributed", Mock(rendezvous=Mock(side_effect=RuntimeError("timed out"))))
    monkeypatch.setattr(torchrun, "_STORE", [])
    with pytest.raises(JoinError, match=r"MASTER_PORT did not respond within 5 s .*timed out"):
        find_adapter(of_torchrun(1)).find_job(Config(), {}, 5.0)


def test_a_checkpoint_directory_that_cannot_be_marked_is_refused(tmp_path):
    job = {"checkpoint_dir": str(tmp_path / "removed"), "job": "j", "resume": ""}
    with pytest.raises(CheckpointError, match="removed is not writable"), marked(job):
        pass


def test_a_supervisor_that_hangs_is_killed(monkeypatch):
    process = Mock(poll=lambda: None, wait=Mock(side_effect=subprocess.TimeoutExpired("supervisor", 0)))
    monkeypatch.setattr(subprocess, "Popen", Mock(return_value=process))
    monkeypatch.setattr(supervised, "guard", Mock())
    monkeypatch.setattr("multiprocessing.connection.Connection.poll", lambda *_: False)
    with pytest.raises(JoinError, match="did not respond within 5 s"):
        SupervisorHandle({}, SupervisorShare(True, ()), 5.0)
    process.kill.assert_called_once()
