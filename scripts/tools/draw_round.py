"""Draws docs/pictures/round.svg: where the time of one round goes, from the trace of a real job.

python scripts/tools/draw_round.py docs/pictures/round.svg

Two workers exchange 4 million numbers with a server, at 20 MB/s and two bits each way. Worker 1 computes for longer, so
worker 0 waits for it.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

import kvstore

ROUNDS, DRAWN = 8, 6
WIDTH, LEFT, ROW, BAR = 720, 90, 46, 26
NAMES = {
    "compute": "compute", "encode": "encode", "send": "send", "wait": "wait for the others",
    "decode": "receive, decode", "sum": "sum, encode",
}  # fmt: skip


def work() -> None:
    """What each worker of the job runs."""
    with kvstore.create("dist_sync") as kv:
        kv.set_gradient_compression({"type": "auto"})
        kv.set_optimizer("sgd", learning_rate=0.1)
        weights = np.zeros(4_000_000, np.float32)
        kv.broadcast("weights", weights, out=weights)
        gradient = np.random.default_rng(kv.rank).standard_normal(weights.size, np.float32)
        for _ in range(ROUNDS):
            time.sleep(0.1 + 0.1 * kv.rank)  # stands for forward and backward
            kv.pushpull("weights", gradient, out=weights)


def trace() -> list[dict[str, Any]]:
    """The events of a job, as `kvstore.runtime.trace` writes them."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "job.json"
        command = [sys.executable, "-m", "kvstore.server", "launch", "-n", "2", "--dashboard", "off", "--"]
        settings = {"KVSTORE_TRACE": str(path), "KVSTORE_RATE_LIMIT": "20"}
        subprocess.run([*command, sys.executable, __file__], env=os.environ | settings, check=True)
        events: list[dict[str, Any]] = json.loads(path.read_text())["traceEvents"]
    return events


def bars(events: list[dict[str, Any]]) -> dict[str, list[tuple[str, float, float]]]:
    """Of each process what it did in the round that is drawn: names, beginnings and ends in seconds."""
    processes = {event["pid"]: event["args"]["name"] for event in events if event["name"] == "process_name"}
    rows: dict[str, list[tuple[str, float, float]]] = {name: [] for _, name in sorted(processes.items())}
    for event in sorted((event for event in events if event["ph"] == "X"), key=lambda event: float(event["ts"])):
        row, begin, end = rows[processes[event["pid"]]], event["ts"] / 1e6, (event["ts"] + event["dur"]) / 1e6
        if event["name"] == f"round {DRAWN - 1}":
            row.append(("compute", end, end))  # until this round begins
        elif event["args"]["round"] == DRAWN and event["name"] in NAMES:
            if row and row[-1][0] == "compute":
                row[-1] = ("compute", row[-1][1], begin)
            row.append((event["name"], begin, end))
    return rows


def draw(rows: dict[str, list[tuple[str, float, float]]]) -> str:
    """An SVG whose colours follow the page around it, or the reader's system."""
    begin = min(start for row in rows.values() for _, start, _ in row)
    end = max(stop for row in rows.values() for *_, stop in row)
    scale = (WIDTH - LEFT - 10) / (end - begin)
    parts = []
    for number, (process, row) in enumerate(rows.items()):
        top = 12 + number * ROW
        parts.append(f'<text x="0" y="{top + 18}">{process}</text>')
        for name, start, stop in row:
            x, width = LEFT + (start - begin) * scale, max((stop - start) * scale, 1)
            title = f"<title>{NAMES[name]}: {1000 * (stop - start):.0f} ms</title>"
            parts.append(
                f'<rect class="{name}" x="{x:.1f}" y="{top}" width="{width:.1f}" height="{BAR}">{title}</rect>'
            )
    height = 12 + len(rows) * ROW
    x = 0.0
    for name, text in NAMES.items():
        parts.append(f'<rect class="{name}" x="{x:.0f}" y="{height + 14}" width="12" height="12"/>')
        parts.append(f'<text class="small" x="{x + 17:.0f}" y="{height + 25}">{text}</text>')
        x += 36 + 6.3 * len(text)
    ruler = f'<path class="line" d="M{LEFT} {height}H{WIDTH - 10}"/>'
    label = (
        f'<text class="small" x="{WIDTH - 10}" y="{height - 5}" text-anchor="end">{1000 * (end - begin):.0f} ms</text>'
    )
    return "\n".join([HEAD.format(width=WIDTH, height=height + 34), *parts, ruler, label, "</svg>\n"])


HEAD = """<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" class="picture">
<style>
.picture {{ --ink: #24292f; font: 14px system-ui, sans-serif; }}
@media (prefers-color-scheme: dark) {{ .picture {{ --ink: #d0d7de; }} }}
.picture text {{ fill: var(--ink); }} .picture .small {{ font-size: 12px; }}
.picture .line {{ stroke: var(--ink); fill: none; }}
.picture .compute {{ fill: #8c959f; }} .picture .encode {{ fill: #2f81f7; }} .picture .send {{ fill: #39a8a0; }}
.picture .decode {{ fill: #a371f7; }}
.picture .wait {{ fill: none; stroke: #d29922; stroke-dasharray: 4 3; }} .picture .sum {{ fill: #e5703a; }}
</style>"""


if __name__ == "__main__":
    if len(sys.argv) == 1:
        work()
    else:
        Path(sys.argv[1]).write_text(draw(bars(trace())))
