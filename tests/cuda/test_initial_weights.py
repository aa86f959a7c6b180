"""`wrap_in_ddp` under NCCL, on two machines of two GPUs."""

import os

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch import wrap_in_ddp  # noqa: E402
from kvstore.errors import MismatchError  # noqa: E402
from tests.bindings.torch.initial_weights import Adapted, differing  # noqa: E402
from tests.cuda.machines import under_torchrun  # noqa: E402

pytestmark = pytest.mark.gpu


def run_on_each_rank():
    rank, device = int(os.environ["RANK"]), torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    torch.distributed.init_process_group("nccl", device_id=device)
    for dtype in (torch.float32, torch.bfloat16):
        model = Adapted(rank).to(device, dtype)
        wrap_in_ddp(model, device_ids=[device])
        assert differing(model) == []
    with pytest.raises(MismatchError, match="rank 3 has 'weight'"):
        wrap_in_ddp(torch.nn.Linear(2, 2 + (rank == 3), device=device), device_ids=[device])
    torch.distributed.destroy_process_group()


def test_all_ranks_start_with_the_weights_of_rank_0(preloaded, tmp_path):
    under_torchrun(preloaded, __file__, tmp_path)


if __name__ == "__main__":
    run_on_each_rank()
