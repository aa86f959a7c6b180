"""Reads version 1 of the final model, and checks the files of versions 2 and 3, which no worker has verified.

0.8.0 wrote version 1 to DIR/final. It has the trained tensors, and a description of them.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Literal

import msgspec

from kvstore.checkpoint.final import TRAINED, Manifest, Slice, trained_tensors, write_tensors
from kvstore.checkpoint.periodic import PeriodicCheckpoint
from kvstore.errors import CheckpointError
from kvstore.values.dtypes import NDArray

FOLDER = "final"
DESCRIPTION = "kept state description"


class FinalModelV1Description(msgspec.Struct):
    """The description of a version 1 final model: how the store's keys make up a Hugging Face model.

    Attributes:
        configs: The texts of its configuration files, by file name.
        names: The name of each key in its file of weights.
        missing: The tensors of that file which were not trained, so that the servers did not have them.
    """

    version: Literal[1]
    configs: dict[Literal["config.json", "generation_config.json", "adapter_config.json"], str]
    names: dict[str, str]
    missing: list[str]

    @classmethod
    def decode(cls, data: bytes) -> FinalModelV1Description:
        """Parse a description from zlib-compressed JSON. Raises CheckpointError if it is malformed."""
        try:
            return msgspec.json.decode(zlib.decompress(data), type=cls)
        except (zlib.error, msgspec.DecodeError) as error:
            raise CheckpointError(f"the description of the final model cannot be read: {error}") from error

    def weights_file(self, values: Mapping[str, NDArray]) -> tuple[str, Mapping[str, NDArray]]:
        """Return the name of the weights file to export, and its tensors by name.

        A complete model or adapter gets its Hugging Face file name and tensor names. If tensors are missing or a key
        has no name, `values` is returned unchanged under the file name `TRAINED`.
        """
        # From an incomplete file, `from_pretrained` would load a different model.
        if self.missing or values.keys() - self.names.keys():
            return TRAINED, values
        name = "adapter_model.safetensors" if "adapter_config.json" in self.configs else "model.safetensors"
        return name, {self.names[key]: array for key, array in values.items()}


def unverified_tensors(manifest: Manifest, values: Mapping[str, NDArray]) -> dict[str, NDArray]:
    """Return the trained tensors among `values` that the exported files of `manifest` lack, wholly or in part."""
    pieces = (piece for file in manifest.files for piece in file.pieces if isinstance(piece, Slice))
    sizes = {(str(piece.key), piece.start): piece.stop - piece.start for piece in pieces}
    used: Counter[str] = Counter()
    for (key, _), size in sizes.items():
        used[key] += size

    # Of several equal values, the files refer only to the first.
    checksums = {key: zlib.crc32(value.tobytes()) for key, value in values.items()}
    held = {checksums[key] for key, value in values.items() if used[key] >= value.nbytes}
    return {key: value for key, value in values.items() if checksums[key] not in held}


def export(final: PeriodicCheckpoint, output: Path) -> Manifest:
    """Write the model `final` to the directory `output`, and return a manifest that says what it has and lacks.

    The weights file is always written, and the configuration files are added unless it holds only the bare trained
    tensors. Raises CheckpointError if `final` has no valid description.
    """
    checkpoint = final.read()
    if DESCRIPTION not in checkpoint.registered:
        text = f"{final} is a periodic checkpoint: the job has no final weights"
        raise CheckpointError(text, path=str(final.folder.parent))
    description = FinalModelV1Description.decode(bytes(checkpoint.registered[DESCRIPTION]))

    output.mkdir(parents=True, exist_ok=True)
    file_name, tensors = description.weights_file(trained_tensors(checkpoint))
    write_tensors(output / file_name, tensors)
    if file_name != TRAINED:
        for config, text in description.configs.items():
            (output / config).write_text(text, encoding="utf-8")

    source = (
        "the trained tensors of the last round. The job ran with 0.8.0, which kept no tokenizer, no resized embeddings "
        "and no best model"
    )
    return Manifest(2, [], source, f"it lacks {description.missing[0]!r}" if description.missing else "")
