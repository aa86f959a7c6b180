"""The one address at which remote workers reach a launcher: the address that they dial, and where it listens."""

from __future__ import annotations

import errno
import ipaddress
import re
import socket
from contextlib import suppress
from dataclasses import dataclass

from kvstore.errors import AddressError, ConfigError
from kvstore.network import addresses
from kvstore.server.observe.web import LOOPBACK
from kvstore.shared_types import Role

_ADDRESS = re.compile(r"(?:\[(?P<ipv6>[^]]*:[^]]*)\]|(?P<host>[\w.-]+))(?::(?P<port>[0-9]{1,5}))?")
"""Matches a host name, an IPv4 address or a bracketed IPv6 address, with an optional port."""
_PRIVATE = tuple(
    ipaddress.ip_network(network)
    for network in (
        "10.0.0.0/8",
        "172.16.0.0/12",
        "192.168.0.0/16",
        "100.64.0.0/10",
        "169.254.0.0/16",
        "fc00::/7",
        "fe80::/10",
    )
)
"""The networks that the internet does not route: private, carrier-grade NAT and link-local ranges."""


def split_address(text: str, option: str) -> tuple[str, int]:
    """Split 'HOST', 'HOST:PORT' or '[IPV6]:PORT' into the host, without brackets, and the port, or 0 for none.

    Raises `ConfigError` for an invalid address. The message names `option` as its source.
    """
    text = text.strip()

    # A bare IPv6 address has colons, but no port.
    if _numeric(text) is not None:
        return text, 0

    # A port that is given must be from 1 to 65535.
    match = _ADDRESS.fullmatch(text)
    if not match or not 0 < int(match["port"] or 1) < 1 << 16 or _is_mistyped(match["ipv6"] or match["host"]):
        raise ConfigError(
            f"{option} {text!r} is not an address; examples: 203.0.113.7:9091, example.org:9091, [2001:db8::7]:9091"
        )
    return match["ipv6"] or match["host"], int(match["port"] or 0)


def join_address(host: str, port: int) -> str:
    """Format a host and a port as 'HOST:PORT', with brackets around an IPv6 address, as in '[::1]:80'."""
    return addresses.join_tcp(host, str(port)).removeprefix("tcp://")


def is_unspecified(host: str) -> bool:
    """Return whether `host` is 0.0.0.0 or ::, which can be listened on but not dialed."""
    return (numeric := _numeric(host)) is not None and numeric.is_unspecified


def is_private(host: str) -> bool:
    """Return whether `host` is an address of a LAN, a VPN or a carrier-grade NAT, which the internet does not route.

    Only a numeric address in one of the `_PRIVATE` networks counts. For loopback and for names, which are not resolved,
    the result is False.
    """
    return (numeric := _numeric(host)) is not None and any(numeric in network for network in _PRIVATE)


def local_address(host: str) -> str:
    """Return the numeric address of `host` if it belongs to this machine, else ''.

    It resolves `host`, and tests the address by binding a socket to it. Any failure gives ''.

    A name that resolves to loopback only here, as the machine's own name often does, does not count.
    """
    with suppress(AddressError, OSError):
        numeric = addresses.resolve(host, Role.SCHEDULER)

        # Binding succeeds only for an address of this machine.
        family, kind, _, _, address = socket.getaddrinfo(numeric, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
        if addresses.is_loopback(host) or not addresses.is_loopback(numeric):
            return numeric
    return ""


@dataclass(frozen=True)
class PublicAddress:
    """The address that remote workers dial, and the local address on which the launcher listens for them.

    Attributes:
        host: The host that workers dial. It need not be an address of this machine.
        port: The port that workers dial, which may be mapped to `listen_port`. 0 means `listen_port` itself.
        listen_host: The address on which the launcher listens, or '' for all interfaces.
        listen_port: The port on which it listens, or 0 for any free port.
    """

    host: str = LOOPBACK
    port: int = 0
    listen_host: str = LOOPBACK
    listen_port: int = 0

    def __str__(self) -> str:
        """Return the address that workers dial, as 'HOST:PORT'."""
        return join_address(self.host, self.dialed_port)

    @property
    def dialed_port(self) -> int:
        """The port that workers dial: `port`, or `listen_port` if that is 0."""
        return self.port or self.listen_port

    def listen(self) -> socket.socket:
        """Return a TCP socket that listens on `listen_host` and `listen_port`, or raise `AddressError` with advice.

        For all interfaces, the socket accepts both IPv4 and IPv6 if the system supports that.
        """
        try:
            if self.listen_host in ("", "::") and socket.has_dualstack_ipv6():
                return socket.create_server(("", self.listen_port), family=socket.AF_INET6, dualstack_ipv6=True)
            numeric = addresses.resolve(self.listen_host or "0.0.0.0", Role.SCHEDULER, "KVSTORE_BIND_HOST")
            family, _, _, _, address = socket.getaddrinfo(numeric, self.listen_port, type=socket.SOCK_STREAM)[0]
            return socket.create_server(address, family=family)
        except OSError as error:
            where = join_address(self.listen_host or "0.0.0.0", self.listen_port)
            advice = {
                errno.EADDRINUSE: "in use. Choose another --port, or stop the process that is using it, which may be "
                "an earlier launch",
                errno.EADDRNOTAVAIL: "not a local address. Change or unset KVSTORE_BIND_HOST",
                errno.EACCES: "this port needs privileges. Choose a --port above 1023, and map the public port to it",
            }.get(error.errno or 0, str(error))
            raise AddressError(f"cannot listen on {where}: {advice}", address=where) from error

    def advice(self, gossip: bool = False) -> str:
        """Return a message that says which port must be reachable, with a warning for a loopback or private host."""
        text = f"Only one TCP port has to be reachable: {self}"
        if gossip:
            text = f"Gossip workers have to reach each other directly, and this TCP port: {self}"

        # The dialed address is not the one that is listened on, as behind NAT.
        if (self.host, self.dialed_port) != (self.listen_host, self.listen_port):
            text += f" must lead to port {self.listen_port} of this machine"

        if addresses.is_loopback(self.host):
            return f"{text}. That is a loopback address, so other machines need an ssh tunnel to it"
        if is_private(self.host):
            return (
                f"{text}. That is a private address. For workers outside this network or VPN, forward a public port to "
                "this machine and pass --host PUBLIC_ADDRESS:PORT"
            )
        return text


def _is_mistyped(host: str) -> bool:
    """Return whether `host` looks like a numeric address but is not a valid one.

    A resolver would read 203.0.113 as 203.0.0.113.
    """
    return (":" in host or host.replace(".", "").isdecimal()) and _numeric(host) is None


def _numeric(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Return `host` parsed as an IP address, or None if it is a name."""
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None
