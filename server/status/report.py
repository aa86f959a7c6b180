"""Prints the tables of `gradkv status`, `check` and `codecs`: a job's processes and keys, findings, and codecs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

import msgspec
import numpy as np
from rich.table import Table

from kvstore.compression.codec import Codec, Params
from kvstore.compression.registry import (
    allowed_for_pulls,
    codec_named,
    known_names,
    label,
    params_to_strings,
    parse_params,
)
from kvstore.errors import ConfigError, to_wire
from kvstore.network.messages import Status
from kvstore.network.messages.gossip import GossipStatus
from kvstore.optimizer.spec import spec_from_json
from kvstore.runtime.roster import SlotState
from kvstore.server.launch.processes.output import counted, name
from kvstore.server.status.ask import Finding, JobStatus
from kvstore.server.tables import console, percentage, plain, ratio, size, table
from kvstore.shared_types import Role
from kvstore.validation import allowed_values, fields_of

_SHOWN = 32
"""Up to this number of workers, every gossip link is shown as a character. Above it, fast links are counted."""
_SELF, _UNKNOWN, _UNREACHABLE, _SLOW, _FAST = "-?x.#"


def print_status(job: JobStatus, *, keys: bool) -> None:
    """Print tables of the job's processes, servers and settings, and with `keys` also of every key.

    A gossip job gets a table of its workers and links instead.
    """
    terminal = console()
    if job.scheduler.gossip is not None:
        terminal.print(_gossip_workers(job.scheduler, job.scheduler.gossip))
        terminal.print("\n".join(_gossip_summary(job.scheduler.gossip)))
        return

    terminal.print(_processes(job.scheduler))
    for process in sorted(job.scheduler.processes, key=lambda process: process.rank):
        if process.report and process.report.left_out:
            terminal.print(f"warning: {process.report.left_out.describe(process.rank)}")

    if not job.servers:
        return
    terminal.print("")
    terminal.print(_servers(job))
    terminal.print("\n".join([*_remarks(job), "", *_settings(job)]))
    if any(answer.staleness for answer in job.answers.values()):
        terminal.print("")
        terminal.print(_staleness(job))
    if keys:
        terminal.print("")
        terminal.print(_keys(job))


def status_json(job: JobStatus) -> str:
    """Return the job's status as one JSON object, with `scheduler`, and `servers` by rank.

    A server that did not answer is an object with only an `error`.
    """
    servers = {
        str(rank): answer if isinstance(answer, Status) else {"error": to_wire(answer)[1]}
        for rank, answer in job.servers.items()
    }
    return msgspec.json.encode(_named({"scheduler": job.scheduler, "servers": servers})).decode()


def _named(value: Any) -> Any:
    """Recursively convert messages in `value` into dictionaries with field names, which some omit on the wire.

    The per-key columns of a `Status` become a list of rows under "keys".
    """
    if isinstance(value, Status):
        value = msgspec.structs.asdict(value) | {"keys": _key_rows(value)}
        del value["per_key"]
    if isinstance(value, msgspec.Struct):
        value = msgspec.structs.asdict(value)
    if isinstance(value, dict):
        return {field: _named(inner) for field, inner in value.items()}
    return [_named(inner) for inner in value] if isinstance(value, list) else value


def print_findings(findings: Sequence[Finding]) -> None:
    """Print an "ok" or "FAIL" line for each finding, followed by its hint if it has one."""
    terminal = console()
    for finding in findings:
        mark = "[green]ok  [/]" if finding.ok else "[red]FAIL[/]"
        terminal.print(mark, end=" ", markup=True)
        terminal.print(f"{name(finding.role, finding.rank)}: {plain(finding.text)}", soft_wrap=True)
        if finding.hint:
            terminal.print(f"     {plain(finding.hint)}", soft_wrap=True)


def print_codecs() -> None:
    """Print tables of all registered codecs, of their own parameters, and of the parameters that all share."""
    codecs = table("Codecs, with their maximum bits per element", ("type", "bits", "description"))
    special = table("Codec-specific parameters", ("type", "parameter", "default", "allowed"))
    common = table("Common parameters", ("parameter", "default", "allowed"))

    # The parameters of the codec `none` are those that all codecs share.
    shared = _parameters(codec_named("none").params)
    for row in shared:
        common.add_row(*row)

    # The bits per element are those of a float32 matrix of 1024 x 1024. A codec is named only in its first row of
    # parameters.
    for codec_name in known_names():
        codec = codec_named(codec_name)
        bits = 8 * codec.key_bytes((1024, 1024), np.dtype(np.float32)) / 1024**2
        summary = (type(codec).__doc__ or "").strip().partition("\n")[0]
        codecs.add_row(codec_name, f"{bits:.2f}", f"{plain(summary)} ({_properties(codec)})")
        for number, row in enumerate(row for row in _parameters(codec.params) if row not in shared):
            special.add_row("" if number else codec_name, *map(plain, row))

    console().print(
        "The type auto selects the codec balanced, with 2 bits per element for both pushes and pulls. "
        "A store compresses nothing until you set a codec.\n"
    )
    console().print(codecs, "", special, "", common)


def _parameters(defaults: Params) -> list[tuple[str, str, str]]:
    """Return the name, the default and the allowed values of each parameter of a codec.

    All three are texts. The defaults are the values in `defaults`, and the parameters that all codecs share are
    included.
    """
    texts = params_to_strings(defaults)
    allowed = {field.name: allowed_values(field.type) for field in fields_of(type(defaults))}
    allowed["pull"] = allowed_for_pulls()
    return [(field, texts.get(field, ""), values) for field, values in allowed.items()]


def _properties(codec: Codec) -> str:
    """Return the codec's properties as a comma-separated text, such as "biased, error feedback"."""
    properties = {
        "unbiased": codec.unbiased,
        "biased": not codec.unbiased,
        "contraction": codec.contraction,
        "linear": codec.linear,
        "whole key": codec.unit == "key",
        "error feedback": codec.feedback,
        "accumulates what it sends": codec.accumulates,
    }
    return ", ".join(text for text, holds in properties.items() if holds)


