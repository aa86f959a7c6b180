"""A real Slurm cluster with its own munge key and files. Each node is a network namespace."""

import os
import secrets
import shutil
import socket
import subprocess
from contextlib import ExitStack, contextmanager

import pytest

from scripts.bench.network import Network, hosts, inside, made
from tests.server.command.stop.jobs import until

CONFIG = """
ClusterName=test
SlurmctldHost={host}({first})
SlurmUser=root
AuthInfo=socket={folder}/munge.socket
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool/%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
MailProg=/bin/true
MpiDefault=none
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
SchedulerParameters=batch_sched_delay=0,sched_interval=1
{nodes}
PartitionName=all Nodes=ALL Default=YES
"""
"""KillWait has its default: SIGKILL comes 30 s after SIGTERM. Without cgroups, a job is a tree of processes."""


class Cluster:
    def __init__(self, namespace, config):
        self.namespace, self.config = namespace, config

    def run(self, *words, **variables):
        """Return the output of one of Slurm's commands."""
        environment = {**os.environ, "SLURM_CONF": str(self.config), **variables}
        with inside(self.namespace):
            done = subprocess.run(words, env=environment, capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def state(self, job):
        return self.run("squeue", "--noheader", "--states=all", "--format=%T", f"--jobs={job}")


@contextmanager
def slurm_cluster(folder, nodes=1):
    """`folder` needs a short path, for the sockets."""
    path = f"{os.environ['PATH']}:/usr/sbin"
    programs = {name: shutil.which(name, path=path) for name in ("munged", "slurmctld", "slurmd", "sbatch")}
    if not all(programs.values()):
        pytest.skip("Slurm is not installed: apt-get install munge slurmctld slurmd slurm-client")
    for name in ("state", "spool"):
        (folder / name).mkdir()
    (folder / "munge.key").touch(mode=0o600)
    (folder / "munge.key").write_bytes(secrets.token_bytes(128))
    config = folder / "slurm.conf"
    network, host = Network(f"slurm-test{os.getpid()}", nodes), socket.gethostname().partition(".")[0]
    names = [f"node{rank}" for rank in range(nodes)]
    lines = [f"NodeName={name} NodeAddr={network.address(rank)} CPUs=64" for rank, name in enumerate(names)]
    if nodes == 1:  # the store's adapter resolves the node's name
        names, lines = ["localhost"], [f"NodeName=localhost NodeHostname={host} NodeAddr=127.0.0.1 CPUs=64"]
    config.write_text(CONFIG.format(folder=folder, host=host, first=network.address(0), nodes="\n".join(lines)))
    cluster = Cluster(network.host(0), config)

    with made(network), hosts(network), ExitStack() as daemons:

        def start(name, *arguments, rank=0):
            log = daemons.enter_context((folder / f"{name}{rank}.log").open("w"))
            with inside(network.host(rank)):
                daemon = subprocess.Popen(
                    [programs[name], *arguments], env={**os.environ, "SLURM_CONF": str(config)},
                    stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                )  # fmt: skip
            daemons.enter_context(daemon)
            daemons.callback(daemon.kill)

        files = {"socket": "socket", "key-file": "key", "pid-file": "pid", "seed-file": "seed"}
        start("munged", "--foreground", "--force", *(f"--{name}={folder}/munge.{end}" for name, end in files.items()))
        until((folder / "munge.socket").exists)
        start("slurmctld", "-D")
        for rank, name in enumerate(names):
            start("slurmd", "-D", "-N", name, rank=rank)
        until(lambda: cluster.run("sinfo", "--noheader", "--format=%T") == "idle")
        yield cluster
