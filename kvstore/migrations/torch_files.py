"""Reads the files that releases up to 0.2.0 wrote with `torch.save`. No other module calls `torch.load`."""

from __future__ import annotations

from pathlib import Path
from typing import IO, Any

import torch

from kvstore.errors import CheckpointError

_FIRST_SAFE_VERSION = "2.6"
"""The oldest PyTorch in which a crafted file cannot run code despite `weights_only=True` (CVE-2025-32434)."""


def load_pickled(file: Path | IO[bytes], source: str) -> Any:
    """Load a file written by `torch.save`, with `weights_only=True`, and return its state with tensors on the CPU.

    `source` names the file in errors.

    Raises:
        CheckpointError: The file is damaged or holds more than tensors and plain values, or PyTorch is too old.
    """
    if torch.__version__ < _FIRST_SAFE_VERSION:  # This compares versions, not text.
        raise CheckpointError(
            f"{source} was written with torch.save, and PyTorch {torch.__version__} cannot load such a file safely "
            f"(CVE-2025-32434): upgrade to PyTorch {_FIRST_SAFE_VERSION} or later",
            path=source,
        )

    try:
        return torch.load(file, map_location="cpu", weights_only=True)
    except Exception as error:  # The type depends on where the file is damaged.
        raise CheckpointError(f"{source} cannot be read: {error}", path=source) from error
