"""Machines for `gradkv launch -H`: network namespaces with a real sshd each, behind firewalls that admit only ssh."""

import os
import shutil
import subprocess
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from scripts.bench.network import Network, execute, hosts, inside, made
from tests.launched import GRADKV, Commands

SSH_PORT = 2222
DIRECT_PORT = 9091
"""The launcher's firewall admits this port, which only jobs with --host listen on."""
SERVERS = {
    "a": (1, SSH_PORT, ""),
    "b": (2, SSH_PORT, 'ForceCommand printf "a login script prints this"; $SSH_ORIGINAL_COMMAND'),
    "exposing": (1, 2223, "GatewayPorts yes"),
    "unforwarding": (1, 2224, "AllowTcpForwarding no"),
}
"""By alias: the machine, the port, and a line of sshd_config."""


class Machines:
    """Machine 0 runs the launcher. `folder` has the keys and `config`, in which `c` reaches `b` through `a`."""

    def __init__(self, network, folder):
        self.network, self.folder, self.servers = network, folder, set()

    def argv(self, *words):
        ssh = f"ssh -F {self.folder}/config"
        return [*GRADKV, "launch", "--dashboard", "off", "--ssh-command", ssh, *words]

    def launch(self, commands, options, program, *arguments, **variables):
        """The launcher has no terminal. The remote machines have `python` only if the launcher puts it into PATH."""
        argv = self.argv(*options.split(), "--", "python", "-c", program, *arguments)
        with inside(self.network.host(0)):
            return commands.start("setsid", *argv, **self.variables(**variables))

    def variables(self, **more):
        path = f"{Path(GRADKV[0]).parent}:{os.environ['PATH']}"
        return {"KVSTORE_KERNELS": "numpy", "PATH": path, **more}

    def processes(self, machine):
        """The command line of each process on a machine, by pid, without the listening sshd."""
        listed = subprocess.run(["ip", "netns", "pids", self.network.host(machine)], capture_output=True, check=True)
        found = {}
        for pid in set(map(int, listed.stdout.split())) - self.servers:
            with suppress(OSError):
                found[pid] = Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
        return found

    def wait_until_idle(self, machines=(0, 1, 2), but=()):
        """Fail unless all processes on these machines end, except those whose command line begins with `but`."""
        deadline = time.monotonic() + 30
        while left := [line for one in machines for line in self.processes(one).values() if not line.startswith(but)]:
            assert time.monotonic() < deadline, f"still running: {left}"
            time.sleep(0.05)


@contextmanager
def machines_with_sshd(folder):
    sshd = shutil.which("sshd", path=f"{os.environ['PATH']}:/usr/sbin")
    if sshd is None:
        pytest.skip("OpenSSH's server is not installed: apt-get install openssh-server")
    Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)
    for name, passphrase in (("host", ""), ("user", ""), ("locked", "open sesame")):
        keygen = ["ssh-keygen", "-q", "-a", "1", "-t", "ed25519", "-N", passphrase, "-f", folder / name]
        subprocess.run(keygen, check=True)
    (folder / "known_hosts").write_text(f"* {(folder / 'host.pub').read_text()}")
    network = Network(f"ssh-test{os.getpid()}", 3)
    aliases = [f"Host {name}\nHostName {network.address(one)}\nPort {port}" for name, (one, port, _) in SERVERS.items()]
    (folder / "config").write_text(
        "\n".join(aliases) + f"\nHost c\nHostName {network.address(2)}\nProxyJump a\n"
        f"Host closed\nHostName {network.address(0)}\nPort {DIRECT_PORT}\n"
        f"Host locked\nHostName {network.address(1)}\nIdentityFile {folder}/locked\n"
        f"Host * !locked\nIdentityFile {folder}/user\n"
        f"Host *\nPort {SSH_PORT}\nIdentitiesOnly yes\nIdentityAgent none\nUserKnownHostsFile {folder}/known_hosts\n"
        f"KexAlgorithms curve25519-sha256\nLogLevel ERROR\nRequestTTY force\n"
        f"Host b\nControlMaster auto\nControlPersist 600\nControlPath {folder}/master\n"
    )
    machines = Machines(network, folder)
    with made(network), hosts(network), Commands() as commands:
        commands.LIMIT = 3600
        execute(
            f"ip netns exec {network.host(one)} nft table inet firewall {{ chain inbound {{ type filter hook input "
            f"priority 0; policy drop; iifname lo accept; ct state established accept; tcp dport {ports} accept; }}; }}"
            for one, ports in enumerate((DIRECT_PORT, "2222-2224", "2222"))
        )
        for name, (one, port, line) in SERVERS.items():
            (folder / f"sshd_{name}").write_text(
                f"ListenAddress {network.address(one)}:{port}\nHostKey {folder}/host\nPidFile none\nStrictModes no\n"
                f"AuthorizedKeysFile {folder}/user.pub {folder}/locked.pub\nPasswordAuthentication no\nUseDNS no\n"
                f"KbdInteractiveAuthentication no\nSetEnv MACHINE={name} HOME={folder}\nLogLevel INFO\n{line}\n"
            )
            with inside(network.host(one)):
                server = commands.start(sshd, "-D", "-e", "-f", str(folder / f"sshd_{name}"))
            server.expect("Server listening")
            machines.servers.add(server.process.pid)
        yield machines
