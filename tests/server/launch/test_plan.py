"""Programs and environments of the processes of a launch."""

from __future__ import annotations

import shlex
import sys
from typing import Any

import pytest
from msgspec import structs

from kvstore.config import REQUIRED_FOR_GOSSIP, read_config
from kvstore.errors import ConfigError
from kvstore.server.launch.plan import LaunchPlan, joined_environment, variables
from kvstore.server.launch.processes.output import ProcessSlot
from kvstore.server.launch.remote.address import PublicAddress
from kvstore.server.launch.remote.token import read_token
from kvstore.server.process import MALLOC_ENVIRONMENT
from kvstore.shared_types import Role

SCHEDULER, SERVER, WORKER = ProcessSlot(Role.SCHEDULER, 0), ProcessSlot(Role.SERVER, 1), ProcessSlot(Role.WORKER, 2)


def plan(**settings: Any) -> LaunchPlan:
    return LaunchPlan(**{"command": (sys.executable, "-c", "pass"), "workers": 3, "servers": 2, **settings})


def test_environment_of_each_role_is_what_the_config_reads() -> None:
    made = plan(port=0)
    for process in (SCHEDULER, SERVER, WORKER):
        config = read_config(made.environment(process, 4711, {}))
        assert (config.role, config.root_uri, config.root_port) == (process.role, "127.0.0.1", 4711)
        assert (config.num_workers, config.num_servers, config.job) == (3, 2, made.job)
    assert made.environment(SERVER, 1, {})["DMLC_SERVER_ID"] == "1"
    assert made.environment(WORKER, 1, {})["DMLC_WORKER_ID"] == "2"


def test_what_an_outer_job_left_is_dropped_and_everything_else_kept() -> None:
    outer = {
        "DMLC_ROLE": "worker",
        "DMLC_WORKER_ID": "7",
        "DMLC_SERVER_ID": "7",
        "KVSTORE_JOB": "outer",
        "DMLC_INTERFACE": "lo",
        "HOME": "/home/me",
    }
    made = plan()
    server, worker = made.environment(SERVER, 1, outer), made.environment(WORKER, 1, outer)
    assert "DMLC_WORKER_ID" not in server
    assert "DMLC_SERVER_ID" not in worker
    assert (worker["DMLC_WORKER_ID"], worker["KVSTORE_JOB"]) == ("2", made.job)
    assert (worker["DMLC_INTERFACE"], worker["HOME"]) == ("lo", "/home/me")


def test_every_launch_has_its_own_job() -> None:
    assert len({plan().job for _ in range(10)}) == 10


def test_malloc_is_set_unless_already() -> None:
    assert plan().environment(WORKER, 1, {}).items() >= MALLOC_ENVIRONMENT.items()
    assert plan().environment(WORKER, 1, {"MALLOC_ARENA_MAX": "4"})["MALLOC_ARENA_MAX"] == "4"
    assert plan(env={"MALLOC_ARENA_MAX": "5"}).environment(WORKER, 1, {})["MALLOC_ARENA_MAX"] == "5"


def test_workers_share_the_cores_unless_the_user_says_otherwise(monkeypatch: pytest.MonkeyPatch) -> None:
    """As torchrun does: else every worker takes a thread for each core, and all together are slower than one."""
    monkeypatch.setattr("kvstore.server.launch.plan._cores", lambda: 8)
    for workers, threads in ((1, None), (3, "2"), (8, "1"), (20, "1")):
        made = plan(workers=workers)
        seen = made.environment(ProcessSlot(Role.WORKER, 0), 1, {})
        assert (seen.get("OMP_NUM_THREADS"), seen.get("NUMBA_NUM_THREADS")) == (threads, threads)
        assert (f"uses {threads} thread" in made.remark({})) == (workers > 1)
        assert "OMP_NUM_THREADS" not in made.environment(SERVER, 1, {}), "servers compute with one thread anyway"
    by_user = {"OMP_NUM_THREADS": "5"}
    for made, inherited in ((plan(), by_user), (plan(env=by_user), {}), (plan(worker_env=by_user), {})):
        assert made.environment(WORKER, 1, inherited)["OMP_NUM_THREADS"] == "5"
        assert made.remark(inherited) == ""