def _processes(status: Status) -> Table:
    """Return the table of the job's processes, with a row that counts the missing ones of each role."""
    processes = [process for process in status.processes if process.state != SlotState.VACANT]
    vacant = len(status.processes) - len(processes)
    counts = {Role.SERVER: status.num_servers, Role.WORKER: status.num_workers - vacant}
    title = f"Job {plain(status.job)}: {', '.join(counted(count, role) for role, count in reversed(counts.items()))}"
    if vacant:
        title += f", {counted(vacant, 'vacant slot')}"

    shown = table(title, ("process", "state", "last seen", "host", "pid", "address"))
    for process in sorted(processes, key=lambda process: (process.role, process.rank)):
        seen = f"{process.age:.1f} s ago"
        pid = str(process.pid)
        endpoint = process.endpoint.partition("|")[0]  # what follows is a socket for processes of the same host
        shown.add_row(name(process.role, process.rank), *map(plain, (process.state, seen, process.host, pid, endpoint)))

    # The processes that the job expects, but that have not registered, get one row per role.
    for role, count in counts.items():
        if missing := count - sum(process.role == role for process in processes):
            shown.add_row(counted(missing, role), "missing")
    return shown


def _servers(job: JobStatus) -> Table:
    """Return the table of the servers that answered, with each one's keys, rounds, traffic and compression ratio."""
    columns = ("keys", "elements", "rounds", "original", "received", "ratio", "nonzero", "pulled")
    shown = table("Servers", ("server",), columns)
    for rank, answer in job.answers.items():
        totals = answer.totals
        raw = totals.get("raw_bytes", 0)
        received = totals.get("received_bytes", 0)
        counts = (str(totals.get(column, 0)) for column in ("keys", "elements", "rounds"))
        shares = ratio(raw, received), percentage(totals.get("sent_share", 1.0), received)
        shown.add_row(str(rank), *counts, size(raw), size(received), *shares, size(totals.get("pulled_bytes", 0)))
    return shown


