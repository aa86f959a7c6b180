"""Gradient compression and local steps (DiLoCo) for a training loop that uses Hugging Face's accelerate.

Call either `compress_gradients` or `use_local_steps`, after `accelerator.prepare`. With either,
`accelerator.save_state` and `load_state` include gradkv's state, and `accelerator.log` adds its metrics.

Under `gradkv launch`, gradient compression also needs `share_data`. With local steps in a job whose workers come and
go, train on the loader of `LocalStepsHandle.share_data`, which also calls `finish`.
"""

from kvstore.bindings.accelerate.functions import (
    LocalStepsHandle,
    compress_gradients,
    share_data,
    skip_initial_broadcast,
    use_local_steps,
)

__all__ = ["LocalStepsHandle", "compress_gradients", "share_data", "skip_initial_broadcast", "use_local_steps"]