@pytest.mark.parametrize(
    ("by_user", "spin_count"),
    [
        ({}, "1000"),
        ({"OMP_NUM_THREADS": "5"}, "1000"),
        ({"GOMP_SPINCOUNT": "7"}, "7"),
        ({"OMP_WAIT_POLICY": "ACTIVE"}, None),
    ],
)
def test_the_workers_of_launch_and_join_give_up_idle_cores_and_keep_all_threads(
    by_user: dict[str, str], spin_count: str | None
) -> None:
    first = ProcessSlot(Role.WORKER, 0)
    for seen in (
        plan(remote_workers=2).environment(first, 1, by_user),
        plan(remote_workers=2, env=by_user).environment(first, 1, {}),
        plan(remote_workers=2, worker_env=by_user).environment(first, 1, {}),
        joined_environment({}, by_user),
    ):
        assert seen.get("GOMP_SPINCOUNT") == spin_count
        assert seen.get("OMP_NUM_THREADS") == by_user.get("OMP_NUM_THREADS")


def test_a_job_that_nobody_can_join_leaves_the_waits_of_openmp_alone() -> None:
    assert "GOMP_SPINCOUNT" not in plan().environment(WORKER, 1, {})


def test_variables_go_where_they_were_meant() -> None:
    made = plan(env={"A": "all", "B": "all"}, worker_env={"B": "worker"}, server_env={"C": "server"})
    seen = {
        process: {name: value for name, value in made.environment(process, 1, {"A": "before"}).items() if name in "ABC"}
        for process in (SCHEDULER, SERVER, WORKER)
    }
    assert seen == {
        SCHEDULER: {"A": "all", "B": "all"},
        SERVER: {"A": "all", "B": "all", "C": "server"},
        WORKER: {"A": "all", "B": "worker"},
    }


def test_programs() -> None:
    made = plan(command=(sys.executable, "a b", "*"), imports=("mine", "yours"))
    assert made.argv(WORKER) == [sys.executable, "a b", "*"]
    assert made.argv(SCHEDULER) == [sys.executable, "-m", "kvstore.server", "scheduler"]
    assert made.argv(SERVER) == [
        *[sys.executable, "-m", "kvstore.server", "server"],
        *["--import", "mine", "--import", "yours"],
    ]


def test_remote_workers_belong_to_the_job_and_are_not_started_here() -> None:
    made = plan(
        remote_workers=1,
        public=PublicAddress("example.org", 40122, "", 9091),
        env={"KVSTORE_SECRET": "known to the job alone"},
    )
    assert [str(process) for process in made.others] == ["server 0", "server 1", "worker 0", "worker 1"]
    assert made.summary == "starting 2 workers and 2 servers"
    assert plan(remote_workers=3).summary == "starting 2 servers"
    first, _, last = made.invitation({}).splitlines()
    assert first.startswith("waiting up to 900 s for 1 worker from other machines. Only one TCP port")
    _, command, token, _, *program = shlex.split(last)
    assert (command, program) == ("join", [sys.executable, "-c", "pass"])
    local = read_config(made.environment(ProcessSlot(Role.WORKER, 0), 4711, {}))
    assert (local.root_uri, local.root_port, local.remote_workers) == ("127.0.0.1", 4711, 1)
    assert read_config(read_token(token)) == structs.replace(
        local, root_uri="example.org", root_port=40122, remote_workers=0, worker_id=None, local_rank=None, job=""
    )
    assert (local.num_workers, local.join_timeout, local.secret) == (3, 900.0, "known to the job alone")
    assert "up to 5 s" in made.invitation({"KVSTORE_JOIN_TIMEOUT": "5"})


