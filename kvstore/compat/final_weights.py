"""Reads version 1 of the final model, which 0.8.0 wrote to DIR/final: trained tensors, and a description of them."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Literal

import msgspec

from kvstore.checkpoint.final import TRAINED
from kvstore.errors import CheckpointError
from kvstore.values.dtypes import NDArray

FOLDER = "final"
DESCRIPTION = "kept state description"


class Description(msgspec.Struct):
    """How the store's keys make up a model.

    Attributes:
        configs: the texts of its configuration files.
        names: the name of each key in its file of weights.
        missing: the tensors of that file which were not trained, so that the servers did not have them.
    """

    version: Literal[1]
    configs: dict[Literal["config.json", "generation_config.json", "adapter_config.json"], str]
    names: dict[str, str]
    missing: list[str]

    @classmethod
    def decode(cls, data: bytes) -> Description:
        try:
            return msgspec.json.decode(zlib.decompress(data), type=cls)
        except (zlib.error, msgspec.DecodeError) as error:
            raise CheckpointError(f"the description of the final model cannot be read: {error}") from error

    def weights_file(self, values: Mapping[str, NDArray]) -> tuple[str, Mapping[str, NDArray]]:
        """Return the name and the tensors of the file of weights."""
        if self.missing or values.keys() - self.names.keys():  # `from_pretrained` would load another model
            return TRAINED, values
        name = "adapter_model.safetensors" if "adapter_config.json" in self.configs else "model.safetensors"
        return name, {self.names[key]: array for key, array in values.items()}