def _remarks(job: JobStatus) -> list[str]:
    """Return lines that name the servers that did not answer, and say how evenly the traffic is spread.

    Each silent server gets a line with its error. If several servers answered and there was traffic, a last line gives
    the busiest one's received bytes as a multiple of the mean.
    """
    silent = sorted(job.servers.keys() - job.answers.keys())
    remarks = [plain(f"server {rank}: {job.servers[rank]}") for rank in silent]
    received = [answer.totals.get("received_bytes", 0) for answer in job.answers.values()]
    total = sum(received)
    if len(received) > 1 and total:
        busiest = max(received) * len(received) / total
        remarks.append(f"The busiest server received {busiest:.2f} times the mean.")
    return remarks


def _settings(job: JobStatus) -> list[str]:
    """Return a line each for the servers' optimizer and compression settings.

    If the servers differ, there is a line for each value, which lists the servers that have it.
    """
    servers: dict[str, list[int]] = {}
    for rank, answer in job.answers.items():
        servers.setdefault(f"optimizer: {optimizer_summary(answer.optimizer)}", []).append(rank)
        servers.setdefault(f"compression: {compression_summary(answer.compression)}", []).append(rank)
    is_uniform = len(servers) <= 2  # That is one optimizer and one compression setting.
    return [
        plain(text if is_uniform else f"{text} (server {', '.join(map(str, ranks))})")
        for text, ranks in servers.items()
    ]


def _staleness(job: JobStatus) -> Table:
    """Return a table that counts asynchronous pushes by their age in updates.

    The bins end at powers of two: 0, 1, 2, 3 to 4, 5 to 8, and so on.
    """
    rich_table = table("Staleness of asynchronous pushes", ("age in updates",), ("pushes", "share"))
    counts: Counter[int] = Counter()
    for age, pushes in (pair for answer in job.answers.values() for pair in answer.staleness):
        # Round each age up to a power of two, which is its bin's upper bound.
        counts[1 << (age - 1).bit_length() if age else 0] += pushes

    total = counts.total()
    for bound, pushes in sorted(counts.items()):
        label = str(bound) if bound < 3 else f"{bound // 2 + 1} to {bound}"
        rich_table.add_row(label, str(pushes), f"{pushes / total:.1%}")
    return rich_table


def _key_rows(status: Status) -> list[dict[str, Any]]:
    """Return a dictionary for each of a server's keys, with its name and figures, which `status` has as columns."""
    columns = {"key": status.keys, **status.per_key}
    return [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=False)]


def _keys(job: JobStatus) -> Table:
    """Return the table with a row for each key on each server: its size, rounds, traffic and compression ratio."""
    shown = table("Keys", ("key",), ("server", "elements", "rounds", "received", "ratio", "nonzero"))
    rows = [(key, rank) for rank, answer in job.answers.items() for key in _key_rows(answer)]
    for key, rank in sorted(rows, key=lambda row: (str(row[0]["key"]), row[1])):
        counts = (str(count) for count in (rank, key["elements"], key["rounds"]))
        sizes = size(key["received_bytes"]), ratio(key["raw_bytes"], key["received_bytes"])
        shown.add_row(plain(repr(key["key"])), *counts, *sizes, percentage(key["sent_share"], key["received_bytes"]))
    return shown


