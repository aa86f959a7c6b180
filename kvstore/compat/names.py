"""Earlier names of modules, of their members and of entry-point groups. Targets are imported on first use."""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

OPTIMIZER_GROUP = "kvstore.optimizers"
"""The earlier name of the entry-point group `gradkv.optimizers`, which takes precedence."""

MODULES = {
    "kvstore.bindings.huggingface.callbacks": "kvstore.bindings.huggingface",
    "kvstore.bindings.torch.broadcast": "kvstore.bindings.torch.communication.horovod_api",
    "kvstore.bindings.torch.equalize": "kvstore.bindings.torch.communication.differing_tensors",
    "kvstore.bindings.torch.exchange": "kvstore.bindings.torch.optimizer.exchange",
    "kvstore.bindings.torch.initial_sync": "kvstore.bindings.torch.ddp.wrapping",
    "kvstore.bindings.torch.launched": "kvstore.bindings.torch.communication.launched",
    "kvstore.bindings.torch.local_steps.sampler": "kvstore.bindings.torch.local_steps.data.sampler",
    "kvstore.bindings.torch.local_steps.samples": "kvstore.bindings.torch.local_steps.data.samples",
    "kvstore.bindings.torch.local_steps.shared_loader": "kvstore.bindings.torch.local_steps.data.shared_loader",
    "kvstore.bindings.torch.local_steps.stream": "kvstore.bindings.torch.local_steps.data.stream",
    "kvstore.bindings.torch.local_steps.stream_checks": "kvstore.bindings.torch.local_steps.data.datasets_internals",
    "kvstore.bindings.torch.module": "kvstore.bindings.torch.mxnet_style.module",
    "kvstore.bindings.torch.muon": "kvstore.bindings.torch.communication.muon",
    "kvstore.bindings.torch.parameters": "kvstore.bindings.torch.model.parameters",
    "kvstore.bindings.torch.replacement": "kvstore.bindings.torch.local_steps.optim.schedules",
    "kvstore.bindings.torch.sharding": "kvstore.bindings.torch.model.sharding",
    "kvstore.bindings.torch.staging": "kvstore.bindings.torch.communication.staging",
    "kvstore.bindings.torch.states": "kvstore.compat.states",
    "kvstore.bindings.torch.store": "kvstore.bindings.torch.communication.store",
    "kvstore.bindings.torch.stored_weights": "kvstore.bindings.torch.mxnet_style.stored_weights",
    "kvstore.bindings.torch.trainer": "kvstore.bindings.torch.mxnet_style.trainer",
    "kvstore.bindings.torch.weight_sync": "kvstore.bindings.torch.edits.propagation",
    "kvstore.checkpoint.consensus": "kvstore.compat.consensus",
    "kvstore.compression.twobit": "kvstore.compression.codecs.twobit",
    "kvstore.dist.store": "kvstore.distributed.store",
    "kvstore.distributed.lane": "kvstore.distributed.session.lane",
    "kvstore.distributed.saving.checkpoint": "kvstore.distributed.checkpoint.save",
    "kvstore.distributed.saving.chunk_states": "kvstore.distributed.checkpoint.server_state",
    "kvstore.distributed.saving.resume": "kvstore.distributed.checkpoint.resume",
    "kvstore.distributed.saving.snapshots": "kvstore.distributed.checkpoint.periodic",
    "kvstore.local_steps.scaling": "kvstore.local_steps.auto_scale.rule",
    "kvstore.machines.handle": "kvstore.runtime.handle",
    "kvstore.machines.trace": "kvstore.runtime.trace",
    "kvstore.optimizer.jumps": "kvstore.local_steps.rounds.external_updates",
    "kvstore.optimizer.local_steps": "kvstore.local_steps.diloco",
    "kvstore.optimizer.outer": "kvstore.local_steps.outer.optimizer",
    "kvstore.optimizer.pace": "kvstore.local_steps.timing.balance",
    "kvstore.optimizer.qsvrg": "kvstore.qsvrg",
    "kvstore.parameters": "kvstore.validation",
    "kvstore.server.shard.saving.snapshot": "kvstore.server.shard.checkpoint.periodic",
    "kvstore.server.shard.saving.state": "kvstore.server.shard.checkpoint.chunk_state",
    "kvstore.server.shard.snapshot": "kvstore.server.shard.checkpoint.periodic",
    "kvstore.server.shard.state": "kvstore.server.shard.checkpoint.chunk_state",
    "kvstore.terms": "kvstore.shared_types",
}
"""The earlier names of modules, each with its current name."""
PACKAGES = ("kvstore.dist", "kvstore.distributed.saving", "kvstore.machines", "kvstore.server.shard.saving")
"""Packages that exist only as the parents of some of `MODULES`."""
MEMBERS = {
    "kvstore.compression.codec": {
        **dict.fromkeys(("payload_bytes", "payload_integer", "payload_number"), "kvstore.compression.payloads"),
        **dict.fromkeys(("Feedback", "Limits", "Number", "OnNonFinite"), "kvstore.compat.codecs"),
    },
    "kvstore.gossip": {"GossipStore": "kvstore.gossip.store"},
}
"""For each module, the members that it once had, and the modules that have them now."""


def moved_member(module: str, name: str) -> Any:
    """Import and return the member or submodule `name` that `module` had in an earlier release.

    It implements `__getattr__` for the modules of `MEMBERS`, and for packages that contained some of `MODULES`. Any
    other name raises AttributeError.
    """
    if f"{module}.{name}" in MODULES:
        return importlib.import_module(f"{module}.{name}")
    if name not in MEMBERS.get(module, ()):
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    return getattr(importlib.import_module(MEMBERS[module][name]), name)


class MovedModules:
    """An import finder and loader that resolves the earlier module names in `MODULES` to the current modules.

    It belongs at the end of `sys.meta_path`.
    """

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Return a spec for an earlier module name, or an empty package for one of `PACKAGES`, and else None."""
        if name in PACKAGES:
            return ModuleSpec(name, None, is_package=True)
        return ModuleSpec(name, self) if name in MODULES else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Do nothing and return None, so that Python creates the placeholder that `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        """Import the current module, and put it into `sys.modules` under the earlier name, in place of `module`."""
        sys.modules[module.__name__] = importlib.import_module(MODULES[module.__name__])
