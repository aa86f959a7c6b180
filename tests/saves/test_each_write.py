"""Whatever fails while a checkpoint is saved over another, one of the two is loaded whole, and no garbage piles up."""

from importlib.util import find_spec

import pytest

import kvstore
from tests.kvstore.conftest import make_job
from tests.saves.faults import FAULTS, Disk, check_each_write

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from tests.launched import run_ranks
from tests.saves import ways

pytestmark = pytest.mark.slow

__all__ = ["make_job"]

IN_THREADS = {
    "kv.save of a local store": (0, ways.Store),
    "kv.save": (2, ways.Store),
    "save_optimizer_states of a local store": (0, ways.OptimizerStates),
    "save_optimizer_states": (2, ways.OptimizerStates),
    "periodic": (1, ways.Periodic),
    "the gossip journal": (0, ways.GossipJournal),
    "Trainer.save_states": (0, ways.TrainerStates),
    "save_checkpoint of one process": (0, ways.Replicas),
    "save_checkpoint": (2, ways.Replicas),
    "save_checkpoint on separate disks, with delay": (
        2,
        lambda kv, folder: ways.Replicas(kv, folder / str(kv.rank), delay=1, fragments=2),
    ),
    "transformers": (0, ways.Transformers),
}
"""The number of workers, 0 for a local store, and what creates each one's `Way`."""


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("name", [*IN_THREADS, *ways.IN_PROCESSES])
def test_a_fault_at_each_write_leaves_a_whole_checkpoint(name, fault, make_job, tmp_path, request):
    if name in ways.IN_PROCESSES:
        run_ranks([*request.getfixturevalue("preloaded"), ways.__file__, tmp_path, name, fault], tmp_path, ranks=4)
        return
    if name == "transformers" and not find_spec("transformers"):
        pytest.skip("pip install '.[huggingface]' in a clone")
    (workers, make_way), disk = IN_THREADS[name], Disk(tmp_path)

    def check(kv):
        def all_gather(value):
            values = kv.group.all_gather(value, "the test")
            return [values[rank] for rank in sorted(values)]

        disk.thread.rank = kv.rank
        check_each_write(make_way(kv, disk.folder), disk, fault, kv.rank, all_gather)

    with disk.intercepted():
        if not workers:
            check(kvstore.create("device"))
        elif name == "periodic":
            make_job(workers, 2, checkpoint_dir=str(disk.folder), checkpoint_every=1).parallel(check)
        else:
            make_job(workers).parallel(check)
