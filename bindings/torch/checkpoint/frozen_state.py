"""`FrozenState`: the modified frozen parameters of a model, as an object for checkpoints."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from kvstore.bindings.torch.checkpoint.serialize import check_version
from kvstore.bindings.torch.edits.modified import ModifiedFrozen
from kvstore.bindings.torch.model.parameters import as_stored, has_elements
from kvstore.errors import CheckpointError
from torch import Tensor, nn

VERSION = 1
"""The format version of `FrozenState.state_dict`.

The format is {'version': 1, 'tensors': pairs of name and value, 'notes': the binding's `notes`}.
"""


class FrozenState:
    """Saves and loads the frozen parameters of a model that have been modified since this object was created.

    It also saves the buffers of submodules that are modified without being trained, such as a teacher's.

    Attributes:
        notes: Plain values that the binding saves along with the tensors.
        loaded: The names of the tensors that were loaded since the binding last cleared this set.
    """

    def __init__(
        self,
        modified: ModifiedFrozen,
        module: nn.Module | None,
        whole: Mapping[str, Tensor] | None = None,
        prefetch: Callable[[list[str]], None] = lambda names: None,
    ) -> None:
        """Record the initial values of the frozen tensors, to detect later changes.

        Args:
            modified: Finds the frozen parameters that have changed.
            module: The model whose buffers are saved too, if there is one.
            whole: The full tensors to read and write, if `modified` sees only shards.
            prefetch: Called with the names of the parameters that are about to be read.
        """
        self.modified = modified
        self.module = module
        self.notes: dict[str, Any] = {}
        self.loaded: set[str] = set()
        self._loaded_buffers: set[str] = set()
        self._tensors = modified.frozen if whole is None else whole
        self._prefetch = prefetch
        modified.record(list(modified.frozen))

    def state_dict(self, search: bool = True) -> dict[str, Any]:
        """Return the modified frozen parameters, their modules' buffers and the notes, or {} if none is modified.

        The dict has the format of `VERSION`, and its tensors are not copies.

        With `search=False`, only the parameters that an earlier search has found count as modified.
        """
        modified = self.modified
        names = modified.find() if search else [name for name in modified.frozen if name in modified.known]
        if not names:
            return {}

        self._prefetch(names)
        tensors = [(name, as_stored(self._tensors[name])) for name in (*names, *self._buffers_beside(names))]
        return {"version": VERSION, "tensors": tensors, "notes": self.notes}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Copy the saved tensors into the model and restore `notes`. Raises CheckpointError if one does not fit.

        An empty state is ignored, and the format version of any other is checked. The tensors' names are added to
        `loaded`, and loaded parameters count as modified from then on.
        """
        if not state:
            return
        check_version(state, VERSION, "the state of the frozen parameters")

        self.notes = dict(state["notes"])
        unloaded_names = [name for name, value in state["tensors"] if not self._load(name, value)]
        if unloaded_names:
            raise CheckpointError(
                f"{len(unloaded_names)} saved frozen tensors, such as {unloaded_names[0]!r}, are not loaded, because "
                "the model has no frozen tensor of that name and shape: build the whole model before its binding is "
                "created"
            )

    @contextmanager
    def keeping_buffers(self) -> Iterator[None]:
        """Undo the block's changes to the buffers that this object has loaded.

        They are cloned on entry, and copied back on exit, unless the block raises.

        Another checkpoint entry may hold older values of them, from before the teacher's update.
        """
        values = {
            name: as_stored(self._tensors[name]).clone() for name in self._tensors if name in self._loaded_buffers
        }
        yield
        for name, value in values.items():
            self._load(name, value)

    def _load(self, name: str, value: Tensor) -> bool:
        """Copy `value` into the named tensor, and record it as loaded. Return False if it is missing or does not fit.

        A plain buffer is resized to fit. A loaded parameter is marked as modified.
        """
        if name not in self._tensors or not has_elements(tensor := self._tensors[name]):
            return False

        is_parameter = isinstance(tensor, nn.Parameter)
        if as_stored(tensor).shape != value.shape:
            if is_parameter or type(tensor) is not Tensor:
                return False
            tensor.resize_(value.shape)  # A buffer's shape may depend on the data.

        as_stored(tensor).copy_(value)
        self.loaded.add(name)
        if is_parameter:
            self.modified.add([name])
        else:
            self._loaded_buffers.add(name)
        return True

    def _buffers_beside(self, names: list[str]) -> list[str]:
        """Return the names of the persistent buffers in untrained submodules that contain one of these parameters."""
        frozen = self.modified.frozen
        modified_ids = {id(frozen[name]) for name in names}
        trained_ids = set(map(id, self.modified.trained()))
        buffer_ids: set[int] = set()

        # Descend to the largest submodules without trained parameters. In such a submodule, every entry of the state
        # dict that is not a parameter is a persistent buffer.
        to_visit = [] if self.module is None else [self.module]
        while to_visit:
            module = to_visit.pop()
            parameter_ids = set(map(id, module.parameters()))
            if parameter_ids & trained_ids:
                to_visit += module.children()
            elif parameter_ids & modified_ids:
                buffer_ids |= set(map(id, module.state_dict(keep_vars=True).values())) - parameter_ids
        return [name for name, tensor in frozen.items() if id(tensor) in buffer_ids and has_elements(tensor)]
