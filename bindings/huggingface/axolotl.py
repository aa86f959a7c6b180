"""A plugin of Axolotl, for `launch --local-steps`. The launcher's `sitecustomize` loads it."""

from __future__ import annotations

from typing import Any

from axolotl.integrations.base import BasePlugin, PluginManager

from kvstore.bindings.huggingface.automatic import job_settings


class EpochsPlugin(BasePlugin):  # type: ignore[misc]  # Axolotl is not read by mypy
    """Axolotl turns `num_epochs` into `max_steps` for one machine, with which N machines would train N times as much.

    This turns the steps back into epochs, and the warm-up into a share of the run.
    """

    def post_trainer_create(self, cfg: Any, trainer: Any) -> None:
        args = trainer.args
        if cfg.max_steps or args.max_steps <= 0:
            return
        if cfg.warmup_steps is None:  # the Trainer takes a value below 1 as a share
            args.warmup_steps = min(cfg.warmup_ratio or args.warmup_steps / args.max_steps, 0.999)
        args.max_steps, args.num_train_epochs = -1, cfg.num_epochs


def install() -> None:
    if job_settings()["share_data"]:
        PluginManager.get_instance().register(f"{__name__}.{EpochsPlugin.__name__}", required=True)
