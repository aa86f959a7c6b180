"""`LocalSteps` with DDP or FSDP2 within machines. machines.py has the checks."""

from pathlib import Path

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import LocalSteps  # noqa: E402
from kvstore.errors import ConfigError  # noqa: E402
from tests.launched import GRADKV, run_to_end  # noqa: E402

pytestmark = pytest.mark.slow

PROGRAM = str(Path(__file__).with_name("machines.py"))


@pytest.mark.parametrize("launcher", [[], [*GRADKV, "launch", "-n", "2", "--"]])
def test_two_machines_with_two_processes_each(tmp_path, preloaded, launcher):
    output = run_to_end(*launcher, *preloaded, PROGRAM, tmp_path, *(["nested"] if launcher else []))
    assert len(list(tmp_path.glob("done*"))) == 4, output


@pytest.mark.filterwarnings("ignore:FSDP is switching to use `NO_SHARD`")
def test_fsdp1_is_refused(process_group):
    from torch.distributed.fsdp import FullyShardedDataParallel

    process_group(1)
    net = FullyShardedDataParallel(torch.nn.Linear(2, 2), device_id=torch.device("cpu"))
    with pytest.raises(ConfigError, match="but not FullyShardedDataParallel"):
        LocalSteps(net, kvstore="device", optimizer=(), ddp=())


def test_a_wrapper_whose_group_was_destroyed_is_ignored(process_group):
    process_group(1)
    group = torch.distributed.new_group([0])
    ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2), process_group=group)
    torch.distributed.destroy_process_group(group)
    assert list(LocalSteps(ddp, kvstore="device", optimizer=(), exclude="*bias").excluded) == ["module.bias"]
