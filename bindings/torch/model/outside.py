"""`OutsideParameters`: the tensors that optimizers train although they are not in the model, such as a loss's."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from weakref import WeakKeyDictionary

from torch import Tensor
from torch.optim import Optimizer

OUTSIDE = "outside_model."
"""The beginning of these tensors' names, which end with a number."""


class OutsideParameters:
    """Finds and names the tensors that optimizers train outside of a model.

    They are numbered in the order in which they are found. One that was found stays, even if its optimizer is freed,
    because that happens at a different time in each process.
    """

    def __init__(self, optimizers: Iterable[Optimizer]) -> None:
        self._optimizers: WeakKeyDictionary[Optimizer, None] = WeakKeyDictionary(dict.fromkeys(optimizers))
        self._found: dict[int, tuple[str, Tensor]] = {}
        self._copy_ids: set[int] = set()

    def add(self, optimizers: Iterable[Optimizer]) -> None:
        """Search these optimizers too."""
        self._optimizers.update(dict.fromkeys(optimizers))

    def ignore(self, weight_copies: Iterable[Tensor]) -> None:
        """Leave out tensors that the script has named as copies of the model's weights. They must stay alive."""
        self._copy_ids.update(map(id, weight_copies))

    def find(self, in_model: Collection[Tensor], was_in_model: Callable[[Tensor], bool]) -> list[tuple[str, Tensor]]:
        """Return the name and the tensor of each trained parameter that is not among the tensors `in_model`.

        An optimizer may still hold a tensor that the model has replaced, which `was_in_model` recognizes. It may also
        hold master weights: tensors in a wider dtype, which it trains in place of parameters of the same shape.
        """
        skipped_ids = self._copy_ids | set(map(id, in_model))
        held = {id(t): t for optimizer in self._optimizers for group in optimizer.param_groups for t in group["params"]}
        new = [tensor for key, tensor in held.items() if key not in skipped_ids and key not in self._found]

        if new := [tensor for tensor in new if tensor.requires_grad and not (tensor.is_meta or was_in_model(tensor))]:
            not_held = {(t.shape, t.element_size()) for t in in_model if t.requires_grad and id(t) not in held}
            for tensor in new:
                if not any(shape == tensor.shape and size < tensor.element_size() for shape, size in not_held):
                    self._found[id(tensor)] = f"{OUTSIDE}{len(self._found)}", tensor

        return [pair for key, pair in self._found.items() if key not in skipped_ids]
