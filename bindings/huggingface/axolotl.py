"""A plugin of Axolotl, for `launch --local-steps`. The launcher's `sitecustomize` loads it."""

from __future__ import annotations

from typing import Any

from axolotl.integrations.base import BasePlugin, PluginManager

from kvstore.bindings.frameworks.patches import require_version
from kvstore.bindings.huggingface.automatic import job_settings

_DEFAULT_SEED = 42  # that of the Trainer


class SharedDataPlugin(BasePlugin):  # type: ignore[misc]  # Axolotl is not read by mypy
    def load_datasets(self, cfg: Any, preprocess: bool = False) -> None:
        """Without a seed, Axolotl would shuffle and split the data differently on each machine. It still loads it."""
        if cfg.seed is None:
            cfg.seed = _DEFAULT_SEED

    def post_trainer_create(self, cfg: Any, trainer: Any) -> None:
        """Turn `max_steps` back into epochs, and the warm-up into a share of the run.

        Axolotl derives the steps from `num_epochs` for one machine, so N machines would train N times as much.
        """
        args = trainer.args
        if cfg.max_steps or args.max_steps <= 0:
            return
        if cfg.warmup_steps is None:  # the Trainer takes a value below 1 as a share
            args.warmup_steps = min(cfg.warmup_ratio or args.warmup_steps / args.max_steps, 0.999)
        args.max_steps = -1
        args.num_train_epochs = cfg.num_epochs


def install() -> None:
    if job_settings()["share_data"]:
        require_version("transformers", "5.3", "Axolotl")  # 4.x would take the warm-up's share for a number of steps
        PluginManager.get_instance().register(f"{__name__}.{SharedDataPlugin.__name__}", required=True)
