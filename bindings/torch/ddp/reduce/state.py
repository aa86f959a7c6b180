"""The state that the all-reduce keeps between steps, and the format in which `state_dict` returns it.

The format holds only types that `torch.load` accepts by default:

    version      2
    codec        the codec's name
    rank, world_size
    machines     the ranks of each machine; empty if the layout is flat
    parameters   name -> {shape, round, cuts: [[elements, owner, rail], ...]}; equal on all ranks
    memory       piece -> {name: tensor}: residuals, momentum and the codec's own state; differs between ranks

A state from another layout is repartitioned. Until a parameter's next round it has no cuts, and 'name/whole' holds its
residual and momentum as this rank's terms of the mean over ranks. Version 1 has flat layouts, and no rails.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Annotated, Any

import msgspec
import numpy as np

import torch
from kvstore.bindings.torch.ddp.reduce.layout import RailLayout
from kvstore.bindings.torch.ddp.reduce.plan import EVERY_RANK, Cut, GradientSpec, ParameterCuts, TensorPiece
from kvstore.compression.codec import Array
from kvstore.compression.encoder import KeyEncoder
from kvstore.errors import CheckpointError
from torch import Tensor

VERSION = 2
UNSENT = ("residual", "momentum")
"""The parts of the memory that carry over to another layout. They are linear in the gradients."""
_MEAN = "/mean"
_WHOLE = "/whole"
_ON_DEVICE = "residual on device"

_Count = Annotated[int, msgspec.Meta(ge=0)]


def mean_key(piece: TensorPiece) -> str:
    """Return 'parameter/index/mean', the key under which a piece's owner keeps the state for encoding its mean."""
    return piece.key + _MEAN


def memory_keys(name: str, pieces: int) -> list[str]:
    """Return the keys under which a rank may keep state for a parameter that is cut into this many pieces."""
    return [f"{name}/{place}{suffix}" for place in range(pieces) for suffix in ("", _MEAN)]


class PieceMemory:
    """This rank's residuals, momentum and codec state, by piece.

    A piece's state is in a host encoder, in `residuals` on a device, or, until its first use, in the loaded arrays.
    """

    def __init__(self, loaded: dict[str, dict[str, Array]] | None = None) -> None:
        """Keep the `loaded` arrays, by piece and part, until their first use. No encoder exists yet."""
        self._loaded = loaded or {}
        self._encoders: dict[str, KeyEncoder] = {}
        self.residuals: dict[str, Tensor] = {}

    def encoder(self, key: str, make: Callable[[], KeyEncoder]) -> KeyEncoder:
        """Return a piece's host encoder. On first use, create it with `make` and give it any loaded state."""
        if key not in self._encoders:
            self._encoders[key] = make()
            self._encoders[key].load_state(self._loaded.pop(key, {}))
        return self._encoders[key]

    def residual(self, key: str, device: torch.device) -> Tensor | None:
        """Return a piece's residual on `device`, or None. The caller stores the next residual in `residuals`.

        On first use, a loaded residual is moved to `device`, and the piece's other loaded state is dropped.
        """
        if "residual" in (loaded := self._loaded.pop(key, {})):
            self.residuals[key] = torch.from_numpy(loaded["residual"]).to(device)
        return self.residuals.get(key)

    def take_whole(self, part: str, gradients: Sequence[GradientSpec]) -> Tensor | None:
        """Remove the residuals or momentum (`part`) left by another layout, and return them as one flat tensor.

        Gradients without any get zeros. Return None if none of the gradients has this part.
        """
        arrays = [self._loaded.get(gradient.name + _WHOLE, {}).pop(part, None) for gradient in gradients]
        if all(array is None for array in arrays):
            return None
        pairs = zip(gradients, arrays, strict=True)
        return torch.cat([torch.zeros(spec.n) if array is None else torch.from_numpy(array) for spec, array in pairs])

    def put(self, part: str, flat: Tensor, pieces: Sequence[TensorPiece]) -> None:
        """Store these pieces' slices of `flat` as their residual or momentum (`part`), skipping all-zero slices.

        The pieces must not have been encoded yet.
        """
        for piece in pieces:
            if (values := flat[piece.start : piece.start + piece.n]).any():
                self._loaded.setdefault(piece.key, {})[part] = values.clone().numpy()

    def copy_of(self, keys: Iterable[str]) -> dict[str, dict[str, Array]]:
        """Return the state of the pieces with these keys, for `roll_back`. A residual on a device stays there."""
        state: dict[str, dict[str, Array]] = {}
        for key in keys:
            if key in self.residuals:
                state[key] = {_ON_DEVICE: self.residuals[key].clone()}
            else:
                state[key] = self._encoders[key].state() if key in self._encoders else self._loaded.get(key, {})
        return state

    def roll_back(self, keys: Iterable[str], state: Mapping[str, dict[str, Array]]) -> None:
        """Give the pieces with these keys their `state` from `copy_of`, and clear those that it lacks."""
        for key in keys:
            parts = state.get(key, {})
            self.residuals.pop(key, None)
            if _ON_DEVICE in parts:
                self.residuals[key] = parts[_ON_DEVICE]
            elif key in self._encoders:
                self._encoders[key].load_state(parts)
            else:
                self._loaded[key] = parts

    def saved(self) -> dict[str, dict[str, Tensor]]:
        """Return a copy of all state as CPU tensors, by piece and part."""
        arrays = self._loaded | {key: encoder.state() for key, encoder in self._encoders.items()}
        arrays |= {key: {"residual": residual.cpu().numpy()} for key, residual in self.residuals.items()}
        return {
            key: {name: torch.from_numpy(np.array(array)) for name, array in parts.items()}
            for key, parts in arrays.items()
            if parts
        }


