"""When a process counts as dead, and when it is probed."""

from __future__ import annotations

from kvstore.network.messages import Register
from kvstore.server.scheduler.process import RegisteredProcess
from kvstore.shared_types import Role

REGISTER = Register(role=Role.WORKER, num_workers=1, num_servers=1, chunk_elements=64)


def test_dead_is_silent_and_out_of_reach() -> None:
    process = RegisteredProcess(node="n", register=REGISTER, last_seen=10.0)
    assert not process.is_dead(100.0, 15.0), "silence alone"
    process.reachable = False
    assert not process.is_dead(25.0, 15.0), "not silent for long enough"
    assert process.is_dead(25.1, 15.0)
    process.note_heartbeat(25.2)
    assert process.reachable
    assert not process.is_dead(100.0, 15.0)


def test_probes_go_to_the_silent_once_a_beat() -> None:
    process = RegisteredProcess(node="n", register=REGISTER, last_seen=10.0)
    assert not process.needs_probe(12.0, 1.0)
    assert process.needs_probe(12.1, 1.0)
    assert not process.needs_probe(13.0, 1.0)
    assert process.needs_probe(13.1, 1.0)
    process.reachable = False
    assert not process.needs_probe(20.0, 1.0), "it is known already"
