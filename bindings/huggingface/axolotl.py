"""A plugin of Axolotl, for `launch --local-steps`. The launcher's `sitecustomize` loads it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from axolotl.integrations.base import BasePlugin, PluginManager

from kvstore.bindings.frameworks.patches import require_version
from kvstore.bindings.huggingface.automatic import job_settings

if TYPE_CHECKING:
    from axolotl.utils.dict import DictDefault
    from transformers import Trainer

_DEFAULT_SEED = 42
"""The Trainer's default seed."""


class SharedDataPlugin(BasePlugin):  # type: ignore[misc]  # Axolotl is not read by mypy
    """An Axolotl plugin that prepares its configuration for shared data: one seed, and an end by epochs."""

    def load_datasets(self, cfg: DictDefault, preprocess: bool = False) -> None:
        """Set a default seed, without which Axolotl would shuffle and split the data differently on each machine.

        It returns None, so Axolotl still loads the data itself.
        """
        if cfg.seed is None:
            cfg.seed = _DEFAULT_SEED

    def post_trainer_create(self, cfg: DictDefault, trainer: Trainer) -> None:
        """Turn `max_steps` back into epochs, and the warm-up into a share of the run.

        Axolotl derives the steps from `num_epochs` for one machine, so N machines would train N times as much. Nothing
        changes if the user has set `max_steps`, and a `warmup_steps` of the user's is kept.
        """
        args = trainer.args
        if cfg.max_steps or args.max_steps <= 0:
            return

        # The Trainer takes a `warmup_steps` below 1 as a share of the run.
        if cfg.warmup_steps is None:
            args.warmup_steps = min(cfg.warmup_ratio or args.warmup_steps / args.max_steps, 0.999)
        args.max_steps = -1
        args.num_train_epochs = cfg.num_epochs


def install() -> None:
    """Register `SharedDataPlugin` with Axolotl, if the job shares its data.

    In that case it raises `NotSupportedError` if transformers is older than 5.3.
    """
    if job_settings()["share_data"]:
        # Transformers 4.x would take the warm-up's share for a number of steps.
        require_version("transformers", "5.3", "Axolotl")
        PluginManager.get_instance().register(f"{__name__}.{SharedDataPlugin.__name__}", required=True)
