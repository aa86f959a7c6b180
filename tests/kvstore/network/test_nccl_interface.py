"""NCCL_SOCKET_IFNAME is read as NCCL reads it."""

import pytest

from kvstore.network import nccl_interface as module
from kvstore.network.nccl_interface import nccl_interface

INTERFACES = {
    "lo": ["127.0.0.1"],
    "docker0": ["172.17.0.1"],
    "eth0": [],
    "eth1": ["10.0.1.2"],
    "eth10": ["10.0.10.2"],
    "wg0": ["10.8.0.2"],
}


@pytest.fixture(autouse=True)
def machine(monkeypatch, tmp_path):
    """The route to the master leaves by eth10."""
    monkeypatch.setattr(module, "interfaces", lambda: INTERFACES)
    monkeypatch.setattr(module, "advertised_host", lambda config: "10.0.10.2")
    monkeypatch.setattr(module, "SYSTEM_FILE", tmp_path / "system.conf")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("NCCL_SOCKET_IFNAME", raising=False)
    monkeypatch.delenv("NCCL_CONF_FILE", raising=False)


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ("", ""),
        ("wg", "wg0"),
        ("wg,docker", "wg0"),
        ("wg0:4000", "wg0"),
        ("eth", "eth10"),
        ("=eth1", "eth1"),
        ("=eth0,eth1", "eth1"),  # the first has no address
        ("=eth", ""),
        ("ib", ""),
        ("^lo,docker0", "eth10"),
        ("^docker0,lo", "eth10"),
        ("^lo,docker,eth1", "wg0"),
        ("^=lo,docker0,eth1", "eth10"),
        ("^=lo,docker0,eth10", "eth1"),
    ],
)
def test_the_list_selects_or_excludes(monkeypatch, setting, expected):
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", setting)
    assert nccl_interface() == expected


def test_loopback_comes_last_although_the_master_is_there(monkeypatch):
    monkeypatch.setattr(module, "advertised_host", lambda config: "127.0.0.1")
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "^docker0")
    assert nccl_interface() == "eth1"


def test_the_environment_comes_before_the_users_file_and_that_before_the_systems(monkeypatch, tmp_path):
    assert nccl_interface() == ""
    (tmp_path / "system.conf").write_text("#NCCL_SOCKET_IFNAME=lo\nNCCL_DEBUG=WARN\nNCCL_SOCKET_IFNAME==eth1\n")
    assert nccl_interface() == "eth1"
    (tmp_path / ".nccl.conf").write_text("NCCL_SOCKET_IFNAME=wg\n")
    assert nccl_interface() == "wg0"
    (tmp_path / "job.conf").write_text("NCCL_SOCKET_IFNAME=docker\n")
    monkeypatch.setenv("NCCL_CONF_FILE", str(tmp_path / "job.conf"))
    assert nccl_interface() == "docker0"
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "lo")
    assert nccl_interface() == "lo"
