"""Row-sparse keys on simulated servers: faulty networks, lost workers, and frames that no worker sends."""

from __future__ import annotations

import numpy as np
import pytest

import kvstore
from kvstore import RowSparse
from kvstore.distributed.destination import finish_all, pull_parts
from kvstore.distributed.pushes import push_parts
from kvstore.distributed.rows.key import RowKey
from kvstore.distributed.rows.parts import ChosenRows, RowPush, TouchedRows
from kvstore.distributed.startup.assign import assignments, declarations
from kvstore.errors import ParameterError, PayloadError, ProtocolError
from kvstore.network.messages import Assign, AssignEntry, ChunkEntry, Pull, Push, PushEntry
from kvstore.network.messages.rows import ReadRows, RowQuery, Seed, WriteRows
from kvstore.values.arrays import Template
from kvstore.values.rows import rows_of
from tests.kvstore.values.rows.tables import column, rows
from tests.server.conftest import Cluster, ShardHarness
from tests.simulator.network import Faults

TEMPLATE = Template((200, 2), np.dtype(np.float32), row_sparse=True)


def declare(worker, incarnation=0, **flags):
    config = worker.cluster.config
    key = worker.keys.setdefault("t", RowKey("t", TEMPLATE, 64, config.num_servers, worker.rank, epoch=1))
    worker.cluster.wait([worker.submit("declaration", declarations([key], incarnation, **flags))])
    return key


def create(cluster):
    first, *others = cluster.workers
    key = RowKey("t", TEMPLATE, 64, cluster.config.num_servers, 0, epoch=1)
    cluster.wait([first.submit("zeros", list(assignments([(key, None)], 1024)))])
    declare(first, defines=True)
    for worker in others:
        declare(worker)


def parts_of_push(worker, value, destinations=None):
    key = worker.keys["t"]
    push = RowPush(key, rows_of(TEMPLATE, [value], "t", "push"))
    key.round = push.round
    return [part for batch in push_parts([push], destinations, 0) for part in batch]


def gradient(rank, step):
    random = np.random.default_rng([rank, step])
    count = random.choice([0, 5, 150])
    return RowSparse(random.integers(0, 200, count), random.random((count, 2), np.float32), (200, 2))


@pytest.mark.parametrize("seed", range(6))
def test_rounds_in_pieces_survive_broken_connections_and_duplicates(seed):
    """Workers run ahead without waiting, and every pull still sees exactly its round."""
    faults = Faults(disconnect=0.02, duplicate=0.05, stall=0.02, stall_seconds=0.2)
    cluster = Cluster(seed, workers=3, servers=1 + seed % 3, faults=faults)
    create(cluster)
    local = kvstore.create("local")
    local.init("t", RowSparse([], np.empty((0, 2), np.float32), (200, 2)))
    for store in (cluster, local) if seed % 2 else ():
        store.set_optimizer("adam")
    operations, results, ids = [], [], np.arange(0, 200, 3)
    for step in range(5):
        expected = local.pushpull("t", [gradient(rank, step) for rank in range(3)])
        for worker in cluster.workers:
            touched, chosen = TouchedRows(worker.keys["t"]), ChosenRows(worker.keys["t"], [], ids)
            operations.append(worker.submit("pushpull", parts_of_push(worker, gradient(worker.rank, step), [touched])))
            operations.append(worker.submit("pull", pull_parts([chosen], 0)))
            results += [(touched, expected), (chosen, local.row_sparse_pull("t", row_ids=ids))]
    cluster.wait(operations)
    for destination, expected in results:
        found = finish_all([destination])[0]
        assert np.array_equal(found.indices, expected.indices) and np.array_equal(found.values, expected.values)


@pytest.mark.parametrize("replaced", [False, True])
def test_the_pieces_of_a_lost_workers_incomplete_push_do_not_count(replaced):
    def everywhere(x):
        return RowSparse.from_dense(np.full((200, 2), x, np.float32))

    cluster = Cluster(workers=2, servers=1, min_workers=1)
    create(cluster)
    first, second = cluster.workers
    cluster.wait([second.submit("a part of a push", parts_of_push(second, everywhere(100))[1:])])
    cluster.simulator.kill(second.name)
    cluster.run_until(lambda: cluster.simulator.machine("server-0").member.roster.worker(1).gone is not None)
    if replaced:
        replacement = cluster.add_joiner("replacement", 1)
        cluster.run_until(lambda: cluster.session("replacement") is not None)
        declare(replacement, incarnation=1, enters=True)
        replacement.submit("push", parts_of_push(replacement, everywhere(2)))
    touched = TouchedRows(first.keys["t"])
    cluster.wait([first.submit("pushpull", parts_of_push(first, everywhere(1), [touched]))])
    assert np.array_equal(finish_all([touched])[0].values, np.full((200, 2), 3 if replaced else 1))


