"""Machines for a job, each behind a NAT router of its own. By default only the first forwards a port. It needs root.

All machines use the same paths for their working directory, `HOME` and `TMPDIR`. A mount namespace puts a machine's own
disk there, and so hides those of the others.
"""

from __future__ import annotations

import os
import re
import secrets
import shlex
import shutil
import subprocess
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from scripts.bench.network import PROFILES, Hosts, Link, Network, execute, hosts, made
from scripts.tools.spot.history import FOLDER, MACHINE
from scripts.tools.spot.plan import FIRST

ROOT = Path(__file__).resolve().parents[3]
PORT = 9091
_BOOT = """
set -e
disks=$1 name=$2
shift 2
mount --bind "$disks/$name" "$disks"
mount --bind "$disks/hosts" /etc/hosts
hostname "$name"
unset KVSTORE_STATE_DIR XDG_STATE_HOME XDG_CACHE_HOME  # so that they are below HOME
cd "$disks/work"
exec "$@"
"""


class Machine:
    """`command` is the process that the latest `boot` has started, and `output` the file of all that they printed."""

    def __init__(self, number: int, network: Network, all_hosts: Hosts, folder: Path) -> None:
        self.number, self._network, self._hosts = number, network, all_hosts
        self._name = f"machine-{number}"
        self._disk = folder / "disks" / self._name
        self.work, self.output = self._disk / "work", folder / f"{self._name}.out"
        self.state = self._disk / "home" / ".local" / "state" / "gradkv"
        self.address = f"{network.address(number)}:{PORT}"
        self.command: subprocess.Popen[str] | None = None
        for name in ("work", "home", "tmp"):
            (self._disk / name).mkdir(parents=True)
        # PyTorch looks up the names of its loopback peers, also in IPv6 notation, and no name server answers here.
        addresses = ("127.0.0.1", "::ffff:127.0.0.1", "::1")
        (self._disk / "hosts").write_text("".join(f"{address} localhost {self._name}\n" for address in addresses))

    @property
    def exit_code(self) -> int | None:
        return None if self.command is None else self.command.poll()

    def boot(self, command: Sequence[str]) -> None:
        shutil.rmtree(self._disk / "tmp")
        (self._disk / "tmp").mkdir()
        self.set_link(carries=True)
        disks = self._disk.parent
        isolated = ["unshare", "--mount", "--uts", "sh", "-c", _BOOT, "boot", str(disks), self._name, *command]
        variables = {"HOME": str(disks / "home"), "TMPDIR": str(disks / "tmp"), MACHINE: str(self.number)}
        with self.output.open("a") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            self.command = self._hosts.start(self.number, isolated, variables, start_new_session=True, **streams)

    def power_off(self) -> None:
        """The link goes first, so that no other machine is told of the closed connections."""
        self.set_link(carries=False)
        self._hosts.kill(self.number)

    def destroy(self) -> None:
        self.power_off()
        shutil.rmtree(self._disk)

    def takeover_arguments(self) -> list[str] | None:
        """Return those of the last `gradkv launch` that its `join` has printed, with its router's address."""
        printed = re.findall(r"^  gradkv launch (.*)", self.output.read_text(), re.MULTILINE)
        return ["launch", "--host", self.address, *shlex.split(printed[-1])] if printed else None

    def set_link(self, carries: bool) -> None:
        execute([self._network.plug(self.number, carries)])

    def pids(self) -> set[int]:
        return self._hosts.pids(self.number)


def environment(folder: Path) -> dict[str, str]:
    """The variables that `probe` and `evaluate` need."""
    path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    return {FOLDER: str(folder), "PYTHONPATH": path, "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}


@contextmanager
def machines(
    count: int, folder: Path, link: str | None = None, reachable: Collection[int] = (FIRST,), /, **variables: str
) -> Iterator[list[Machine]]:
    """Yield machines that are switched off. At the end their processes are killed, and their disks stay."""
    nat = {number: PORT if number in reachable else None for number in range(count)}
    network = Network(f"spot-{secrets.token_hex(4)}", count, PROFILES[link] if link else Link(), nat)
    with made(network), hosts(network, **environment(folder), **variables) as all_hosts:
        yield [Machine(number, network, all_hosts, folder) for number in range(count)]
