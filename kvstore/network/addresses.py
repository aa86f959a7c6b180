"""Decides which addresses a process binds, which it advertises, and which of a peer's addresses it connects to.

Endpoints are 'tcp://HOST:PORT' (IPv6 in brackets) and 'ipc://PATH'. For binding, the port may also be '0' or a range
'9000-9010'. A server may advertise both kinds: 'tcp://10.0.0.2:4711|ipc:///tmp/kvstore-x/socket#FINGERPRINT'. The
fingerprint identifies the host, network namespace and user for which the path is valid.

'gateway://HOST:PORT/NAME' is reached through a tunnel to the gateway at HOST:PORT. A server offers its own gateway in
this form, for workers whose link turns out to have a long round trip. A server that is reachable only through its
launcher's gateway offers 'gateway:///NAME'. That gateway is at the address where the worker found the scheduler.
"""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import os
import re
import socket
import struct
from collections.abc import Sequence
from pathlib import Path

from kvstore.config import ENVIRONMENT, Config, TransportName
from kvstore.errors import AddressError
from kvstore.shared_types import Role
from kvstore.validation import wrong_parameter

IPC_ANYWHERE = "ipc://*"
"""The endpoint that binds an ipc socket in a new folder of mode 0700."""
GATEWAY = "gateway://"
SCHEDULER_ROUTE = "scheduler"
SERVER_ROUTE = "server"
"""The names of the scheduler at a launcher's gateway, and of a server at its own."""
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_NETWORK_NAMESPACE = Path("/proc/self/ns/net")
_ANY_PORT = 9
"""The destination port of a UDP socket that only looks up a route, and never sends."""
_OUTSIDE = "192.0.2.1"
"""An address that is reserved for documentation. No machine has it, so the route to it is the default route."""


def bind_endpoints(config: Config) -> list[str]:
    """Return the endpoints on which a scheduler or a server must listen.

    A scheduler whose `root_uri` is this machine's name listens at 127.0.0.1 too, unless its host already covers that.

    A scheduler listens at `root_uri` and `root_port`. A server listens at its advertised host and `port`, and by ipc,
    as far as `transport` allows each. `bind_host` overrides the host.

    Raises:
        AddressError: The host cannot be found, or it is not loopback and the job neither has a secret nor is
            `insecure`.
        ParameterError: `port` is malformed.
    """
    if config.role is Role.SCHEDULER:
        host = resolve(config.bind_host, config.role) if config.bind_host else scheduler_host(config)
        hosts = [_allowed(host, config)]
        names_this_host = _bare(config.root_uri).lower() == socket.gethostname().lower()
        if (
            names_this_host
            and not _has_ip_property(host, "is_loopback")
            and not _has_ip_property(host, "is_unspecified")
        ):
            # Local processes without `insecure` resolve this machine's host name to loopback.
            hosts.append("127.0.0.1")
        return [join_tcp(host, str(config.root_port)) for host in hosts]

    # A server's ports are parsed here only to validate them.
    endpoints = []
    if config.transport is not TransportName.IPC:
        ports = config.port or "0"
        parse_ports(ports)
        host = resolve(config.bind_host or advertised_host(config), config.role)
        endpoints.append(join_tcp(_allowed(host, config), ports))
    if config.transport is not TransportName.TCP:
        endpoints.append(IPC_ANYWHERE)
    return endpoints


def advertise(config: Config, bound: Sequence[str], gateway_port: int = 0) -> str:
    """Return the '|'-separated endpoints that a server announces for its `bound` ones, never 0.0.0.0 or port 0.

    `gateway_port` is the port of the server's own gateway, or 0. Without one, a server on loopback in a job with remote
    workers offers a route through its launcher's gateway. An ipc endpoint gets this host's fingerprint.
    """
    offers = []
    for endpoint in bound:
        if not endpoint.startswith("tcp://"):
            offers.append(f"{endpoint}#{host_fingerprint()}")
            continue

        host, port = split_tcp(endpoint)
        offers.append(join_tcp(advertised_host(config), port))
        if gateway_port:
            offers.append(join_gateway(advertised_host(config), gateway_port, SERVER_ROUTE))
        elif config.role is Role.SERVER and config.remote_workers and is_loopback(host):
            offers.append(f"{GATEWAY}/{port}")
    return "|".join(offers)


