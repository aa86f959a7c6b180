"""`gradkv export`: turns the final weights in a checkpoint directory into the files of `save_pretrained`."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from kvstore.checkpoint.drafts import PLACEHOLDER
from kvstore.checkpoint.final import DESCRIPTION, FOLDER, Description
from kvstore.checkpoint.finished import has_finished
from kvstore.checkpoint.format import replaced, safetensors_layout
from kvstore.checkpoint.periodic import PeriodicCheckpoint, complete, latest_round, parts_in
from kvstore.errors import CheckpointError, ConfigError
from kvstore.values.state import VALUE


def export(directory: Path, output: Path) -> str:
    """Return what was written, and how to load it. Raises CheckpointError and ConfigError."""
    if output.exists() and any(path.name != PLACEHOLDER for path in output.iterdir()):
        raise ConfigError(f"{output} is not empty: choose a new directory for the model")
    if directory.name == FOLDER and not (directory / FOLDER).is_dir():
        directory = directory.parent
    final = _final_in(directory)
    checkpoint = final.read()
    if DESCRIPTION not in checkpoint.registered:
        raise CheckpointError(f"{final} is a periodic one: the job has no final weights", path=str(directory))
    description = Description.decode(bytes(checkpoint.registered[DESCRIPTION]))
    weights = {str(key): np.asarray(arrays[VALUE]) for key, arrays in checkpoint.arrays.items()}
    obstacles = [f"{name!r} is not trained, so the servers do not have it" for name in description.missing]
    obstacles += [f"{key!r} is no part of the model's own files" for key in weights if key not in description.names]
    if obstacles:  # `from_pretrained` would initialize what is missing at random
        description.configs, name = {}, "trained.safetensors"
        usage = (
            f"These are only the trained tensors, because {obstacles[0]}. Build the model as your script does, and "
            f"call model.load_state_dict(safetensors.torch.load_file({str(output / name)!r}), strict=False)"
        )
    else:
        weights = {description.names[key]: array for key, array in weights.items()}
        is_adapter = "adapter_config.json" in description.configs
        name = "adapter_model.safetensors" if is_adapter else "model.safetensors"
        call = "PeftModel.from_pretrained(base_model, " if is_adapter else "from_pretrained("
        usage = f"Load them with {call}{str(output)!r})"

    output.mkdir(parents=True, exist_ok=True)
    header, ordered = safetensors_layout(weights, {"format": "pt"})
    with replaced(output / name) as file:
        file.write(header)
        for _, array in ordered:
            file.write(array.reshape(-1).view(np.uint8).data)
    for config, text in description.configs.items():
        with replaced(output / config) as file:
            file.write(text.encode())
    text = f"wrote the final weights, of round {final.round}, to {output / name}. {usage}"
    if (latest := latest_round(directory)) > final.round:
        text += f". The job has since trained on to round {latest} without finishing, which these weights lack"
    return text


def _final_in(directory: Path) -> PeriodicCheckpoint:
    if (directory / FOLDER).is_dir() and (found := complete(parts_in(directory / FOLDER))):
        return found[-1]
    periodic = complete(parts_in(directory))
    if takeovers := sorted(directory.glob("takeover-*")):
        advice = f"Another machine has taken this job over: pass {' or '.join(map(str, takeovers))}"
    elif not periodic:
        advice = "Pass the job's --checkpoint-dir, on its first machine"
    elif has_finished(periodic[-1]):
        advice = "This job has finished without them, so take the model that its script has saved"
    else:
        advice = (
            "If the job has stopped, and no other machine has taken it over, run its `launch` command again: it "
            f"resumes from round {periodic[-1].round}"
        )
    raise CheckpointError(
        f"{directory} has no final weights. A job with local steps writes them when it has finished training a model "
        f"of transformers or PEFT. {advice}",
        path=str(directory),
    )
