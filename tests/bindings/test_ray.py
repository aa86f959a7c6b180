"""Jobs on a Ray cluster, whose nodes are processes of this machine. It takes long to start: all tests share it."""

from __future__ import annotations

import json
import os
import secrets
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

import kvstore
from kvstore.errors import JoinError
from kvstore.launchers import guard

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # Ray uses what it calls deprecated

needs_idle_machine = pytest.mark.real_clock
"""Ray gives a node a fixed time to start, which a busy machine exceeds."""
MARK = f"ray-{os.getpid()}"
"""In the environment of all processes of the cluster."""
VARIABLES = {
    guard.MARK: MARK,
    "RAY_AUTH_TOKEN": secrets.token_hex(16),  # else Ray writes one to the user's folder
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # by which Ray stays on loopback
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_USAGE_STATS_REPORT_URL": "nowhere",  # else the head still reports that reports are off
    "RAY_memory_monitor_refresh_ms": "0",  # which would end workers when other tests need much
    "RAY_worker_niceness": "0",
}
SETTINGS = {"KVSTORE_KERNELS": "numpy", "KVSTORE_MIN_WORKERS": "2"}
"""Of the job. Who is left waits for the other worker."""
NODE = {"num_cpus": 1, "include_log_monitor": False, "node_ip_address": "127.0.0.1"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """A cluster with room for one worker. `add_node(**NODE)` makes more."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}  # Ray has its own
    with pytest.MonkeyPatch.context() as patch:
        for name, value in VARIABLES.items():
            patch.setenv(name, value)
        # Without a cluster file, the head asks the clouds' metadata addresses where it runs, even with reports off.
        home = tmp_path_factory.mktemp("home")
        (home / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
        patch.setenv("HOME", str(home))
        import ray
        from ray.cluster_utils import Cluster

        watching = guard.Guard(MARK)  # in case this process is killed
        try:
            made = Cluster(
                initialize_head=True, head_node_args={**NODE, "include_dashboard": False, "no_monitor": True}
            )  # fmt: skip
            ray.init(address=made.address, log_to_driver=False, runtime_env={"env_vars": SETTINGS})
            yield made
            ray.shutdown()
            made.shutdown()
        finally:
            guard.end(MARK, [], patience=0.0)
            watching.dismiss()
            for number, handler in handlers.items():
                signal.signal(number, handler)


def make_training(folder: Path) -> Callable[[], None]:
    """Return a worker's program, which leaves what it found in a file. The first process of rank 1 dies in it."""

    def train() -> None:
        import ray

        with kvstore.create("dist_sync") as kv:
            kv.set_optimizer("sgd", learning_rate=1.0)
            value = np.zeros(1000, np.float32)
            kv.broadcast("w", value, out=value)
            first = kv.round
            while kv.round < 10:
                if kv.rank == 1 and kv.round == 5 and not kv.replaces:
                    os.kill(os.getpid(), signal.SIGKILL)
                kv.pushpull("w", np.ones(1000, np.float32), out=value)
            found = [kv.replaces, first, np.unique(value).tolist(), ray.get_runtime_context().get_node_id()]
            (folder / f"{kv.rank}.json").write_text(json.dumps(found))

    return train


def check(folder: Path, nodes: list[str]) -> None:
    """All pushes of both workers count, and the second process of rank 1 went on from round 5."""
    found = [json.loads((folder / f"{rank}.json").read_text()) for rank in range(2)]
    assert [rest for *rest, _ in found] == [[False, 0, [-20.0]], [True, 5, [-20.0]]]
    assert sorted(node for *_, node in found) == sorted(nodes)


@needs_idle_machine
def test_tasks_and_a_killed_worker(cluster: Any, tmp_path: Path) -> None:
    import ray

    from kvstore.bindings.ray import Job

    node = cluster.add_node(**NODE)
    job, train = Job(workers=2), make_training(tmp_path)

    def work(rank: int) -> None:
        job.enter(rank)
        train()

    ray.get([ray.remote(max_retries=1)(work).remote(rank) for rank in range(2)], timeout=100)
    check(tmp_path, [cluster.head_node.node_id, node.node_id])
    cluster.remove_node(node)


@needs_idle_machine
def test_a_trainer_and_a_killed_worker(cluster: Any, tmp_path: Path) -> None:
    from ray.train import FailureConfig, RunConfig, ScalingConfig
    from ray.train.v2.api.data_parallel_trainer import DataParallelTrainer

    from kvstore.bindings.ray import KVStoreConfig

    node = cluster.add_node(**NODE)
    DataParallelTrainer(
        make_training(tmp_path), backend_config=KVStoreConfig(), scaling_config=ScalingConfig(num_workers=2),
        run_config=RunConfig(storage_path=str(tmp_path / "ray"), failure_config=FailureConfig(max_failures=1)),
    ).fit()  # fmt: skip
    check(tmp_path, [cluster.head_node.node_id, node.node_id])
    cluster.remove_node(node)


def test_an_actor_that_does_not_start_is_reported(monkeypatch):
    for name, value in VARIABLES.items():  # Ray reads some when it is imported
        monkeypatch.setenv(name, value)
    from kvstore.bindings import ray as binding

    monkeypatch.setattr(binding, "ray", mock.Mock(get=mock.Mock(side_effect=binding.GetTimeoutError)))
    monkeypatch.setattr(binding, "NodeAffinitySchedulingStrategy", mock.Mock())
    monkeypatch.setenv("KVSTORE_JOIN_TIMEOUT", "900")
    with pytest.raises(JoinError, match="did not start the scheduler's actor within 900 s"):
        binding.Job(workers=2).enter(1)
