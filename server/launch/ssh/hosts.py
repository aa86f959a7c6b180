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
from kvstore.server.launch.processes.output import counted
from kvstore.server.launch.remote.address import local_address

# ssh may put a user or host into a shell command (ProxyCommand), so neither has special characters or begins with '-'.
_HOST = re.compile(
    r"(?:(?P<user>\w[\w.@+-]*)@)?(?:\[(?P<ipv6>[0-9a-fA-F.]*:[0-9a-fA-F:.]*(?:%[\w.-]+)?)\]|(?P<name>\w[\w.+/-]*))"
    r"(?::(?P<number>[0-9]{1,9}))?"
)
_RANGES = re.compile(r"\[([0-9]{1,9}(?:-[0-9]{1,9})?(?:,[0-9]{1,9}(?:-[0-9]{1,9})?)*)\]")
"""Matches the ranges in Slurm's host lists, as in gpu[01-04,07]."""
_COMMA = re.compile(r",(?![^\[\]]*\])")
"""Matches a comma outside of brackets."""
_FORMS = "HOST, USER@HOST, HOST:SLOTS, 'HOST slots=SLOTS' or [IPV6]:SLOTS"
_PORTS = "give ssh's port with --ssh-command 'ssh -p {}', or for each host in ~/.ssh/config"
_MAX_WORKERS = 4096
_MAX_SLOTS_AFTER_COLON = 256
"""The largest N in a host file's HOST:N that counts as slots. A larger one may be a port."""
_SMALL_PORTS = (22, 222)
"""The small N in a host file's HOST:N that are ambiguous: MXNet reads N as ssh's port, and MPICH as slots."""


@dataclass(frozen=True)
class Host:
    """One host from `--hosts` or `--hostfile`. `slots` is its maximum number of workers, or None if not given."""

    name: str
    user: str = ""
    slots: int | None = None

    @property
    def destination(self) -> str:
        """The argument for ssh: 'USER@NAME', or only the name if there is no user."""
        return f"{self.user}@{self.name}" if self.user else self.name


@dataclass(frozen=True)
class HostSlot:
    """The place of one worker on another host: its ssh destination and its ranks.

    `local_workers` is the number of workers on that host.
    """

    destination: str
    rank: int
    local_rank: int
    local_workers: int

    def __str__(self) -> str:
        return f"worker {self.rank} on {self.destination}"


@dataclass(frozen=True)
class HostPlacement:
    """The assignment of a job's workers to hosts.

    Attributes:
        workers: The total number of workers, including those on this machine.
        remote: The workers on other hosts.
        unused: The hosts that get no worker.
    """

    workers: int
    remote: tuple[HostSlot, ...] = ()
    unused: tuple[str, ...] = ()


def parse_hosts(text: str) -> list[Host]:
    """Parse the comma-separated value of `--hosts`, expanding ranges. Raises `ConfigError` if it is invalid."""
    hosts = [host for entry in _COMMA.split(text) if entry.strip() for host in _parse(entry.strip(), "--hosts")]
    if not hosts:
        raise ConfigError(f"--hosts {text!r} names no host. Example: --hosts a,b")
    return hosts


def read_hostfile(path: str) -> list[Host]:
    """Return the hosts in a file with one entry per line, in which `#` starts a comment.

    Raises `ConfigError` if the file cannot be read, has an invalid entry, or names no host.
    """
    try:
        data = Path(path).expanduser().read_bytes()
    except OSError as error:
        raise ConfigError(f"cannot read --hostfile {path}: {error.strerror}") from error

    hosts = []
    for number, line in enumerate(_decoded(data).splitlines(), 1):
        text = line.partition("#")[0].strip()
        # Only Slurm's lists are split. Other commas may separate the columns of a table, such as a name and an address.
        entries = _COMMA.split(text) if _RANGES.search(text) else [text]
        hosts += [
            host
            for entry in entries
            if entry.strip()
            for host in _parse(entry.strip(), f"{path}, line {number}", in_file=True)
        ]

    if not hosts:
        raise ConfigError(f"--hostfile {path} names no host. Write one per line, as {_FORMS}")
    return hosts


