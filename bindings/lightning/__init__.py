"""Gradient compression and local steps (DiLoCo) for Lightning, each as one callback::

    from kvstore.bindings.lightning import CompressionCallback, LocalStepsCallback

    Trainer(devices=2, strategy="ddp", callbacks=[CompressionCallback()])
    Trainer(devices=2, strategy="ddp", callbacks=[LocalStepsCallback(sync_every="auto")])

Both work with `lightning.pytorch` and with `pytorch_lightning`, keep their state in Lightning's checkpoints, and
report communication metrics to the Trainer's loggers.
"""

from kvstore.bindings.lightning.compression import CompressionCallback
from kvstore.bindings.lightning.local_steps import LocalStepsCallback

__all__ = ["CompressionCallback", "LocalStepsCallback"]