class _Parameter(msgspec.Struct):
    """The saved form of a plan's `ParameterCuts`."""

    shape: list[_Count]
    round: _Count
    cuts: list[Cut]


class SavedReducerState(msgspec.Struct):
    """A state of the hook, in the module's format. `world_size` is 0 if it was saved before the first step.

    The constructor validates nothing; `parse` does.
    """

    codec: str
    rank: _Count = 0
    world_size: _Count = 0
    machines: list[list[_Count]] = []
    parameters: dict[str, _Parameter] = {}
    memory: dict[str, dict[str, Any]] = {}

    @classmethod
    def of(
        cls, codec: str, rank: int, layout: RailLayout, entries: Mapping[str, ParameterCuts], memory: PieceMemory
    ) -> SavedReducerState:
        """Create a saved state with copies of a reducer's plan entries and memory. A flat layout lists no machines."""
        parameters = {name: _Parameter([*entry.shape], entry.round, [*entry.cuts]) for name, entry in entries.items()}
        machines = [] if layout.is_flat else [[*ranks] for ranks in layout.machines]
        return cls(codec, rank, layout.world_size, machines, parameters, memory.saved())

    @property
    def layout(self) -> RailLayout:
        """The layout in which the state was saved: that of `machines`, or a flat one if none are listed."""
        return RailLayout.of(self.machines or [range(self.world_size)])

    @classmethod
    def parse(cls, state: object, codec: str) -> SavedReducerState:
        """Validate and copy a result of `as_dict`, for a hook with this codec.

        Raises CheckpointError if the state is damaged, has an unknown version, or belongs to another codec. A state
        without parameters suits any codec.
        """
        version = state.get("version") if isinstance(state, Mapping) else None
        if version not in (1, VERSION):
            raise CheckpointError(
                f"the hook's state has version {version!r}, but this release reads 1 and {VERSION}: pass what "
                f"`state_dict` returned, and upgrade if it came from a later release"
            )

        try:
            saved = msgspec.convert(state, cls)
        except msgspec.ValidationError as error:
            raise CheckpointError(f"the hook's state is damaged: {error}") from error

        if saved.codec != codec and saved.parameters:
            text = f"the hook's state belongs to the codec {saved.codec!r}, not {codec!r}: start without it to switch"
            raise CheckpointError(text)

        saved._check_pieces()
        saved.memory = saved._copy_memory()
        return saved

    def as_dict(self) -> dict[str, Any]:
        """Return a copy of the state in the module's format, which has only plain containers and CPU tensors."""
        parameters = {
            name: {"shape": [*parameter.shape], "round": parameter.round, "cuts": [[*cut] for cut in parameter.cuts]}
            for name, parameter in self.parameters.items()
        }

        fields = msgspec.structs.asdict(self)
        fields["codec"] = str(self.codec)  # With `weights_only`, `torch.load` refuses an enum.
        return {"version": VERSION, **fields, "parameters": parameters, "memory": self._copy_memory()}

    def check_owner(self, rank: int, world_size: int) -> None:
        """Raise CheckpointError if the state has residuals that belong to another rank or world size.

        A state with an empty `memory` suits any rank.
        """
        if self.memory and (rank, world_size) != (self.rank, self.world_size):
            raise CheckpointError(
                f"the hook's state holds the residuals of rank {self.rank} of {self.world_size}, but this is rank "
                f"{rank} of {world_size}: with the codec {self.codec!r} each rank has to save and load its own state. "
                f"To drop the residuals, set state['memory'] = {{}}",
                rank=rank,
            )

    def restore(self, rank: int, layout: RailLayout) -> tuple[dict[str, ParameterCuts], PieceMemory]:
        """Return the plan's entries and the memory for this rank in `layout`. Raises the error of `check_owner`.

        If the state comes from another layout, its cuts are dropped, and its memory is joined into whole parameters.
        """
        self.check_owner(rank, layout.world_size)

        # The cuts stay valid only for the same machines, and if all their rails still exist.
        cuts = [cut for parameter in self.parameters.values() for cut in parameter.cuts]
        is_same_layout = layout.machines == self.layout.machines and all(cut.rail < layout.rails for cut in cuts)

        entries = {
            name: ParameterCuts(tuple(parameter.shape), parameter.round, [*parameter.cuts] if is_same_layout else [])
            for name, parameter in self.parameters.items()
        }
        arrays = {key: {name: part.numpy() for name, part in parts.items()} for key, parts in self.memory.items()}
        return entries, PieceMemory(arrays if is_same_layout or not arrays else self._whole(arrays))

    def _whole(self, arrays: dict[str, dict[str, Array]]) -> dict[str, dict[str, Array]]:
        """Join the residuals and momentum of each parameter's pieces into arrays under 'name/whole'.

        They are scaled so that their mean over ranks is the part of the gradients that the results still lack.
        """
        whole = {key: parts for key, parts in arrays.items() if key.endswith(_WHOLE)}

        # A piece's own residual is of a machine's weighted sum, and that of its mean is of the mean over all ranks.
        factors = {"": 1 / self.layout.weight, _MEAN: self.world_size}
        for name, parameter in self.parameters.items():
            n = math.prod(parameter.shape)
            start = 0
            for place, cut in enumerate(parameter.cuts):
                for (suffix, factor), part in itertools.product(factors.items(), UNSENT):
                    if (values := arrays.get(f"{name}/{place}{suffix}", {}).get(part)) is not None:
                        if part not in (parts := whole.setdefault(name + _WHOLE, {})):
                            parts[part] = np.zeros(n, np.float32)
                        parts[part][start : start + cut.n] += factor * values.reshape(-1)
                start += cut.n
        return whole

    def _copy_memory(self) -> dict[str, dict[str, Tensor]]:
        """Return a copy of `memory` in which every tensor is a detached copy on the CPU."""
        return {
            key: {name: part.detach().to("cpu", copy=True) for name, part in parts.items()}
            for key, parts in self.memory.items()
        }

    def _check_pieces(self) -> None:
        """Raise CheckpointError unless the machines, the cuts and the memory are consistent with each other."""
        # The machines must not be empty, and together must have each rank exactly once.
        if self.machines and (
            not all(self.machines) or sorted(itertools.chain(*self.machines)) != [*range(self.world_size)]
        ):
            raise CheckpointError(f"the hook's state is damaged: {self.machines} are not its {self.world_size} ranks")

        owners, rails = (len(self.machines), self.layout.rails) if self.machines else (self.world_size, 1)

        # Each parameter's cuts must be valid, and must cover it exactly.
        lengths: dict[str, int] = {}
        for name, saved in self.parameters.items():
            valid = all(n > 0 and EVERY_RANK <= owner < owners and 0 <= rail < rails for n, owner, rail in saved.cuts)
            if not saved.cuts:
                lengths[name + _WHOLE] = math.prod(saved.shape)
            elif not valid or sum(cut.n for cut in saved.cuts) != math.prod(saved.shape):
                raise CheckpointError(f"the hook's state is damaged: the chunks of {name!r} are invalid", key=name)
            lengths |= {f"{name}/{place}": cut.n for place, cut in enumerate(saved.cuts)}

        # Each entry of the memory must belong to a piece. Loading it into an encoder validates its arrays.
        for key, parts in self.memory.items():
            n = lengths.get(key.removesuffix(_MEAN))
            if n is None or not all(isinstance(part, Tensor) for part in parts.values()):
                raise CheckpointError(f"the hook's state is damaged: {key!r} is not a chunk with tensors", key=key)
            arrays = {name: part.detach().cpu().numpy() for name, part in parts.items()}
            KeyEncoder(key, n, np.dtype(np.float32)).load_state(arrays)
