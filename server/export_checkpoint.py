"""`gradkv export --last-checkpoint`: writes the weights of a job's last periodic checkpoint as a model's files."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path

import numpy as np

from kvstore.checkpoint.final import FOLDER, TRAINED, VERSION, Manifest, trained_tensors, write_tensors
from kvstore.checkpoint.format import TYPES, USER_STATE
from kvstore.checkpoint.model_layout import ModelLayout, read_layout, run_number
from kvstore.checkpoint.periodic import latest_whole
from kvstore.errors import CheckpointError
from kvstore.local_steps.timing.balance import SPEEDS
from kvstore.shared_types import BROADCAST
from kvstore.values.dtypes import NDArray
from kvstore.values.progress import LAST_ROUND, TRAINING_RUN


def write_last_checkpoint(directory: Path, output: Path) -> Manifest:
    """Write the model of the last checkpoint in `directory` to `output`, and return a manifest that describes it.

    The model gets its library's format if the checkpoint has all the tensors for that. The rest goes into
    `trained.safetensors`. Raises `CheckpointError` if there is no checkpoint of local steps.
    """
    periodic = latest_whole(directory)
    checkpoint = periodic.read()
    user_state = checkpoint.extra.get(USER_STATE, {})
    if LAST_ROUND not in user_state:
        text = f"{periodic} is not from a job with local steps: load it in your script, by resuming the job"
        raise CheckpointError(text, path=str(directory))

    # The store also has the workers' tables, and an empty value for each parameter that is no longer trained.
    trained = {
        key: value
        for key, value in trained_tensors(checkpoint).items()
        if value.size and key != SPEEDS and not key.startswith(BROADCAST)
    }

    # The first worker's file has the frozen parameters that training has changed, and the buffers.
    ranks = periodic.ranks()
    entries = periodic.read_worker(min(ranks)).registered if ranks else {}
    changed = _named_tensors(data for name, data in entries.items() if "frozen parameters" in name) | trained
    buffers = _named_tensors(data for name, data in entries.items() if "frozen parameters" not in name)
    tensors = buffers | changed

    # The layout may be that of a later training run of the script.
    run = run_number(user_state.get(TRAINING_RUN))
    layout = read_layout(directory / FOLDER)
    if layout is None or layout.run != run:
        layout = ModelLayout(1, run, buffers=list(buffers))

    output.mkdir(parents=True, exist_ok=True)
    written = {source for names in layout.weights.values() for source in names.values()}
    if written <= tensors.keys():
        for path in (*layout.texts, *layout.weights):
            (output / path).parent.mkdir(parents=True, exist_ok=True)
        for path, text in layout.texts.items():
            (output / path).write_text(text, encoding="utf-8")
        for path, names in layout.weights.items():
            write_tensors(output / path, {name: tensors[source] for name, source in names.items()})
    else:
        written = set()

    if rest := {name: tensors[name] for name in {*changed, *layout.buffers} - written if name in tensors}:
        write_tensors(output / TRAINED, rest)

    _, step = user_state[LAST_ROUND].split()
    manifest = Manifest(VERSION, source=f"the weights of step {step} (round {periodic.round})")
    manifest.companions = layout.companions
    if lacking := [name for name in layout.buffers if name not in tensors]:
        manifest.problem = f"no worker's file in {directory} has the model's buffers, such as {lacking[0]!r}"
    return manifest


def _named_tensors(entries: Iterable[NDArray]) -> dict[str, NDArray]:
    """Return the tensors of those registered `entries` whose state lists pairs of name and tensor.

    `kvstore.bindings.torch.checkpoint.serialize` specifies an entry: a safetensors file, whose metadata has the rest of
    the state as JSON.
    """
    tensors: dict[str, NDArray] = {}
    for data in entries:
        try:
            body_start = 8 + int.from_bytes(data[:8].tobytes(), "little")
            header = json.loads(data[8:body_start].tobytes())
            plain = json.loads(header["__metadata__"]["plain"])
            for pair in plain["state"]["tensors"]:
                name, reference = pair["tuple"]
                entry = header[reference["tensor"]]
                values = np.asarray(data[body_start:][slice(*entry["data_offsets"])])
                tensors.setdefault(name, values.view(TYPES[entry["dtype"]]).reshape(entry["shape"]))
        except KeyError, TypeError, ValueError:
            continue  # The entry is another kind of state.
    return tensors
