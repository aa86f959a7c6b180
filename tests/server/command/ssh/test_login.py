"""What the launcher sends to ssh and the remote shell, and the ranks that it assigns."""

import os
import subprocess
import sys
from dataclasses import replace

import pytest

from kvstore.network.messages import JoinHeartbeat
from kvstore.server.launch.plan import LaunchPlan
from kvstore.server.launch.remote.workers import RemoteWorkers
from kvstore.server.launch.ssh.login import LOGGED_IN, SshLogin
from kvstore.server.launch.ssh.options import tunnels

LOGIN = SshLogin(python=sys.executable, directory="/", silence_limit=37.0)


def effective(login, tmp_path, **arguments):
    """The options that ssh would use, which `-G` prints without connecting."""
    (tmp_path / "config").write_text(
        "Port 2222\nRemoteCommand tmux\nRequestTTY force\nLogLevel QUIET\nClearAllForwardings yes\n"
        "ControlMaster auto\nControlPath /absent\nExitOnForwardFailure yes\n"
    )
    login = replace(login, ssh=(*login.ssh, "-G", "-F", str(tmp_path / "config")))
    printed = subprocess.check_output(login.argv("me@a", 9091, **arguments), text=True)
    return dict(line.split(" ", 1) for line in printed.splitlines())


@pytest.mark.slow
def test_ssh_keeps_the_users_configuration_except_where_it_would_break_the_job(tmp_path):
    options = effective(LOGIN, tmp_path)
    expected = {
        "user": "me", "hostname": "a", "port": "2222", "batchmode": "yes", "requesttty": "false", "loglevel": "INFO",
        "remoteforward": "[127.0.0.1]:0 [127.0.0.1]:9091", "remotecommand": None, "controlpath": None,
        "exitonforwardfailure": "no", "serveraliveinterval": "5", "serveralivecountmax": "8",
    }  # fmt: skip
    assert {name: options.get(name) for name in expected} == expected


@pytest.mark.slow
def test_without_forwarding_ssh_may_use_a_master_but_starts_none(tmp_path):
    options = effective(replace(LOGIN, forwards=False), tmp_path, may_prompt=True)
    names = ("remoteforward", "controlpath", "controlmaster", "batchmode")
    assert [options.get(name) for name in names] == [None, "/absent", "false", "no"]


@pytest.mark.slow
def test_options_in_the_ssh_command_take_precedence(tmp_path):
    login = replace(LOGIN, ssh=("ssh", "-o", "ServerAliveInterval=99"))
    assert effective(login, tmp_path)["serveraliveinterval"] == "99"


@pytest.mark.slow
def test_the_script_takes_paths_literally_except_for_the_home_directory(tmp_path):
    name = "it's a $dir\n\\ *"
    (tmp_path / name).mkdir()
    python = tmp_path / name / "python"
    python.write_text('#!/bin/sh\nprintf "%s|" "$PWD" "$PYTHONPATH" "$@"')
    python.chmod(0o755)
    script = replace(LOGIN, python=str(python), directory=f"~/{name}", python_path=name).script
    printed = subprocess.check_output(["sh"], input=script, text=True, env={**os.environ, "HOME": str(tmp_path)})
    assert printed == f"{LOGGED_IN}\n{tmp_path / name}|{name}|-m|kvstore.server.launch.ssh.remote|"


def test_traffic_goes_through_ssh_unless_the_hosts_connect_directly():
    cases = [(None, False), ("127.0.0.1:9091", False), ("203.0.113.7:9091", False), (None, True)]
    assert [tunnels({"host": host, "gossip": gossip}) for host, gossip in cases] == [True, True, False, False]


def test_assigned_ranks_hold_in_any_order_of_arrival_and_are_free_once_given_up():
    remote = RemoteWorkers(dead_after=10.0)
    remote.open(LaunchPlan(command=("true",), workers=3, servers=1, remote_workers=3))
    for node, rank, local_rank in (("c", 2, 1), ("b", 1, 0), ("again", 2, 1)):
        remote.receive(node, JoinHeartbeat(rank=rank, local_rank=local_rank), closed_ranks=())
    assert [(worker.rank, worker.local_rank) for worker in remote.by_node.values()] == [(2, 1), (1, 0), (None, 0)]
    assert remote.give_up(2) == 2
    for node in ("c", "again", "next session"):  # the first two are late messages of dead ones
        remote.receive(node, JoinHeartbeat(rank=2, local_rank=1), closed_ranks=())
    assert [worker.rank for worker in remote.by_node.values()] == [None, 1, None, 2]