def advertised_host(config: Config) -> str:
    """Return the host at which other processes reach this one, without brackets.

    It is the first that applies: DMLC_NODE_HOST; the address of DMLC_INTERFACE; loopback if the scheduler is on
    loopback (see `scheduler_host`); the local address of the route to the scheduler.

    Raises:
        AddressError: The interface does not exist, there is no route, or a host is unusable or does not resolve.
    """
    if config.node_host:
        if _has_ip_property(config.node_host, "is_unspecified"):
            raise AddressError(
                f"DMLC_NODE_HOST {config.node_host!r} is not an address that other processes can reach; {_available()}"
            )
        return _bare(config.node_host)

    scheduler = scheduler_host(config) if config.root_uri else "127.0.0.1"
    if config.interface:
        return interface_address(config.interface, _family(scheduler))
    if _has_ip_property(scheduler, "is_loopback"):
        return scheduler

    try:
        return _local_address_towards(scheduler, config.root_port or _ANY_PORT)
    except OSError as error:
        raise AddressError(
            f"{config.role}: no route to the scheduler at {scheduler} (DMLC_PS_ROOT_URI {config.root_uri!r}): "
            f"{error.strerror}. Set DMLC_NODE_HOST or DMLC_INTERFACE; {_available()}",
            address=scheduler,
            role=config.role.value,
        ) from error


def outward_host(config: Config) -> str:
    """Return the address at which other machines reach this one, before any of them is known.

    It is the first that applies: DMLC_NODE_HOST; the address of DMLC_INTERFACE; the local address of the IPv4 default
    route. Raises AddressError if there is no default route, and as `advertised_host` does.
    """
    if config.node_host or config.interface:
        return advertised_host(config)
    try:
        return _local_address_towards(_OUTSIDE, _ANY_PORT)
    except OSError as error:
        raise AddressError(
            "cannot determine the address at which other machines reach this one, because it has no default route: "
            f"pass --host; {_available()}"
        ) from error


def scheduler_host(config: Config) -> str:
    """Return the numeric address of the scheduler. Raises AddressError if DMLC_PS_ROOT_URI does not resolve.

    This machine's own name means loopback, so that a local job needs no network, unless the job has a secret or is
    `insecure`, and so accepts other machines.
    """
    if not _may_listen_externally(config) and _bare(config.root_uri).lower() == socket.gethostname().lower():
        return "127.0.0.1"
    return resolve(config.root_uri, config.role, "DMLC_PS_ROOT_URI")


def scheduler_endpoint(config: Config) -> str:
    """Return the scheduler's endpoint for workers, servers and tools.

    With `config.gateway`, it is the scheduler's route at the gateway at `root_uri` and `root_port`. Otherwise it is a
    tcp endpoint with the numeric `scheduler_host`, and AddressError is raised if that does not resolve.
    """
    if config.gateway:
        return join_gateway(config.root_uri, config.root_port, SCHEDULER_ROUTE)
    return join_tcp(scheduler_host(config), str(config.root_port))


def choose_endpoint(advertised: str, config: Config) -> str:
    """Return the endpoint to connect to, out of those that a peer has advertised.

    The order of preference is: ipc, if its path is valid here and `transport` allows it; the launcher's gateway, if
    this process uses it or the scheduler is not on loopback; tcp with a numeric host; the peer's own gateway.

    Raises:
        AddressError: The host does not resolve, or only ipc is offered or allowed and its path is not valid here.
    """
    offers = _offers(advertised)
    tcp = offers.get("tcp")
    ipc = offers.get("ipc")
    gateway = offers.get("gateway", "")

    # An ipc path is valid only on the host, and for the user, that its fingerprint names.
    if ipc and (tcp is None or config.transport is not TransportName.TCP):
        path, _, fingerprint = ipc.removeprefix("ipc://").partition("#")
        if fingerprint in ("", host_fingerprint()) and Path(path).exists():
            return f"ipc://{path}"

    # A gateway offer without a host is a route at the launcher's gateway, which is at the scheduler's address.
    if gateway.startswith(f"{GATEWAY}/") and (config.gateway or not is_loopback(config.root_uri)):
        return join_gateway(config.root_uri, config.root_port, gateway.rpartition("/")[2])
    if gateway and tcp is None:
        return gateway

    if tcp is None or (ipc and config.transport is TransportName.IPC):
        raise AddressError(
            f"{advertised!r} cannot be reached by ipc: it is on another host, is in another network namespace, or "
            "belongs to another user. Set KVSTORE_TRANSPORT=auto or tcp in every process.",
            address=advertised,
            role=config.role.value,
        )
    host, port = split_tcp(tcp)
    return join_tcp(resolve(host, config.role), port)


def host_name(advertised: str) -> str:
    """Return the host name in an advertised tcp endpoint, or '' if there is none or the host is already numeric."""
    host = _offers(advertised).get("tcp", "").removeprefix("tcp://").rpartition(":")[0]
    return "" if _has_ip_property(host, "version") else host


def own_gateway(advertised: str) -> str:
    """Return the endpoint of a server's own gateway, or '' if it offers none or only its launcher's."""
    gateway = _offers(advertised).get("gateway", "")
    return "" if gateway.startswith(f"{GATEWAY}/") else gateway