def test_behind_a_gateway_only_gossip_workers_listen_beyond_loopback():
    given = {"DMLC_NODE_HOST": "10.0.0.2", "DMLC_INTERFACE": "eth0", "KVSTORE_BIND_HOST": "::", "KVSTORE_PROXY": "p"}
    for process in (SCHEDULER, SERVER, ProcessSlot(Role.WORKER, 0)):
        assert not given.keys() & plan(remote_workers=1, server_env=given).environment(process, 1, given).keys()

    def gossip(public, process=WORKER, **inherited):
        found = plan(remote_workers=1, gossip=True, servers=0, public=public).environment(process, 1, inherited)
        return found.get("DMLC_NODE_HOST"), found.get("KVSTORE_BIND_HOST")

    direct, mapped = PublicAddress("10.0.0.2", 0, "10.0.0.2"), PublicAddress("example.org", 0, "")
    assert (gossip(direct), gossip(mapped)) == (("10.0.0.2", "10.0.0.2"), ("example.org", "0.0.0.0"))
    assert gossip(mapped, DMLC_NODE_HOST="10.8.0.1") == ("10.8.0.1", None)
    assert gossip(mapped, SCHEDULER) == (None, None)


def test_gossip_job_has_no_servers() -> None:
    made = plan(gossip=True, servers=0)
    assert [process.role for process in made.others] == [Role.WORKER] * 3
    assert made.argv(SCHEDULER)[-2:] == ["scheduler", "--gossip"]
    config = read_config(made.environment(WORKER, 4711, {}), required=REQUIRED_FOR_GOSSIP)
    assert (config.num_workers, config.num_servers, config.worker_id) == (3, 0, 2)


def test_replaced_workers_need_rounds_that_go_on_without() -> None:
    variables = [
        plan(**settings).environment(SCHEDULER, 0, {}) for settings in ({}, {"restarts": 3}, {"min_workers": 2})
    ]
    assert [read_config(env, required=()).min_workers for env in variables] == [0, 1, 2]


@pytest.mark.parametrize(
    ("settings", "error", "text"),
    [
        ({"workers": 0}, ConfigError, "workers is 0"),
        ({"servers": -1}, ConfigError, "servers is -1"),
        ({"servers": 0}, ConfigError, "servers is 0"),
        ({"min_workers": 4}, ConfigError, "min_workers is 4, but the job has 3 workers"),
        ({"min_workers": 1, "gossip": True, "servers": 0}, ConfigError, "a gossip job always continues"),
        ({"remote_workers": 4}, ConfigError, "remote_workers is 4, but the job has 3 workers"),
        ({"gossip": True}, ConfigError, "servers is 2, but a gossip job has no servers"),
        ({"command": ()}, ConfigError, "gradkv launch"),
        ({"command": ("no-such-program",)}, ConfigError, "no-such-program"),
        ({"command": (sys.executable,), "worker_env": {"PATH": "/nowhere"}}, None, ""),
        ({"command": ("sh",), "worker_env": {"PATH": "/nowhere"}}, ConfigError, "'sh' was not found"),
        ({"env": {"DMLC_ROLE": "x"}}, ConfigError, "DMLC_ROLE is set by the launcher"),
    ],
)
def test_bad_plans(settings: dict[str, Any], error: type[ConfigError] | None, text: str) -> None:
    if error is None:
        plan(**settings)
        return
    with pytest.raises(error, match=text):
        plan(**settings)


def test_variables() -> None:
    text = 'sp ace "quo\'te" $HOME\nnew=line'
    assert variables([f"A={text}", "B=", "C"], {"C": "here", "A": "x"}) == {"A": text, "B": "", "C": "here"}


@pytest.mark.parametrize("text", ["UNSET", "=value", "", "A=\0"])
def test_bad_variables(text: str) -> None:
    with pytest.raises(ConfigError, match="--env"):
        variables([text], {"C": "here"})
