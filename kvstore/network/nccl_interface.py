"""Finds the network interface that the user has chosen for NCCL, which the DDP hook's own connections use too."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from kvstore.config import Config
from kvstore.errors import AddressError
from kvstore.network.addresses import advertised_host, interfaces, is_loopback

VARIABLE = "NCCL_SOCKET_IFNAME"
SYSTEM_FILE = Path("/etc/nccl.conf")


def nccl_interface() -> str:
    """Return an interface that NCCL_SOCKET_IFNAME allows, or '' if it is not set or allows none.

    The setting comes from the environment or from NCCL's configuration files. Only interfaces with an address count.

    Among several, it prefers the one on the route to MASTER_ADDR, since the other ranks are known to be reachable
    there. Loopback comes last.
    """
    setting = _read_setting(os.environ)
    if not setting:
        return ""

    addresses_of = interfaces()
    with_address = [name for name, addresses in addresses_of.items() if addresses]
    allowed = _select(setting, with_address)

    # False sorts first, so loopback loses even if it is on the route. On the master itself that route may be loopback,
    # which other machines cannot use.
    route_address = _address_towards_master()
    return min(
        allowed,
        key=lambda name: (is_loopback(addresses_of[name][0]), route_address not in addresses_of[name]),
        default="",
    )


def _select(setting: str, names: list[str]) -> list[str]:
    """Return the interface `names` that a value of NCCL_SOCKET_IFNAME allows.

    The value is a comma-separated list of prefixes. A leading '^' excludes them instead, and a following '=' makes them
    exact names.
    """
    excludes = setting.startswith("^")
    setting = setting.removeprefix("^")
    is_exact = setting.startswith("=")
    # NCCL allows a port after each entry, and ignores it for sockets.
    entries = [entry.partition(":")[0] for entry in setting.removeprefix("=").split(",") if entry]

    listed = []
    for entry in entries:
        listed += [name for name in names if name == entry or (not is_exact and name.startswith(entry))]
    if excludes:
        return [name for name in names if name not in listed]
    return listed


def _read_setting(environment: Mapping[str, str]) -> str:
    """Return NCCL_SOCKET_IFNAME as NCCL reads it: from the environment, the user's file or the system's, or ''."""
    if VARIABLE in environment:
        return environment[VARIABLE]

    user_file = environment.get("NCCL_CONF_FILE") or "~/.nccl.conf"
    for path in (Path(user_file), SYSTEM_FILE):
        with suppress(OSError, RuntimeError):  # There is no such file, or no home directory.
            for line in path.expanduser().read_text(errors="replace").splitlines():
                name, _, value = line.partition("=")
                if name == VARIABLE:
                    return value
    return ""


def _address_towards_master() -> str:
    """Return this machine's address on the route to MASTER_ADDR, or '' if that cannot be determined.

    Without MASTER_ADDR, the result is 127.0.0.1.
    """
    with suppress(AddressError):
        # Without `insecure`, this machine's own name would resolve to loopback. No socket listens with this setting.
        return advertised_host(Config(root_uri=os.environ.get("MASTER_ADDR", ""), insecure=True))
    return ""
