"""Shared memory and the tunnel's socket options do not depend on how Python was built."""

import fcntl
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.network import linux

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")

AS_UNDER_CONDA = """
import fcntl, os, socket
for module, names in [
    (os, "memfd_create MFD_CLOEXEC MFD_ALLOW_SEALING"),
    (fcntl, "F_ADD_SEALS F_GET_SEALS"),
    (socket, "TCP_NOTSENT_LOWAT"),
]:
    for name in names.split():
        vars(module).pop(name, None)

from kvstore.network.region import Region, SharedView
from kvstore.network.tunnel.pump import Connection

region = Region(4096)
view = SharedView(region.process, region.file, region.token)
region.admit(view.row)
print(bytes(view.read(region.put(b"shared", view.row), 6)).decode())
with socket.socket() as tcp:
    Connection(tcp).limit_unsent(65536)
    print(tcp.getsockopt(socket.IPPROTO_TCP, 25))
"""


def test_a_python_without_these_names_shares_memory_and_limits_unsent_bytes():
    printed = subprocess.run([sys.executable, "-c", AS_UNDER_CONDA], capture_output=True, text=True, timeout=60)
    assert printed.stdout.split() == ["shared", "32768"], printed.stderr


@pytest.mark.parametrize(
    ("module", "name"), [(fcntl, "F_ADD_SEALS"), (fcntl, "F_GET_SEALS"), (socket, "TCP_NOTSENT_LOWAT")]
)
def test_the_numbers_are_those_of_the_system(module, name):
    if not hasattr(module, name):
        pytest.skip("this Python does not know the number")
    assert getattr(linux, name) == getattr(module, name)


def test_a_memfd_has_its_name_and_is_not_inherited():
    file = linux.create_memfd("name")
    try:
        assert Path(f"/proc/self/fd/{file}").readlink() == Path("/memfd:name (deleted)")
        assert not os.get_inheritable(file)
    finally:
        os.close(file)
    with pytest.raises(OSError, match="Invalid argument"):
        linux.create_memfd("n" * 300)
