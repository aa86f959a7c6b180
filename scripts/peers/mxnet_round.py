"""One worker of MXNet 1.9.1 in `scripts/bench/round.py`; runs under an interpreter that has MXNet."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

import mxnet
import numpy

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from scripts.peers.server_cpu import cpu_ms, find_servers


def run(counts: list[int], compression: str, calls: str, warm: int, rounds: int, out: str, **ours: object) -> None:
    """All rounds of one rank; writes the milliseconds of the timed ones, and the servers' CPU time for one."""
    store = mxnet.kv.create("dist_sync")
    if compression == "2bit":
        store.set_gradient_compression({"type": "2bit", "threshold": 0.5})
    source = numpy.random.RandomState(store.rank).standard_normal(max(counts)).astype("float32")
    gradients = [mxnet.nd.array(source[:count]) for count in counts]
    outs = [mxnet.nd.zeros((count,)) for count in counts]
    for key, out_array in enumerate(outs):
        store.init(key, out_array)
    for _ in range(warm):
        one_round(store, calls, gradients, outs)
    servers = find_servers()
    before = cpu_ms(servers)
    times = [one_round(store, calls, gradients, outs) for _ in range(rounds)]
    store._barrier()
    result = {"rounds_ms": times, "server_ms": (cpu_ms(servers) - before) / rounds}
    Path(out, f"{store.rank}.json").write_text(json.dumps(result))
    store._barrier()


def one_round(store: Any, calls: str, gradients: list[Any], outs: list[Any]) -> float:
    """One round in milliseconds. Copies, because MXNet's push keeps its argument and its next pull overwrites it."""
    fresh = [gradient.copy() for gradient in gradients]
    mxnet.nd.waitall()
    store._barrier()
    start = time.perf_counter()
    keys = list(range(len(fresh)))
    if calls == "lists":
        store.push(keys, fresh)
        store.pull(keys, out=outs)
    elif calls == "pushes-first":
        for key in keys:
            store.push(key, fresh[key], priority=-key)
        for key in keys:
            store.pull(key, out=outs[key], priority=-key)
    else:
        for key in keys:
            store.push(key, fresh[key], priority=-key)
            store.pull(key, out=outs[key], priority=-key)
    mxnet.nd.waitall()
    return (time.perf_counter() - start) * 1e3


if __name__ == "__main__":
    run(**json.loads(sys.argv[1]))