def _offers(advertised: str) -> dict[str, str]:
    """Split advertised endpoints at '|', and return them by scheme: "tcp", "ipc" or "gateway"."""
    return {offer.partition("://")[0]: offer for offer in advertised.split("|")}


def is_on_this_machine(advertised: str) -> bool:
    """Return whether the advertised endpoints end with an ipc socket of this host, network namespace and user."""
    return advertised.endswith(f"#{host_fingerprint()}")


def is_on_another_host(advertised: str, config: Config) -> bool:
    """Return whether the server with these advertised endpoints is on another host or network namespace.

    Its fingerprint decides, if it has one: behind a gateway or an ssh tunnel, a distant server has a loopback address.
    Otherwise its address decides, and an unreachable server counts as remote.
    """
    # A fingerprint that starts with '?' is unknown, so two of those cannot be compared.
    ours = host_fingerprint()
    theirs = _offers(advertised).get("ipc", "").partition("#")[2]
    if theirs and not (theirs.startswith("?") and ours.startswith("?")):
        return theirs.rpartition("-")[0] != ours.rpartition("-")[0]  # This ignores the user id.

    try:
        endpoint = choose_endpoint(advertised, config)
        if not endpoint.startswith("tcp://"):
            return endpoint.startswith(GATEWAY)
        host, port = split_tcp(endpoint)

        # If the local end of the route to a host is that host, it is this machine.
        return not is_loopback(host) and _local_address_towards(host, int(port)) != host
    except AddressError, OSError:  # The link reports this error later.
        return True


