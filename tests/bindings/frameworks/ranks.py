"""Runs a program as the ranks of a process group, with the variables that torchrun sets but without its agent."""

import contextlib
import os
import socket
import subprocess
import time


def free_port():
    """A port that the kernel gives to nobody else for a minute: one in TIME_WAIT, which SO_REUSEADDR can still bind."""
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()):
        listener.accept()[0].close()
        return listener.getsockname()[1]


def run_ranks(command, folder, ranks=2, timeout=240, variables=lambda rank: {}, exit_code=0):
    """Return each rank's output. All must end with `exit_code`. `variables` gives a rank further ones."""
    shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": free_port(), "WORLD_SIZE": ranks, "LOCAL_WORLD_SIZE": ranks}
    shared |= {"KVSTORE_KERNELS": "numpy", "OMP_NUM_THREADS": 1, "GLOO_SOCKET_IFNAME": "lo"}
    logs, processes = [folder / f"rank{rank}.log" for rank in range(ranks)], []
    try:
        for rank, log in enumerate(logs):
            own = shared | {"RANK": rank, "LOCAL_RANK": rank} | variables(rank)
            environment = os.environ | {name: str(value) for name, value in own.items()}
            with log.open("w") as output:
                options = {"env": environment, "stdout": output, "stderr": subprocess.STDOUT}
                processes.append(subprocess.Popen([*map(str, command)], **options))
        deadline = time.monotonic() + timeout
        while (running := [process for process in processes if process.poll() is None]) and time.monotonic() < deadline:
            if any(process.returncode for process in processes):  # the others may wait for it in vain
                deadline = min(deadline, time.monotonic() + 10)
            with contextlib.suppress(subprocess.TimeoutExpired):
                running[0].wait(1)
        codes = [process.returncode for process in processes]
    finally:
        for process in processes:
            process.terminate()
            process.wait()
    outputs = [log.read_text() for log in logs]
    assert codes == [exit_code] * ranks, "\n".join([f"exit codes {codes}", *outputs])
    return outputs
