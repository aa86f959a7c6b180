"""Under every launcher, a job that gets SIGTERM serves its workers until they have saved, and then ends."""

import os
import re
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from kvstore.launchers.ray import RayJobServices
from tests.launched import GRADKV, TOKEN, Commands, reserved_port
from tests.server.command.stop.jobs import (
    PRELUDE,
    WITH_HANDLER,
    WITHOUT_HANDLER,
    assert_resumes,
    assert_saves,
    checkpoints_on_stop_only,
    processes_of,
    send,
    told,
    until,
)

pytestmark = [pytest.mark.slow, pytest.mark.fresh_processes]
LAUNCH = [*GRADKV, "launch", "-n", "2", "--dashboard", "off"]


@pytest.fixture
def commands(tmp_path, monkeypatch):
    variables = {"HERE": tmp_path, "KVSTORE_KERNELS": "numpy", "KVSTORE_HEARTBEAT": 0.2, "KVSTORE_GRACE": 600}
    for name, value in variables.items():
        monkeypatch.setenv(name, str(value))
    with Commands() as commands:
        yield commands
        send(processes_of(tmp_path), signal.SIGKILL)


def python(program):
    return [sys.executable, "-c", program]


def behind_shell(program):
    """The shell dies of SIGTERM at once."""
    return ["sh", "-c", '"$@"; exit', "sh", *python(program)]


def stop_all(here):
    """As systemd does, and again when the workers have noticed. Before that comes Slurm's warning."""
    told(here, "ready")
    processes = processes_of(here)
    send([process for process in processes if process.name() != "sh"], signal.SIGUSR1)
    send(processes, signal.SIGTERM, signal.SIGHUP)
    told(here, "caught")
    send(processes, signal.SIGTERM)


def assert_all_end(here):
    """They do so long before the grace period is over."""
    until(lambda: not processes_of(here), 20)


def with_join(commands, options, worker):
    launcher = commands.start(*LAUNCH, "--remote-workers", "1", *options.split(), "--", *worker)
    return launcher, commands.start(*GRADKV, "join", launcher.expect(TOKEN)[0], "--", *worker, KVSTORE_TRANSPORT="tcp")


def torchrun(commands, worker):
    pytest.importorskip("torch")
    meeting = ["--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0", "--local-addr", "127.0.0.1"]
    return commands.start(
        sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2", *meeting, "--no-python", *worker
    )


def test_launch_restarts_nothing(commands, tmp_path):
    launcher = commands.start(*LAUNCH, "--max-restarts", "3", "--", *python(WITH_HANDLER))
    stop_all(tmp_path)
    assert_saves(tmp_path)
    assert_all_end(tmp_path)
    assert not re.search("replacement|restarting|Traceback", launcher.process.stdout.read())
    assert launcher.process.wait() in (128 + signal.SIGTERM, 128 + signal.SIGHUP)


def test_launch_and_join_with_workers_behind_a_shell(commands, tmp_path):
    with_join(commands, "--host 127.0.0.1", behind_shell(WITH_HANDLER))
    stop_all(tmp_path)
    assert_saves(tmp_path)
    assert_all_end(tmp_path)


def test_the_first_machine_alone_waits_for_a_remote_worker_whose_join_stays(commands, tmp_path):
    port = commands.enter_context(reserved_port())
    options = f"--host 127.0.0.1:{port} --max-workers 3 --checkpoint-dir {tmp_path / 'checkpoints'}"
    launcher, join = with_join(commands, options, python(WITH_HANDLER))
    told(tmp_path, "ready")
    head = psutil.Process(launcher.process.pid)
    send([head, *head.children(recursive=True)], signal.SIGTERM)
    told(tmp_path, "caught")
    assert_saves(tmp_path)
    assert "every `gradkv join` keeps waiting" in launcher.finish(143)
    join.expect("waiting for it to be started again")


