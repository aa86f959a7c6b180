"""Reads `--hosts` and `--hostfile`, and assigns ranks to the hosts."""

from __future__ import annotations

import codecs
import ipaddress
import re
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from kvstore.errors import ConfigError
from kvstore.server.launch.address import local_address
from kvstore.server.launch.output import counted

# ssh may put a user or host into a shell command (ProxyCommand), so neither has special characters or begins with '-'.
_ENTRY = re.compile(
    r"(?:(?P<user>\w[\w.@+-]*)@)?(?:\[(?P<ipv6>[0-9a-fA-F.]*:[0-9a-fA-F:.]*(?:%[\w.-]+)?)\]|(?P<name>\w[\w.+/-]*))"
    r"(?:(?::|\s+slots\s*=\s*)(?P<slots>[0-9]{1,9}))?"
)
_FORMS = "HOST, USER@HOST, HOST:SLOTS, 'HOST slots=SLOTS' or [IPV6]:SLOTS"


@dataclass(frozen=True)
class Host:
    """One entry. `slots`: the most workers that it runs; None if the entry does not say."""

    name: str
    user: str = ""
    slots: int | None = None

    @property
    def destination(self) -> str:
        """The argument for ssh."""
        return f"{self.user}@{self.name}" if self.user else self.name


@dataclass(frozen=True)
class Slot:
    """A remote worker. `local_workers`: the number of workers on its host."""

    destination: str
    rank: int
    local_rank: int
    local_workers: int

    def __str__(self) -> str:
        return f"worker {self.rank} on {self.destination}"


@dataclass(frozen=True)
class Placement:
    """`workers`: how many there are in all. `unused`: the hosts that get none."""

    workers: int
    remote: tuple[Slot, ...] = ()
    unused: tuple[str, ...] = ()


def parse_hosts(text: str) -> list[Host]:
    """Read the comma-separated value of `--hosts`. Raises ConfigError."""
    hosts = [_parse(entry.strip(), "--hosts") for entry in text.split(",") if entry.strip()]
    if not hosts:
        raise ConfigError(f"--hosts {text!r} names no host. Example: --hosts a,b")
    return hosts


def read_hostfile(path: str) -> list[Host]:
    """Read a file with one host per line; `#` starts a comment. Raises ConfigError."""
    try:
        data = Path(path).expanduser().read_bytes()
    except OSError as error:
        raise ConfigError(f"cannot read --hostfile {path}: {error.strerror}") from error
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    lines = data.decode("utf-16" if is_utf16 else "utf-8-sig", errors="replace").splitlines()
    entries = enumerate((line.partition("#")[0].strip() for line in lines), 1)
    hosts = [_parse(entry, f"{path}, line {number}") for number, entry in entries if entry]
    if not hosts:
        raise ConfigError(f"--hostfile {path} names no host. Write one per line, as {_FORMS}")
    return hosts


def is_this_machine(host: Host) -> bool:
    """Return whether a host needs no ssh: it has no user, and is `localhost` or this machine's name or address."""
    if host.user:
        return False
    try:
        ipaddress.ip_address(host.name)
    except ValueError:  # it may be an alias of ssh, so it is not resolved
        own = socket.gethostname().lower()
        return host.name.lower() in ("localhost", own, own.partition(".")[0])
    return bool(local_address(host.name))


def place(hosts: Sequence[Host], workers: int | None) -> Placement:
    """Assign ranks: to this machine first, then to the other hosts in order. `workers` defaults to all slots.

    If any entry has slots, the hosts are filled in order, as in Horovod. Otherwise the workers are spread evenly, as in
    MXNet. Raises ConfigError: there are too few slots.
    """
    slots = [host.slots or 1 for host in hosts]
    workers = sum(slots) if workers is None else workers
    if not 1 <= workers <= 4096:
        raise ConfigError(f"workers is {workers}, must be between 1 and 4096")
    if all(host.slots is None for host in hosts):
        slots = [len(range(index, workers, len(hosts))) for index in range(len(hosts))]
    elif workers > sum(slots):
        raise ConfigError(
            f"-n is {workers}, but the hosts have {counted(sum(slots), 'slot')}: omit -n, or add slots, as in HOST:4"
        )
    counts, left = {"": 0}, workers  # by destination; "" is this machine
    for host, most in zip(hosts, slots, strict=True):
        destination = "" if is_this_machine(host) else host.destination
        counts[destination] = counts.get(destination, 0) + min(most, left)
        left -= min(most, left)
    order = [(destination, index) for destination, count in counts.items() for index in range(count)]
    remote = (Slot(name, rank, index, counts[name]) for rank, (name, index) in enumerate(order) if name)
    unused = (host.destination for host in hosts if not counts["" if is_this_machine(host) else host.destination])
    return Placement(workers, tuple(remote), tuple(dict.fromkeys(unused)))


def _parse(entry: str, source: str) -> Host:
    found = _ENTRY.fullmatch(entry)
    if not found:
        raise ConfigError(f"{source}: {entry!r} is not a host. Write {_FORMS}; ports go into ~/.ssh/config")
    if found["slots"] and not int(found["slots"]):
        raise ConfigError(f"{source}: {entry!r} has no slots; give it at least 1, or remove it")
    return Host(found["ipv6"] or found["name"], found["user"] or "", int(found["slots"]) if found["slots"] else None)
