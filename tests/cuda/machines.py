"""Runs a program on several machines with several GPUs each, all on this host, on real GPUs or on fake ones."""

import pytest

from scripts.tools.fake_cuda import counters
from tests.launched import Commands, run_ranks, torchrun


def need_gpus(count):
    if pytest.importorskip("torch").cuda.device_count() < count:
        pytest.skip(f"needs {count} GPUs")


def need_counters():
    if not counters.is_active():
        pytest.skip("reads the counters of the fake CUDA runtime: scripts/test --cuda")


def visible_devices(machines, gpus):
    """Return each machine's CUDA_VISIBLE_DEVICES. The fake runtime has as many devices as that names."""
    if not counters.is_active():
        need_gpus(machines * gpus)
    return [",".join(str(machine * gpus + gpu) for gpu in range(gpus)) for machine in range(machines)]


def under_torchrun(preloaded, program, folder, *arguments, machines=2, gpus=2, **options):
    """One process group of all ranks, as `torchrun --nnodes` starts it. Options and result are `run_ranks`'."""
    devices = visible_devices(machines, gpus)

    def variables(rank):
        machine, local_rank = divmod(rank, gpus)
        return {
            "TORCHELASTIC_RUN_ID": "test",
            "GROUP_RANK": machine,
            "GROUP_WORLD_SIZE": machines,
            "LOCAL_RANK": local_rank,
            "LOCAL_WORLD_SIZE": gpus,
            "CUDA_VISIBLE_DEVICES": devices[machine],
        }

    return run_ranks([*preloaded, program, *arguments], folder, machines * gpus, variables=variables, **options)


def under_launch(preloaded, program, *arguments, machines=2, gpus=2, options=()):
    """A process group on each machine, as `gradkv launch -- torchrun` starts them. Return the job's output."""
    options = ["-n", machines, "--gpus-per-worker", gpus, *options]
    variables = {"CUDA_VISIBLE_DEVICES": ",".join(visible_devices(machines, gpus)), "KVSTORE_JOIN_TIMEOUT": "200"}
    with Commands() as commands:
        commands.LIMIT = 300
        return commands.start_launcher(options, [*torchrun(preloaded, gpus), program, *arguments], **variables).finish()
