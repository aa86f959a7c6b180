"""What `--host` and `--address` accept, where the launcher listens, and what it says about its address."""

from __future__ import annotations

import socket

import pytest

from kvstore.errors import AddressError, ConfigError
from kvstore.server.launch.remote.address import PublicAddress, local_address, split_address


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("203.0.113.7", ("203.0.113.7", 0)), (" 203.0.113.7:9091 ", ("203.0.113.7", 9091)),
        ("my-host.example:65535", ("my-host.example", 65535)), ("2001:db8::7", ("2001:db8::7", 0)),
        ("[2001:db8::7]", ("2001:db8::7", 0)), ("[::1]:80", ("::1", 80)), ("fe80::1%eth0", ("fe80::1%eth0", 0)),
    ],
)  # fmt: skip
def test_addresses(text, expected):
    assert split_address(text, "--host") == expected


@pytest.mark.parametrize(
    "text",
    [
        "",
        ":80",
        "a:",
        "a:0",
        "a:65536",
        "a:http",
        "tcp://a:80",
        "a b",
        "[a]:80",
        "a:1:2",
        "1.2.3.777:80",
        "1.2.3",
        "[::x]:80",
    ],
)
def test_what_is_no_address(text):
    with pytest.raises(ConfigError, match=r"^--host '.*' is not an address; examples: "):
        split_address(text, "--host")


def test_only_an_address_of_this_machine_is_local(monkeypatch):
    assert [local_address(host) for host in ("127.0.0.2", "localhost", "203.0.113.7")] == ["127.0.0.2", "127.0.0.1", ""]
    monkeypatch.setattr("kvstore.network.addresses.resolve", lambda *_: "127.0.1.1")
    assert local_address("this-machine") == "", "others resolve that name to another address"


def test_all_interfaces_include_ipv4():
    with PublicAddress("203.0.113.7", listen_host="").listen() as listener:
        host, port, *_ = listener.getsockname()
        socket.create_connection(("127.0.0.1", port)).close()
    assert host in ("::", "0.0.0.0")


def test_what_cannot_be_listened_on():
    with PublicAddress().listen() as listener:
        port = listener.getsockname()[1]
        with pytest.raises(AddressError, match=f"^cannot listen on 127.0.0.1:{port}: in use. Choose another --port"):
            PublicAddress(listen_port=port).listen()
    with pytest.raises(AddressError, match=r"not a local address\. Change or unset KVSTORE_BIND_HOST"):
        PublicAddress(listen_host="203.0.113.7").listen()


@pytest.mark.parametrize(
    ("address", "said", "hint"),
    [
        (PublicAddress("example.org", 0, "10.0.0.2", 80), "example.org:80 must lead to port 80 of this machine", ""),
        (PublicAddress("1.2.3.4", 0, "1.2.3.4", 80), "1.2.3.4:80", ""),
        (PublicAddress("1.2.3.4", 40122, "", 80), "1.2.3.4:40122 must lead to port 80 of this machine", ""),
        (PublicAddress("203.0.113.7", 0, "203.0.113.7", 80), "203.0.113.7:80", ""),
        (PublicAddress("192.168.1.2", 0, "192.168.1.2", 80), "192.168.1.2:80", "private"),
        (PublicAddress("100.64.0.9", 0, "100.64.0.9", 80), "100.64.0.9:80", "private"),
        (PublicAddress("::1", 80, "::1", 80), "[::1]:80", "loopback"),
    ],
)
def test_advice(address, said, hint):
    first, _, rest = address.advice().partition(". That is a ")
    assert (first, rest.partition(" ")[0]) == (f"Only one TCP port has to be reachable: {said}", hint)