def test_a_join_that_is_stopped_too_does_not_seem_lost_to_its_launcher(commands, tmp_path, monkeypatch):
    """Worker 0 exits at once, so the launcher waits for the remote worker alone."""
    monkeypatch.setenv("KVSTORE_DEAD_AFTER", "0.4")  # and 4.6 s more for a remote worker
    program = WITH_HANDLER.replace('tell("caught")', 'tell("caught"); kv.rank or os._exit(0)')
    launcher, join = with_join(commands, "--host 127.0.0.1", python(program))
    stop_all(tmp_path)
    with pytest.raises(subprocess.TimeoutExpired):
        launcher.process.wait(7)
    join.process.send_signal(signal.SIGINT)
    assert_all_end(tmp_path)


def test_torchrun(commands, tmp_path):
    agent = torchrun(commands, python(WITH_HANDLER))
    told(tmp_path, "ready")
    send(processes_of(tmp_path), signal.SIGTERM)
    told(tmp_path, "caught")
    agent.expect("closing signal SIGTERM")
    assert_saves(tmp_path)
    assert_all_end(tmp_path)


def test_ray_starts_no_new_job_while_a_worker_saves(commands, tmp_path):
    """The test plays Ray, which starts a worker again as soon as it has died."""
    services = RayJobServices(2, 1, "127.0.0.1")
    commands.callback(services.end)
    first, _ = (commands.start(*python(WITH_HANDLER), **services.enter(rank)) for rank in range(2))
    stopped = services._supervised
    stop_all(tmp_path)

    def restart():
        first.process.wait()
        return services.enter(0)

    with ThreadPoolExecutor() as threads:
        again = threads.submit(restart)
        assert_saves(tmp_path)
    again.result()
    assert not stopped.running and services._supervised.running


def under_launch_and_join(commands):
    return with_join(commands, "--host 127.0.0.1", python(WITHOUT_HANDLER))


def under_ray(commands):
    services = RayJobServices(2, 2, "127.0.0.1")
    commands.callback(services.end)
    return [commands.start(*python(WITHOUT_HANDLER), **services.enter(rank)) for rank in range(2)]


def under_srun(commands):
    """The test plays srun, with a task on each of two nodes."""
    variables = {
        "SLURM_JOB_ID": str(os.getpid()), "SLURM_STEP_NODELIST": "localhost", "SLURM_STEP_NUM_NODES": "2",
        "SLURM_STEP_NUM_TASKS": "2", "SLURM_LOCALID": "0",
    }  # fmt: skip
    worker = python(WITHOUT_HANDLER)
    return [commands.start(*worker, **variables, SLURM_PROCID=rank, SLURM_NODEID=rank) for rank in "01"]


@pytest.mark.parametrize("start", [under_launch_and_join, under_ray, under_srun])
def test_a_script_without_a_handler_resumes_from_its_last_round(commands, tmp_path, monkeypatch, start):
    for name, value in checkpoints_on_stop_only(tmp_path).items():
        monkeypatch.setenv(name, value)
    started = start(commands)
    workers = [psutil.Process(int(pid)) for pid in told(tmp_path, "ready")]
    if start is under_srun:  # only the workers get it, as from torchrun; and the parent of a supervisor dies first
        workers[0].terminate()
        started[0].process.wait(30)
        workers[1].terminate()
    else:
        send(processes_of(tmp_path), signal.SIGTERM)
    assert_all_end(tmp_path)
    printed = "".join(command.process.stdout.read() for command in started)
    assert printed.count("has written its part of the checkpoint") == 2 and "Traceback" not in printed, printed
    start(commands)
    assert_resumes(tmp_path)


