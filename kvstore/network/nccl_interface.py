"""The network interface that the user has chosen for NCCL. The hook's own connections use it too."""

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

    Of several, that is the one on the route to MASTER_ADDR, since the other ranks are known to be reachable there.
    """
    setting = _read_setting(os.environ)
    if not setting:
        return ""
    known = interfaces()
    allowed = _select(setting, [name for name, addresses in known.items() if addresses])
    route = _address_towards_master()
    # On the master itself that route may be loopback, which other machines cannot use.
    return min(allowed, key=lambda name: (is_loopback(known[name][0]), route not in known[name]), default="")


def _select(setting: str, names: list[str]) -> list[str]:
    """Apply a list of prefixes. A leading '^' makes it a list to exclude, and then '=' one of exact names."""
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
    """NCCL takes a variable from the environment, else from the user's file, else from the system's."""
    if VARIABLE in environment:
        return environment[VARIABLE]
    user_file = environment.get("NCCL_CONF_FILE") or "~/.nccl.conf"
    for path in (Path(user_file), SYSTEM_FILE):
        with suppress(OSError, RuntimeError):  # there is no such file, or no home directory
            for line in path.expanduser().read_text(errors="replace").splitlines():
                name, _, value = line.partition("=")
                if name == VARIABLE:
                    return value
    return ""


def _address_towards_master() -> str:
    with suppress(AddressError):
        # Without `insecure`, this machine's own name would stand for loopback. Nothing listens because of it.
        return advertised_host(Config(root_uri=os.environ.get("MASTER_ADDR", ""), insecure=True))
    return ""
