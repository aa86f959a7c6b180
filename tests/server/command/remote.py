"""Jobs of `launch` and `join` for tests, and the things between them: a relay that can fail, and OpenSSH."""

from __future__ import annotations

import getpass
import os
import re
import selectors
import shutil
import socket
import struct
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

GRADKV = [sys.executable, "-m", "kvstore.server"]
PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
TOKEN = r"gradkv\d+_\S+"


class Command:
    """A running program, and what it has printed so far."""

    def __init__(self, process):
        self.process, self.printed = process, ""

    def expect(self, pattern):
        """Read up to the next line that matches; return the match."""
        while line := self.process.stdout.readline():
            self.printed += line
            if found := re.search(pattern, line):
                return found
        raise AssertionError(f"{pattern!r} is not in:\n{self.printed}")

    def press_enter(self):
        self.process.stdin.write("\n")
        self.process.stdin.flush()

    def finish(self, code=0):
        self.printed += self.process.stdout.read()
        assert self.process.wait() == code, self.printed
        return self.printed


class Commands(ExitStack):
    """Starts programs, and kills those that are left at the end, or after `LIMIT` seconds."""

    LIMIT = 110

    def start(self, *words, **variables):
        process = self.enter_context(subprocess.Popen(words, env={**os.environ, **variables}, **PIPES))
        timer = threading.Timer(self.LIMIT, process.kill)
        timer.start()
        self.callback(timer.cancel)
        self.callback(process.kill)
        return Command(process)

    def launch(self, options, program, **variables):
        """Return the launcher of a job with two workers, one of them remote, and its token."""
        start = [*GRADKV, "launch", "-n", "2", "--remote-workers", "1", "--dashboard", "off", *options.split()]
        launcher = self.start(*start, "--", sys.executable, "-uc", program, KVSTORE_KERNELS="numpy", **variables)
        return launcher, launcher.expect(TOKEN)[0]

    def join(self, options, token, program, **variables):
        """TCP in place of shared memory stands for another machine."""
        start = [*GRADKV, "join", *options.split(), token, "--", sys.executable, "-uc", program]
        return self.start(*start, KVSTORE_KERNELS="numpy", KVSTORE_TRANSPORT="tcp", **variables)


@contextmanager
def reserved_port():
    """Yield a loopback port that refuses connections until a program listens on it, and that no other test gets."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        yield holder.getsockname()[1]


class Relay:
    """Forwards `port` to a loopback port, as a router does. `carried` has the bytes that it forwarded.

    In an outage, "reset" resets all connections. "silence" holds their bytes back. "moved" does so for good, and later
    connections come from another address.
    """

    def __init__(self, target, port=0):
        self.carried, self.outage = bytearray(), ""
        self._target, self._source = target, "127.0.0.1"
        self._listener = socket.create_server(("127.0.0.1", port))
        self.port = self._listener.getsockname()[1]
        self._peers, self._dead, self._runs = {}, [], True
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def close(self):
        self._runs = False
        self._thread.join()
        for one in (self._listener, *self._peers, *self._dead):
            one.close()

    def _run(self):
        while self._runs:
            if self.outage == "reset":
                for one in self._peers:
                    one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    one.close()
                self._peers = {}
            elif self.outage == "moved":
                self._dead, self._peers, self._source = [*self._dead, *self._peers], {}, "127.0.0.3"
            with selectors.PollSelector() as selector:
                for one in (self._listener, *(() if self.outage else self._peers)):
                    selector.register(one, selectors.EVENT_READ)
                for key, _ in selector.select(0.02):
                    self._accept() if key.fileobj is self._listener else self._forward(key.fileobj)

    def _accept(self):
        near = self._listener.accept()[0]
        try:
            far = socket.create_connection(("127.0.0.1", self._target), source_address=(self._source, 0))
        except OSError:
            near.close()
        else:
            self._peers |= {near: far, far: near}

    def _forward(self, one):
        if one not in self._peers:
            return
        with suppress(OSError):
            if data := one.recv(1 << 16):
                self.carried += data
                self._peers[one].sendall(data)
                return
        other = self._peers.pop(one)
        del self._peers[other]
        one.close()
        other.close()


def ssh(commands, folder, *forwarding):
    """Run `ssh` with these options, to an sshd of its own on loopback; return it once it forwards."""
    sshd = shutil.which("sshd", path=f"{os.environ['PATH']}:/usr/sbin")
    if sshd is None:
        pytest.skip("OpenSSH's server is not installed: apt-get install openssh-server")
    if os.getuid() == 0:  # sshd then needs this empty directory, which its service unit would create
        Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)
    for name in ("host", "user"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / name], check=True)
    port = commands.enter_context(reserved_port())
    (folder / "known_hosts").write_text(f"[127.0.0.1]:{port} {(folder / 'host.pub').read_text()}")
    (folder / "sshd_config").write_text(
        f"ListenAddress 127.0.0.1:{port}\nHostKey {folder}/host\nAuthorizedKeysFile {folder}/user.pub\n"
        "PidFile none\nStrictModes no\nPasswordAuthentication no\nKbdInteractiveAuthentication no\n"
    )
    commands.start(sshd, "-D", "-e", "-f", str(folder / "sshd_config")).expect("Server listening")
    options = [
        "BatchMode=yes", "IdentitiesOnly=yes", "IdentityAgent=none", "ExitOnForwardFailure=yes",
        f"UserKnownHostsFile={folder}/known_hosts",
    ]  # fmt: skip
    client = commands.start(
        "ssh", "-N", "-v", "-F", "none", "-i", str(folder / "user"), *(f"-o{option}" for option in options),
        "-p", str(port), *forwarding, f"{getpass.getuser()}@127.0.0.1",
    )  # fmt: skip
    client.expect("remote forward success" if "-R" in forwarding else "Entering interactive session")
    return client
