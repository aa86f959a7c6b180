"""The first format of a torch optimizer's state, which `Trainer.save_states` of gradkv 0.1.0 wrote."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

FORMAT_1 = "gradkv torch optimizer 1"
TAGS_1 = frozenset({"tensor"})


def saved_shapes(state: Mapping[str, Any], current: list[list[int]]) -> list[list[int]]:
    """Infer the shapes that the parameters had when this optimizer `state` was saved, since the format lacks them.

    A parameter gets the shape of its first non-scalar state tensor that differs from its `current` shape. If there is
    none, it gets its current shape.
    """
    indices = [index for group in state["param_groups"] for index in group["params"]]
    shapes = []
    for index, shape in zip(indices, current, strict=True):
        state_shapes = (list(getattr(value, "shape", ())) for value in state["state"].get(index, {}).values())
        shapes.append(next((other for other in state_shapes if other not in ([], shape)), shape))
    return shapes
