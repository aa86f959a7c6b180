"""A real job: it shows itself where `launch` says, and writes a trace."""

from __future__ import annotations

import gzip
import json
import socket
import sys
from collections import defaultdict
from pathlib import Path

import pytest

from tests.launched import run

pytestmark = pytest.mark.slow

PROGRAM = """
import sys, urllib.request
import numpy as np
import kvstore

ask = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
scrape = urllib.request.Request(sys.argv[1] + "/metrics", headers={"Authorization": "Bearer known-to-prometheus"})
w = np.zeros(1000, np.float32)
with kvstore.create("dist_sync") as kv:
    kv.broadcast("w", w, out=w)
    numbers = ""
    while 'gradkv_push_bytes_total{codec="none",worker="0"}' not in numbers:
        kv.pushpull("w", w + 1, out=w)
        numbers = ask(scrape, timeout=30).read().decode()
"""


def test_a_job_serves_its_numbers_and_writes_a_trace(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(PROGRAM)
    trace = tmp_path / "job.json.gz"
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    options = ["-n", "1", "--dashboard", str(port), "--env", f"KVSTORE_TRACE={trace}", "--env", "KVSTORE_HEARTBEAT=0.2"]
    program = [sys.executable, str(tmp_path / "train.py"), f"http://127.0.0.1:{port}"]
    output = run(
        "-m", "kvstore.server", "launch", *options, "--", *program, KVSTORE_DASHBOARD_TOKEN="known-to-prometheus"
    )
    assert f"dashboard at http://127.0.0.1:{port}/?token=known-to-prometheus" in output
    rows = defaultdict(list)
    for event in json.loads(gzip.decompress(trace.read_bytes()))["traceEvents"]:
        rows[event["ph"], event["pid"]].append(event)
    names = {number: {event["name"] for event in events} for (kind, number), events in rows.items() if kind == "X"}
    assert names[100_000] == {"sum"} and {"round 1", "encode", "send", "decode"} <= names[0]
    for events in rows.values():
        ends: list[int] = []
        for event in sorted(events, key=lambda event: (event.get("ts", 0), -event.get("dur", 0))):
            start, end = event.get("ts", 0), event.get("ts", 0) + event.get("dur", 0)
            while ends and ends[-1] <= start:
                ends.pop()
            assert not ends or end <= ends[-1], "events of a row lie within each other or side by side"
            ends.append(end)