def test_a_replacement_gets_the_rows_that_its_predecessor_pushed_in_its_place():
    cluster = Cluster(workers=2, servers=1, min_workers=1)
    create(cluster)
    first, second = cluster.workers
    cluster.wait([second.submit("push", parts_of_push(second, rows({5: 100}, (200, 2))))])
    cluster.simulator.kill(second.name)
    cluster.run_until(lambda: cluster.simulator.machine("server-0").member.roster.worker(1).gone is not None)
    replacement = cluster.add_joiner("replacement", 1)
    cluster.run_until(lambda: cluster.session("replacement") is not None)
    touched = TouchedRows(declare(replacement, incarnation=1, enters=True))
    pushpull = replacement.submit("pushpull", parts_of_push(replacement, rows({6: 2}, (200, 2)), [touched]))
    cluster.wait([pushpull, first.submit("push", parts_of_push(first, rows({7: 1}, (200, 2))))])
    assert column(finish_all([touched])[0]) == {5: 100, 7: 1}


def frame(ids, values=None):
    return np.uint32(ids).tobytes() + np.float32(np.ones((len(ids), 2)) if values is None else values).tobytes()


def assign(shape=(4, 2), key="t", **fields):
    entry = AssignEntry(key, shape, "float32", 1, True, **{"row_sparse": True, "digest": "zeros", **fields})
    return Assign(sequence=1, rank=0, entries=[entry], timeout=1.0), b""


def push(data, codec="rows", **meta):
    return Push(sequence=1, rank=0, entries=[PushEntry("t", 0, 1, codec, meta)]), data


def pull(*frames, key="t", **query):
    entry = ChunkEntry(key, 0, 0, 1, rows=RowQuery(1, **query) if query else None)
    return Pull(sequence=1, rank=0, entries=[entry], timeout=1.0), *frames


def write(*frames, key="t", count=1, **fields):
    return WriteRows(sequence=1, rank=0, key=key, chunk=0, count=count, **fields), *frames


ANSWERED_WITH_AN_ERROR = [
    *(push(frame(ids)) for ids in ([4], [1, 0], [1, 1])),
    push(frame([0])[:-1]),
    push(bytes(32), "none"),
    push(frame([0]), piece=2, pieces=2),
    push(frame([0]), pieces="many"),
    *(pull(data, by_ids=True) for data in (frame([4], []), frame([1, 0], []), b"abc")),
    pull(start=3, count=2),
    pull(),
    pull(key="dense", count=1),
    *(assign(shape, "new") for shape in ((), (3, 0), (3, 65), (2**33, 1))),
    assign(key="new", chunk=1),
]
RAISED = [
    (pull(by_ids=True), ProtocolError),
    (write(bytes(4)), ProtocolError),
    (write(bytes(8), start=4), ProtocolError),
    (write(bytes(8), name="state/mean"), ProtocolError),
    (write(bytes(8), key="dense"), ProtocolError),
    (write(frame([4]), by_ids=True), PayloadError),
    (write(), ProtocolError),
    (write(seed=Seed("gauss", 1.0, 0)), ParameterError),
    (write(count=5, seed=Seed("normal", 1.0, 0)), ProtocolError),
    ((ReadRows(sequence=1, rank=0, key="t", chunk=0, name="value", start=0, count=2**62),), ProtocolError),
    (assign(key="new", digest=""), ProtocolError),
]


@pytest.mark.parametrize(("wrong", "raised"), [*((wrong, None) for wrong in ANSWERED_WITH_AN_ERROR), *RAISED])
def test_servers_refuse_malformed_rows_and_change_nothing(wrong, raised):
    harness = ShardHarness()
    harness.assign("dense", np.zeros(2, np.float32))
    harness.send(0, *assign())
    if raised is None:
        assert harness.send(0, *wrong)[0].startswith("w0 failed 1: ")
    else:
        with pytest.raises(raised):
            harness.send(0, *wrong)
    assert harness.send(0, *pull(count=4)) == [f"w0 t@0 {[0.0] * 8}"]
    assert harness.stored_keys() == ["dense", "t"]
