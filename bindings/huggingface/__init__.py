"""Gradient compression and local steps (DiLoCo) for the Trainer of Hugging Face::

    trainer = Trainer(model, args, train_dataset=data, callbacks=[CompressionCallback()])
    trainer = Trainer(model, args, train_dataset=data, callbacks=[LocalStepsCallback(sync_every=100)])

Start the script with `torchrun` or `accelerate launch`. The Trainer's checkpoints include the callback's state, and
its logs include the callback's metrics.
"""

from kvstore.bindings.huggingface.callbacks import CompressionCallback, LocalStepsCallback

__all__ = ["CompressionCallback", "LocalStepsCallback"]