def is_this_machine(host: Host) -> bool:
    """Return whether a host needs no ssh: it has no user, and is `localhost` or this machine's name or address.

    A name is only compared with the full and the short hostname, and never resolved, since it may be an alias of ssh. A
    numeric address is tested with `local_address`.
    """
    if host.user:
        return False
    try:
        ipaddress.ip_address(host.name)
    except ValueError:  # A name may be an alias of ssh, so it is not resolved.
        hostname = socket.gethostname().lower()
        return host.name.lower() in ("localhost", hostname, hostname.partition(".")[0])
    return bool(local_address(host.name))


def place(hosts: Sequence[Host], workers: int | None) -> HostPlacement:
    """Distribute `workers` over `hosts`, with the lowest ranks on this machine and the others in host order.

    `workers` defaults to the number of slots. If any entry has slots, the hosts are filled in order, as in Horovod.
    Otherwise the workers are spread evenly, as in MXNet. Raises `ConfigError` if there are too few slots, or if
    `workers` is out of range.
    """
    slots = [host.slots or 1 for host in hosts]
    workers = sum(slots) if workers is None else workers
    if not 1 <= workers <= _MAX_WORKERS:
        raise ConfigError(f"workers is {workers}, must be between 1 and {_MAX_WORKERS}")

    # Without slots, each host gets as many workers as dealing them out in turn would give it.
    if all(host.slots is None for host in hosts):
        slots = [len(range(index, workers, len(hosts))) for index in range(len(hosts))]
    elif workers > sum(slots):
        raise ConfigError(
            f"-n is {workers}, but the hosts have {counted(sum(slots), 'slot')}: omit -n, or add slots, as in HOST:4"
        )

    # Count the workers by destination, where "" is this machine.
    counts = {"": 0}
    unplaced = workers
    for host, host_slots in zip(hosts, slots, strict=True):
        destination = "" if is_this_machine(host) else host.destination
        counts[destination] = counts.get(destination, 0) + min(host_slots, unplaced)
        unplaced -= min(host_slots, unplaced)

    # The position in `order` is the rank, and this machine comes first.
    order = [(destination, index) for destination, count in counts.items() for index in range(count)]
    remote = (HostSlot(name, rank, index, counts[name]) for rank, (name, index) in enumerate(order) if name)
    unused = (host.destination for host in hosts if not counts["" if is_this_machine(host) else host.destination])
    return HostPlacement(workers, tuple(remote), tuple(dict.fromkeys(unused)))


def _decoded(data: bytes) -> str:
    """Decode a host file as UTF-8, or as UTF-16 or UTF-32 if its first bytes show that, and drop byte order marks."""
    if data.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        encoding = "utf-32"
    elif data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        encoding = "utf-16"

    # Without a byte order mark, the zero byte of the first ASCII character shows UTF-16 and its byte order.
    elif 0 in data[:2]:
        encoding = "utf-16-le" if data[0] else "utf-16-be"
    else:
        encoding = "utf-8"

    # Concatenated files have byte order marks in the middle.
    return data.decode(encoding, errors="replace").replace("\ufeff", "")


def _parse(entry: str, source: str, in_file: bool = False) -> list[Host]:
    """Return the hosts of one entry, which are several if it has a range.

    Raises `ConfigError`, whose message names `source`. `in_file` says that the entry comes from a host file.
    """
    address, *words = re.sub(r"\s*=\s*", "=", entry).split()
    try:
        return [_host(name, words, in_file) for name in _expanded(address)]
    except ValueError as error:
        raise ConfigError(f"{source}: {entry!r} {error}") from None