def _gossip_workers(status: Status, gossip: GossipStatus) -> Table:
    """Return the table of a gossip job's workers, with each one's state, current peer and link speeds.

    It fits into 80 columns for up to 32 workers.
    """
    links = "links" if len(gossip.ranks) <= _SHOWN else "fast links"
    shown = table(f"Gossip job {plain(status.job)}", ("worker", "state", "last seen", "peer", "MB/s", links))

    # Look up each worker's current peer, and its speeds to all others by rank.
    peers = {rank: peer for pair in gossip.pairs for rank, peer in (pair, pair[::-1])}
    rows = zip(gossip.ranks, gossip.speeds, strict=False)  # The status of a large job has no speeds.
    speeds = {rank: dict(zip(gossip.ranks, row, strict=True)) for rank, row in rows}

    for process in sorted(status.processes, key=lambda process: process.rank):
        rank = process.rank

        # A peer of -1 means none, and a negative speed means that the link has not been measured.
        peer = peers.get(process.rank, -1)
        to_others = speeds.get(process.rank, {})
        peer_speed = (
            f"{to_others[peer] / 1e6:.3g}" if to_others.get(peer, -1) >= 0 else "?" if peer in to_others else ""
        )
        if len(to_others) <= _SHOWN:
            signs = (_SELF if to == rank else _mark(speed, gossip.threshold) for to, speed in to_others.items())
            shown_links = "".join(signs)
        else:
            shown_links = str(sum(speed > gossip.threshold for speed in to_others.values()))

        seen = f"{process.age:.1f} s ago"
        peer_text = "" if peer < 0 else str(peer)
        shown.add_row(str(rank), process.state, seen, peer_text, peer_speed, shown_links)
    return shown


def _gossip_summary(gossip: GossipStatus) -> list[str]:
    """Return the lines below the gossip table: its legend, failed exchanges, model distance and any partition."""
    lines = [
        f"Links, in rank order: {_FAST} faster than {gossip.threshold / 1e6:.3g} MB/s, {_SLOW} slower, "
        f"{_UNREACHABLE} unreachable, {_UNKNOWN} not measured.",
        f"Round {gossip.round}. So far, {gossip.failed_exchanges} exchanges failed and {gossip.asymmetric_exchanges} "
        "one-sided exchanges were rolled back.",
    ]
    if gossip.distance is not None:
        lines.append(f"Two workers' models differ by {gossip.distance**0.5:.3g} (root mean square over elements).")
    if gossip.partitioned:
        lines.append("PARTITIONED: some workers cannot reach each other, even through other workers.")
    return lines


def _mark(speed: float, threshold: float) -> str:
    """Return a link's character: '?' if `speed` is negative, 'x' if it is 0, '#' above `threshold`, else '.'."""
    if speed <= 0:
        return _UNREACHABLE if speed == 0 else _UNKNOWN
    return _FAST if speed > threshold else _SLOW


def optimizer_summary(setting: str | None) -> str:
    """Summarize a server's optimizer setting, given as JSON, in one line: name, parameters and schedule.

    Return "none" if there is no optimizer, and the JSON itself if it cannot be parsed.
    """
    if not setting:
        return "none"
    try:
        spec = spec_from_json(setting)
    except ConfigError:  # It may come from an older or newer release.
        return setting

    factors = {"lr_mult": spec.lr_mult, "wd_mult": spec.wd_mult}
    parts = [spec.name, *(f"{field}={value}" for field, value in spec.params.items())]
    parts += [f"{field}={msgspec.json.encode(values).decode()}" for field, values in factors.items() if values]
    return " ".join(parts + ([f"schedule={msgspec.json.encode(spec.schedule).decode()}"] if spec.schedule else []))


def compression_summary(setting: str | None) -> str:
    """Summarize a server's compression setting, given as JSON: the codec's label, and the number of key patterns.

    The label has the type and the parameters that are not defaults. Return "none" if there is no setting, and the JSON
    itself if it cannot be parsed.
    """
    if setting in (None, "", "null"):
        return "none"
    try:
        decoded = msgspec.json.decode(setting, type=dict[str, Any])
        params = parse_params(decoded["params"], top_level=False)
    except msgspec.DecodeError, KeyError, ConfigError:  # It may come from an older or newer release.
        return setting
    patterns = len(decoded.get("per_key") or ())
    return f"{label(params)} ({patterns} key patterns)" if patterns else label(params)
