"""Checks that a model's saved files load and have every trained tensor, and adds the tensors that they omit.

Libraries rename, transpose, split and fuse tensors when they save. So tensors are recognized by a checksum of their
values, which depends neither on names nor on the order of the elements, and which adds up over the parts of a tensor.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

import safetensors.torch

import torch
from kvstore.bindings.torch.internals import local_part
from kvstore.bindings.torch.local_steps.checkpoint.model_files import (
    ADAPTER_WEIGHTS,
    base_layer_tensors,
    has_adapters,
    library_state,
    on_host,
    pretrained_model,
    running_statistics,
    without_ties,
)
from kvstore.bindings.torch.local_steps.replica.group import Replica
from kvstore.bindings.torch.local_steps.replica.shards import all_gather
from kvstore.bindings.torch.model.parameters import Parameters, has_elements
from kvstore.checkpoint.final import TRAINED
from torch import Tensor

_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32}
"""The integer dtype as which elements of each size in bytes are summed. Wider elements are summed as int64."""
_MAX_SUMMED_ELEMENTS = 2**22
"""The most elements that are widened to int64 at once."""


def complete_files(parameters: Parameters, modified: Collection[str], folder: Path, replica: Replica) -> list[str]:
    """Verify the files in the leader's `folder`, add the trained tensors that they lack, and return those names.

    A base model's tensors go into the adapter's file, from which PEFT loads them. Others go into `trained.safetensors`.
    `modified` names the frozen parameters that training has changed, which count as trained. Every process of the
    replica must call this, and all raise an error if the files do not load.
    """
    model = pretrained_model(parameters)
    is_leader = replica.position == 0
    trained = _trained_tensors(parameters, modified, model)

    # A whole model's tensors may be split or fused in its files, so that only the total of their checksums is equal.
    whole = {} if model is None or has_adapters(model) else without_ties(library_state(model))
    checksums = _checksums([*trained.values(), *whole.values()])

    def find_omitted() -> list[str]:
        """Load the configuration, and return the names of the trained tensors that the files lack."""
        _load_configuration(model, folder)
        saved = _saved_checksums(folder)
        whole_ids = set(map(id, whole.values())) & checksums.keys()
        if whole_ids and _total(checksums[tensor_id] for tensor_id in whole_ids) == _total(saved.elements()):
            return [name for name, tensor in trained.items() if id(tensor) not in whole_ids]

        # Equal tensors cannot be told apart, so all of them count as omitted unless the files have as many.
        lacking = Counter(checksums[id(tensor)] for tensor in trained.values()) - saved
        return [name for name, tensor in trained.items() if checksums[id(tensor)] in lacking]

    names: list[str] = replica.run_on_all_ranks(lambda: find_omitted() if is_leader else [])[0]
    values = on_host({name: trained[name] for name in names}, is_leader)

    # Only the tensors of the base model have a name in the adapter's file.
    adapter_names: dict[int, str] = {}
    if model is not None and has_adapters(model):
        in_base = base_layer_tensors(model, library_state(model), {id(trained[name]) for name in names})
        adapter_names = {id(tensor): name for name, tensor in in_base.items()}

    adapter_files = list(folder.rglob(ADAPTER_WEIGHTS))
    additions: dict[Path, dict[str, Tensor]] = {}
    for name, value in values.items():
        adapter_name = adapter_names.get(id(trained[name])) if adapter_files else None
        for path in adapter_files if adapter_name else [folder / TRAINED]:
            additions.setdefault(path, {})[adapter_name or name] = value
    for path, tensors in additions.items():
        _add_to_file(path, tensors)
    return names


def _trained_tensors(parameters: Parameters, modified: Collection[str], model: Any) -> dict[str, Tensor]:
    """Return the tensors that training has changed, and that the files must therefore have, by name.

    It leaves out the adapters from which PEFT saves other values: a prompt's encoder, pruned ranks or top-k weights.
    """
    tensors = parameters.tensors | running_statistics(parameters) | {name: parameters.frozen[name] for name in modified}
    converted = {
        name
        for name, config in (model.peft_config.items() if model is not None and has_adapters(model) else ())
        if config.is_prompt_learning
        or (config.peft_type == "ADALORA" and config.rank_pattern)
        or getattr(config, "save_only_topk_weights", False)
    }
    return {name: one for name, one in tensors.items() if has_elements(one) and converted.isdisjoint(name.split("."))}


def _load_configuration(model: Any, folder: Path) -> None:
    """Load the configuration files in `folder` as the model's library would, and let its errors through."""
    if model is None:
        return

    if (folder / "config.json").exists():
        type(model.config).from_pretrained(folder)
    if (folder / "generation_config.json").exists():
        sys.modules["transformers"].GenerationConfig.from_pretrained(folder)
    for path in folder.rglob("adapter_config.json"):
        sys.modules["peft"].PeftConfig.from_pretrained(str(path.parent))


def _checksums(tensors: Iterable[Tensor]) -> dict[int, tuple[int, int]]:
    """Return the checksum of each tensor that has plain values, by its `id`. Sharded ones are gathered one by one."""
    checksums = {}
    for tensor_id, tensor in {id(tensor): tensor for tensor in tensors if has_elements(tensor)}.items():
        [(_, whole)] = all_gather([("", tensor, local_part(tensor).detach())])
        checksums[tensor_id] = _checksum(whole)
    return checksums


def _saved_checksums(folder: Path) -> Counter[tuple[int, int]]:
    """Read the safetensors files below `folder`, one tensor at a time, and count the tensors' checksums."""
    checksums: Counter[tuple[int, int]] = Counter()
    for path in folder.rglob("*.safetensors"):
        with safetensors.safe_open(path, "pt") as file:
            names = file.keys()
            checksums.update(_checksum(file.get_tensor(name)) for name in names)
    return checksums


def _checksum(tensor: Tensor) -> tuple[int, int]:
    """Return the tensor's size in bytes, and the sum of its elements' bit patterns modulo 2**64.

    A tensor subclass, such as a quantized weight, has no plain elements, and gets the sum 0.
    """
    if type(tensor) is not Tensor or not tensor.numel():
        return tensor.nbytes, 0

    bits = tensor.contiguous().view(-1).view(_INTEGERS.get(tensor.element_size(), torch.int64))
    return tensor.nbytes, sum(int(part.sum(dtype=torch.int64)) for part in bits.split(_MAX_SUMMED_ELEMENTS)) % 2**64


def _total(checksums: Iterable[tuple[int, int]]) -> tuple[int, int]:
    """Return the checksum that the concatenation of tensors with these `checksums` would have."""
    pairs = list(checksums)
    return sum(size for size, _ in pairs), sum(bits for _, bits in pairs) % 2**64


def _add_to_file(path: Path, tensors: Mapping[str, Tensor]) -> None:
    """Add `tensors` to the safetensors file at `path`, which is created if it does not exist."""
    # Loading from bytes maps no file, and a clone shares no memory, which the format forbids.
    present = safetensors.torch.load(path.read_bytes()) if path.exists() else {}
    added = {name: tensor.clone() for name, tensor in tensors.items()}
    safetensors.torch.save_file(present | added, path, {"format": "pt"})
