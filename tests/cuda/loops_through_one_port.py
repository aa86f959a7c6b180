"""A program of test_loops.py: two machines of two GPUs under `gradkv launch`, under the stream sanitizer."""

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

from tests.cuda import loops
from tests.cuda.loops import DEVICE, Loop, new_model, on_side_stream, sharded, with_hook


def check_hook_with_a_grad_scaler():
    """One rank overflows in one step."""

    def start():
        return with_hook(torch.float32, scaler=torch.amp.GradScaler(init_scale=1024))

    assert loops.train_and_resume_with_hook("hook", start).scaler.get_scale() == 512


def check_hook_in_bfloat16_on_a_side_stream():
    with on_side_stream():
        loops.train_and_resume_with_hook("hook in bfloat16", lambda: with_hook(torch.bfloat16))


def check_local_steps_in_float32_with_a_delay_and_fragments():
    def start(seed):
        return Loop(DistributedDataParallel(new_model(torch.float32, seed), device_ids=[DEVICE], init_sync=False))

    loops.train_and_resume_with_local_steps("local steps", start, delay=1, fragments=2)


def check_local_steps_over_shards_in_bfloat16_with_a_delay_on_a_side_stream():
    def start(seed):
        return Loop(sharded(new_model(torch.bfloat16, seed), mesh))

    with on_side_stream():
        mesh = init_device_mesh("cuda", (2,))
        loops.train_and_resume_with_local_steps("local steps over shards", start, delay=2)


sanitizer = loops.begin()
dist.init_process_group("nccl")  # without `set_device`, which DDP does not need
loops.run(globals(), sanitizer)
