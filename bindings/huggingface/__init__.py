"""Gradient compression and local steps (DiLoCo) for the Trainer of Hugging Face::

    trainer = Trainer(model, args, train_dataset=data)
    CompressionCallback().attach(trainer)               # or LocalStepsCallback(sync_every="auto").attach(trainer)

Start the script with `torchrun` or `accelerate launch`. The Trainer's checkpoints include the callback's state, and
its logs include the callback's metrics.
"""

from kvstore.bindings.huggingface.compression import CompressionCallback
from kvstore.bindings.huggingface.local_steps import LocalStepsCallback

__all__ = ["CompressionCallback", "LocalStepsCallback"]