def resolve(host: str, role: Role, variable: str = "") -> str:
    """Return a host's numeric address without brackets, preferring IPv4, as the peers of 'localhost' expect.

    Raises AddressError if the name does not resolve. `role` and `variable` appear only in its message.
    """
    try:
        entries = socket.getaddrinfo(_bare(host), None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        source = f"{variable} " if variable else ""
        raise AddressError(
            f"{role}: {source}{host!r} is not an address and the name does not resolve ({error})",
            address=host,
            role=role.value,
        ) from error

    # Each entry begins with its family, and ends with the socket address, whose first item is the host.
    return str(min(entries, key=lambda entry: entry[0] != socket.AF_INET)[4][0])


@functools.cache
def host_fingerprint() -> str:
    """Return a string that identifies this boot, network namespace and user, or '?' + process id if unknown."""
    try:
        return f"{_BOOT_ID.read_text().strip()}-{_NETWORK_NAMESPACE.stat().st_ino}-{os.getuid()}"
    except OSError:
        return f"?{os.getpid()}"


def is_loopback(host: str) -> bool:
    """Return whether `host` is a loopback address or 'localhost'.

    Other names are not resolved, and give False.
    """
    return _bare(host).lower() == "localhost" or _has_ip_property(host, "is_loopback")


def join_tcp(host: str, port: str) -> str:
    """Return the tcp endpoint of a host and port, with IPv6 in brackets: ('::1', '80') -> 'tcp://[::1]:80'."""
    host = _bare(host)
    return f"tcp://[{host}]:{port}" if ":" in host else f"tcp://{host}:{port}"


def split_tcp(endpoint: str) -> tuple[str, str]:
    """Split a tcp endpoint into host and port: 'tcp://[::1]:80' -> ('::1', '80'). Raises AddressError if malformed."""
    host, colon, port = endpoint.removeprefix("tcp://").rpartition(":")
    if not endpoint.startswith("tcp://") or not colon or not host or not port:
        raise AddressError(f"{endpoint!r} is not of the form tcp://HOST:PORT", address=endpoint)
    return _bare(host), port


def join_gateway(host: str, port: int | str, name: str) -> str:
    """Return the endpoint of a route at a gateway: ('::1', 80, 'server') -> 'gateway://[::1]:80/server'."""
    return f"{GATEWAY}{join_tcp(host, str(port)).removeprefix('tcp://')}/{name}"


def split_gateway(endpoint: str) -> tuple[tuple[str, int], str]:
    """Split a gateway endpoint into address and route: 'gateway://[::1]:80/server' -> (('::1', 80), 'server').

    Raises AddressError if it is malformed.
    """
    match = re.fullmatch(rf"{GATEWAY}(.+):([0-9]{{1,5}})/([\w.-]{{1,64}})", endpoint, re.ASCII)
    if match is None or int(match[2]) > 65535:
        raise AddressError(f"{endpoint!r} is not of the form {GATEWAY}HOST:PORT/NAME", address=endpoint)
    return (_bare(match[1]), int(match[2])), match[3]


def parse_ports(text: str, setting: str = "port") -> range:
    """Parse a port or an inclusive range of ports: '9000' -> range(9000, 9001), '9000-9010' -> range(9000, 9011).

    Raises ParameterError, which names `setting`, for any other text or a port above 65535.
    """
    first, dash, last = text.partition("-")
    last = last if dash else first
    is_numeric = first.isdecimal() and last.isdecimal() and first.isascii() and last.isascii()
    if not is_numeric or int(last) > 65535 or int(first) > int(last) or (dash and int(first) == 0):
        allowed = "a port like 9000, a range like 9000-9010, or 0 for any"
        raise wrong_parameter(ENVIRONMENT[setting], setting, text, allowed)
    return range(int(first), int(last) + 1)


def _allowed(host: str, config: Config) -> str:
    """Return `host` if this process may listen on it, and otherwise raise AddressError.

    An address other than loopback needs a secret or `insecure`.
    """
    if _may_listen_externally(config) or _has_ip_property(host, "is_loopback"):
        return host
    raise AddressError(
        f"{config.role}: {host} is not a loopback address, and anyone who can reach the port could read and modify the "
        "job. Set KVSTORE_SECRET to the same value in all processes of the job, or pass --insecure "
        "(KVSTORE_INSECURE=1) if the network is trusted.",
        address=host,
        role=config.role.value,
    )


def _may_listen_externally(config: Config) -> bool:
    """Return whether this process may listen beyond loopback, because the job has a secret or is `insecure`."""
    return config.insecure or bool(config.secret)


def _local_address_towards(numeric: str, port: int) -> str:
    """Return this machine's address on the route to the host `numeric`. Raises OSError if there is no route."""
    with socket.socket(_family(numeric), socket.SOCK_DGRAM) as probe:
        probe.connect((numeric, port))  # This picks the route. UDP sends nothing here.
        return str(probe.getsockname()[0])


def _available() -> str:
    """Return the text 'interfaces: ...' with this machine's interfaces and their addresses, for error messages."""
    return f"interfaces: {describe(interfaces())}"


def _family(numeric: str) -> socket.AddressFamily:
    """Return AF_INET6 for a numeric IPv6 address, and otherwise AF_INET."""
    return socket.AF_INET6 if ":" in numeric else socket.AF_INET


def _bare(host: str) -> str:
    """Return a host without surrounding whitespace and IPv6 brackets."""
    return host.strip().removeprefix("[").removesuffix("]")


def _has_ip_property(host: str, property_name: str) -> bool:
    """Return whether `host` is a numeric address whose `ipaddress` property, such as "is_loopback", is true."""
    try:
        return bool(getattr(ipaddress.ip_address(_bare(host)), property_name))
    except ValueError:  # It is a host name.
        return False


_SIOCGIFADDR = 0x8915
"""The ioctl that reads an interface's IPv4 address into bytes 20 to 23 of a struct ifreq."""
_IF_INET6 = Path("/proc/net/if_inet6")


def interfaces() -> dict[str, list[str]]:
    """Return the addresses of each network interface by its name: IPv4, then IPv6, with scoped link-local ones last."""
    import fcntl  # Windows has no fcntl, but imports this module for the DDP hook.

    by_name: dict[str, list[str]] = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            by_name[name] = []
            with contextlib.suppress(OSError):  # It has no IPv4 address, or this is not Linux.
                # The request is a struct ifreq that holds the interface's name, of at most 15 bytes.
                answer = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("256s", name.encode()[:15]))
                by_name[name].append(socket.inet_ntoa(answer[20:24]))

    lines = _IF_INET6.read_text().splitlines() if _IF_INET6.exists() else []  # The kernel may lack IPv6.
    for digits, _index, _prefix, _scope, _flags, name in map(str.split, lines):
        address = ipaddress.IPv6Address(int(digits, 16))
        by_name.setdefault(name, []).append(f"{address}%{name}" if address.is_link_local else str(address))
    return {name: sorted(addresses, key=lambda text: "%" in text) for name, addresses in by_name.items()}


def interface_address(name: str, family: int = socket.AF_INET) -> str:
    """Return an address of the interface `name`, preferring the `family` socket.AF_INET or AF_INET6.

    Raises AddressError, which lists the available interfaces, if it does not exist or has no address.
    """
    known = interfaces()
    addresses = known.get(name, [])
    if not addresses:
        trouble = "has no address" if name in known else "does not exist"
        raise AddressError(
            f"interface {name!r} (DMLC_INTERFACE) {trouble}; available: {describe(known)}. "
            f"Or set DMLC_NODE_HOST to this machine's address.",
            interface=name,
        )

    matching = [address for address in addresses if (":" in address) == (family == socket.AF_INET6)]
    return (matching or addresses)[0]


def describe(known: dict[str, list[str]]) -> str:
    """Format a result of `interfaces` for messages, as in 'lo (127.0.0.1, ::1), eth0 (10.0.0.2)'."""
    return ", ".join(f"{name} ({', '.join(addresses) or 'no address'})" for name, addresses in known.items()) or "none"