def _expanded(address: str) -> list[str]:
    """Expand the Slurm-style ranges in `address`, so that 'gpu[09-10]' gives gpu09 and gpu10.

    Raises `ValueError` for a backward range or too many hosts. Its message continues a sentence about the entry.
    """
    # The split alternates between the contents of a bracket and the text after it.
    first, *rest = _RANGES.split(address)
    names = [first]
    for ranges, suffix in zip(rest[::2], rest[1::2], strict=True):
        numbers: list[str] = []
        for part in ranges.split(","):
            low, _, high = part.partition("-")
            span = range(int(low), int(high or low) + 1)
            if not span:
                raise ValueError(f"has the range {part}, which runs backwards")
            if len(names) * (len(numbers) + len(span)) > _MAX_WORKERS:
                raise ValueError(f"names more than {_MAX_WORKERS} hosts")

            # The lower bound's number of digits sets the padding with zeros.
            numbers += [str(number).zfill(len(low)) for number in span]
        names = [name + number + suffix for name in names for number in numbers]
    return names


def _host(address: str, words: Sequence[str], in_file: bool) -> Host:
    """Parse `address`, which is [USER@]HOST[:SLOTS], and the attribute `words` after it into a `Host`.

    Raises `ValueError` if they are invalid or, in a host file, if the number after the colon may be a port. Its message
    continues a sentence about the entry.
    """
    # If the address is malformed, guess the mistake for the message.
    match = _HOST.fullmatch(address)
    if not match:
        if "," in address or ";" in address:
            raise ValueError(f"has several fields. Write one host per line, as {_FORMS}")
        if re.fullmatch(r"[0-9a-fA-F]*:[0-9a-fA-F]*:[0-9a-fA-F:.]*(%.+)?", address.rpartition("@")[2]):
            raise ValueError("looks like an IPv6 address, which needs brackets: [IPV6] or [IPV6]:SLOTS")
        raise ValueError(f"is not a host. Write {_FORMS}; {_PORTS.format('PORT')}")

    # The slots may be given as an attribute or after a colon, but not both.
    slots = _slots(words)
    if match["number"]:
        number = int(match["number"])
        name = address.rpartition(":")[0]
        if slots is not None:
            raise ValueError(f"gives the slots twice. If {number} is a port, {_PORTS.format(number)}")
        if in_file and (number in _SMALL_PORTS or number > _MAX_SLOTS_AFTER_COLON):
            raise ValueError(
                f"may mean port {number}, as in MXNet, or {number} slots. For a port, write {name!r} and "
                f"{_PORTS.format(number)}. For slots, write '{name} slots={number}'"
            )
        slots = number

    if slots == 0:
        raise ValueError("has no slots; give it at least 1, or remove it")
    return Host(match["ipv6"] or match["name"], match["user"] or "", slots)


def _slots(words: Sequence[str]) -> int | None:
    """Return the number of slots that the `words` after a host give, or None if they give none.

    Only `slots=N` and `max_slots=N` are allowed, and anything else raises `ValueError`. As in Open MPI, `slots`
    defaults to `max_slots`.
    """
    counts: dict[str, int] = {}
    for word in words:
        written_name, is_attribute, value = word.partition("=")
        name = written_name.lower().replace("-", "_")
        if not is_attribute and word.isdecimal():
            raise ValueError(f"has a number without a name. If it counts slots, write slots={word}")
        if not is_attribute:
            raise ValueError(f"has more than one name, as a line of /etc/hosts does. Give each host once, as {_FORMS}")
        if name == "port":
            raise ValueError(f"has a port: remove it, and {_PORTS.format(value)}")
        if name not in ("slots", "max_slots"):
            raise ValueError(f"has {written_name}=, which is not supported. Only slots= and max_slots= are")
        if name in counts or not re.fullmatch(r"[0-9]{1,9}", value):
            raise ValueError(f"needs one whole number for {written_name}=")
        counts[name] = int(value)

    slots = counts.get("slots", counts.get("max_slots"))
    if slots is not None and slots > counts.get("max_slots", slots):
        raise ValueError("has more slots than max_slots")
    return slots
