"""`Compressor`, in one job of two processes."""

import sys
from pathlib import Path

import pytest

from kvstore.errors import CheckpointError, ConfigError, NotSupportedError, ParameterError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.frameworks.compressor import Compressor  # noqa: E402
from kvstore.bindings.frameworks.hook_files import HookFiles, read_hook_file  # noqa: E402
from kvstore.bindings.torch.checkpoint.serialize import save_states  # noqa: E402

pytestmark = pytest.mark.slow

TOPK = {"type": "topk", "ratio": 0.01}


def wrapped():
    return torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256, bias=False))


def gradient(ddp, rank):
    ddp.zero_grad()
    ddp(torch.randn(4, 256, generator=torch.Generator().manual_seed(rank))).tanh().sum().backward()
    return ddp.module.weight.grad.clone()


def run_on_each_rank():
    import copy

    torch.distributed.init_process_group("gloo")
    rank, compressor, ddp = torch.distributed.get_rank(), Compressor(TOPK), wrapped()
    with pytest.raises(NotSupportedError, match="is a Linear: use DDP"):
        compressor.attach(ddp.module, "use DDP")
    assert compressor.attach(ddp, "") and compressor.attach(ddp, "")
    with pytest.raises(ConfigError, match="already has 'codec_hook'"):
        Compressor().attach(ddp, "")
    first = gradient(ddp, rank)
    total = compressor.stats()["total"]
    assert total["raw_bytes"] == 4 * 256 * 256 > 20 * total["sent_bytes"] > 0
    assert total["wait_seconds"] > 0

    compressor.save(folder := Path(sys.argv[1]))
    second = gradient(ddp, rank)
    assert not torch.equal(first, second)  # error feedback
    for restores, expected in ((False, first), (True, second)):
        other, twin = torch.nn.parallel.DistributedDataParallel(copy.deepcopy(ddp.module)), copy.deepcopy(compressor)
        twin.attach(other, "")
        if restores:
            twin.restore(folder)
        assert torch.equal(gradient(other, rank), expected)

    save_states({"version": 2}, folder / f"codec_hook.0.{rank}.safetensors")
    with pytest.raises(CheckpointError, match="is not version 1 of a hook's file"):
        compressor.restore(folder)
    torch.distributed.destroy_process_group()


def test_only_the_files_of_a_job_with_shared_data_say_so(tmp_path):
    stored = Path(__file__).parent / "stored"
    assert Compressor().was_saved_unshared(stored) and not Compressor().was_saved_unshared(tmp_path)

    state, shards = read_hook_file(stored / "codec_hook.0.0.safetensors")
    HookFiles(tmp_path, 0).write(0, state, shards, shares_data=True)
    assert not Compressor().was_saved_unshared(tmp_path)


def test_each_wrapper_gets_one_hook_whose_state_resumes(preloaded, tmp_path):
    from tests.launched import run_ranks

    run_ranks([*preloaded, __file__, tmp_path], tmp_path)


def test_one_process_is_told_that_nothing_is_exchanged(caplog):
    assert not Compressor().attach(torch.nn.Linear(1, 1), "use more devices")
    assert "nothing is exchanged: use more devices" in caplog.text


def test_a_wrong_codec_is_refused_at_once():
    with pytest.raises(ParameterError, match="ratio"):
        Compressor({"type": "topk", "ratio": 7})


if __name__ == "__main__":
    run_on_each_rank()
