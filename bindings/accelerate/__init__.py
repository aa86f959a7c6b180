"""Gradient compression and local steps (DiLoCo) for a training loop that uses Hugging Face's accelerate::

    skip_initial_broadcast(accelerator)
    model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    compress_gradients(accelerator, model)
    loader = share_data(accelerator, loader)            # needed under `gradkv launch`

or::

    local = use_local_steps(accelerator, model, optimizer, sync_every="auto")
    ...                                                 # the loop, unchanged
    local.finish()

In a job whose workers come and go, train on `local.share_data(loader, epochs=3)`, which also calls `finish`.

With either, `accelerator.save_state` and `load_state` include its state, and `accelerator.log` adds its metrics.
"""

from kvstore.bindings.accelerate.functions import (
    LocalStepsHandle,
    compress_gradients,
    share_data,
    skip_initial_broadcast,
    use_local_steps,
)

__all__ = ["LocalStepsHandle", "compress_gradients", "share_data", "skip_initial_broadcast", "use_local_steps"]
