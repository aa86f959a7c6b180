"""Has the servers write the final weights of a model of transformers or PEFT, under any training loop."""

from __future__ import annotations

import copy
import logging
import sys
import tempfile
from pathlib import Path
from typing import Any

from kvstore.bindings.torch.model.parameters import Parameters
from kvstore.checkpoint.final import Description
from kvstore.store import KVStore
from torch import nn

log = logging.getLogger("kvstore")


def write_final_model(store: KVStore, parameters: Parameters) -> None:
    """Call it after the last round. No error may keep the script from saving its own copy."""
    if not store.checkpoints.steps.enabled or parameters.module is None:
        return
    try:
        description = _describe(parameters.module, parameters.names)
    except Exception as error:
        log.warning("`gradkv export` will not find the final weights, because the model cannot be described: %r", error)
        return
    if description is not None:
        store.checkpoints.steps.write_final(list(parameters.tensors), description.encode())


def _describe(root: nn.Module, keys: dict[int, str]) -> Description | None:
    """`keys`: those of the trained tensors, by their `id`."""
    peft, modeling = sys.modules.get("peft"), sys.modules.get("transformers.modeling_utils")
    if modeling is None:
        return None
    kinds = (modeling.PreTrainedModel, *([peft.PeftModel] if peft else []))
    models = (module for module in root.modules() if isinstance(module, kinds))
    model: Any = next((one for one in models if any(id(tensor) in keys for tensor in one.parameters())), None)
    if model is None:
        return None
    description = Description(1, {}, {}, [])
    if peft and isinstance(model, peft.PeftModel):
        tensors = dict([*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False)])
        # With "auto", PEFT would ask the Hub whether the embeddings were resized.
        tensors = peft.get_peft_model_state_dict(model, tensors, model.active_adapter, save_embedding_layers=False)
        with tempfile.TemporaryDirectory() as folder:
            model.active_peft_config.save_pretrained(folder)
            description.configs["adapter_config.json"] = Path(folder, "adapter_config.json").read_text()
    else:
        tensors = model.state_dict(keep_vars=True)
        config = copy.deepcopy(model.config)
        config.architectures, config.dtype = [type(model).__name__.removeprefix("FSDP")], model.dtype
        description.configs["config.json"] = config.to_json_string()
        if model.can_generate():
            description.configs["generation_config.json"] = model.generation_config.to_json_string()
    for name, tensor in tensors.items():
        if id(tensor) in keys:
            description.names.setdefault(keys[id(tensor)], name)  # loading ties the other names to the first
        else:
            description.missing.append(name)
    return description
