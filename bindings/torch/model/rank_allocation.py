"""`RankAllocation`: refuses PEFT's methods that prune an adapter by the gradients of one replica."""

from __future__ import annotations

from typing import Any

from kvstore.errors import ConfigError
from torch import nn


class RankAllocation:
    """Watches a model for the allocation of ranks by AdaLoRA, and of subspaces by AdaMSS.

    Both rank an adapter's parts by scores that they derive from the gradients. With local steps, each replica has its
    own gradients, so the replicas would prune different parts, and save adapters of different shapes.
    """

    def __init__(self, model: Any) -> None:
        """Find such adapters in `model`, without keeping it. Anything but a module has none."""
        # PEFT's wrappers forward unknown attributes to their inner model, so read only each module's own.
        members = [vars(module) for module in model.modules()] if isinstance(model, nn.Module) else []
        self._allocators = [own["rankallocator"] for own in members if "rankallocator" in own]

        configs = [
            config
            for own in members
            if isinstance(own.get("peft_config"), dict)
            for config in own["peft_config"].values()
        ]
        self._has_asa = any(getattr(config, "use_asa", False) and not config.inference_mode for config in configs)

    def refuse(self) -> None:
        """Raise ConfigError if the model allocates. Call it in each step of a job with several replicas.

        AdaLoRA allocates only if the script calls `update_and_allocate`, whose first call stores scores.
        """
        if self._has_asa:
            method, remedy = "AdaMSS with use_asa=True", "set use_asa=False"
        elif any(allocator.ipt for allocator in self._allocators):
            method, remedy = "AdaLoRA's update_and_allocate", "use LoRA, whose ranks are fixed"
        else:
            return
        raise ConfigError(
            f"{method} prunes the adapter by this replica's gradients, so with local steps each replica would keep "
            f"other parts of it: {remedy}, or use gradient compression instead of local steps"
        )