def by_hand(commands, program, servers=1, **variables):
    """Return the scheduler and the servers."""
    port = commands.enter_context(reserved_port())
    variables |= {"DMLC_PS_ROOT_URI": "127.0.0.1", "DMLC_PS_ROOT_PORT": str(port), "DMLC_NUM_WORKER": "2"}
    variables |= {"DMLC_NUM_SERVER": str(servers)}
    roles = [["scheduler"], ["server"]] if servers else [["scheduler", "--gossip"]]
    services = [commands.start(*GRADKV, *role, **variables) for role in roles]
    for rank in range(2):
        commands.start(*python(program), **variables, DMLC_WORKER_ID=str(rank))
    return services


def test_processes_that_were_started_by_hand(commands, tmp_path):
    services = by_hand(commands, WITH_HANDLER)
    stop_all(tmp_path)
    assert_saves(tmp_path)
    for service in services:
        service.finish(0)  # the job has ended in order


def test_they_do_not_wait_for_workers_that_have_died(commands, tmp_path):
    services = by_hand(commands, WITH_HANDLER, KVSTORE_DEAD_AFTER="600")
    stop_all(tmp_path)
    send([psutil.Process(int(pid)) for pid in told(tmp_path, "ready")], signal.SIGKILL)
    assert_all_end(tmp_path)
    for service in services:
        service.finish(143)


def test_they_exit_when_the_grace_period_is_over(commands, tmp_path):
    scheduler, server = by_hand(commands, WITH_HANDLER, KVSTORE_GRACE="3.5s")
    told(tmp_path, "ready")
    for service in (server, scheduler):
        service.process.terminate()
    assert "the scheduler got SIGTERM; waiting up to" in scheduler.finish(143)
    server.finish(143)


GOSSIPS = f"""{PRELUDE}
caught = []
for number in (signal.SIGTERM, signal.SIGHUP):
    signal.signal(number, lambda *_: caught.append(True))
signal.signal(signal.SIGUSR1, lambda *_: None)
with kvstore.create("dist_gossip") as kv:
    kv.init("w", np.zeros(1000, np.float32))
    tell("ready")
    until(lambda: caught)
    tell("caught")
    until((here / "go").exists)
    kv.barrier()
    tell("saved")
"""


def test_the_coordinator_of_a_gossip_job(commands, tmp_path):
    (coordinator,) = by_hand(commands, GOSSIPS, servers=0)
    stop_all(tmp_path)
    (tmp_path / "go").touch()
    told(tmp_path, "saved", seconds=30)
    coordinator.finish(0)


SLOW_DISK = """
import os, pathlib, time
from kvstore.server.shard import node

def write_part(*arguments, write=node.write_part, **keywords):
    here = pathlib.Path(os.environ["HERE"])
    (here / "writes").touch()
    while not (here / "go").exists():
        time.sleep(0.02)
    write(*arguments, **keywords)

node.write_part = write_part
"""
DIES_AT_ONCE = f"""{PRELUDE}
signal.signal(signal.SIGTERM, lambda *_: os._exit(143))
with kvstore.create("dist_sync") as kv:
    kv.set_optimizer("sgd", learning_rate=1.0)
    value = np.zeros(1000, np.float32)
    kv.broadcast("w", value, out=value)
    for _ in range(3):
        kv.pushpull("w", np.ones(1000, np.float32), out=value)
    until(lambda: False)
"""


def test_a_server_finishes_its_checkpoint_after_the_workers_have_exited(commands, tmp_path):
    (tmp_path / "slow_disk.py").write_text(SLOW_DISK)
    directory = tmp_path / "checkpoints"
    options = f"--checkpoint-dir {directory} --checkpoint-every 2 --import slow_disk".split()
    path = f"{tmp_path}:{os.environ['PYTHONPATH']}"
    launcher = commands.start(*LAUNCH, *options, "--", *python(DIES_AT_ONCE), PYTHONPATH=path)
    until((tmp_path / "writes").exists)
    launcher.process.terminate()
    until(lambda: not processes_of(tmp_path, "kvstore.server scheduler"))
    send(processes_of(tmp_path), signal.SIGTERM)
    (tmp_path / "go").touch()
    assert "resumes from round 2" in launcher.finish(143)
