"""What stands between `launch` and `join` in tests: a relay that can fail, and OpenSSH."""

from __future__ import annotations

import getpass
import os
import selectors
import shutil
import socket
import struct
import subprocess
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from tests.launched import reserved_port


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
