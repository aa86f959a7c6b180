"""The CUDA sources and the compiler's options. This needs neither CuPy nor a device."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

FOLDER = Path(__file__).resolve().parent

# Bits must be those of the CPU: no fused multiply-add, denormals kept. CuPy's own compilation appends -ftz=true,
# which wins over any option before it; so this project calls NVRTC itself and loads the binary.
OPTIONS = ("--fmad=false", "--ftz=false", "--prec-div=true", "--prec-sqrt=true")


@cache
def source(name: str) -> str:
    """What is compiled for one file (named without the ending): the text that all have in common, then its own."""
    return "\n".join((FOLDER / f"{part}.cu").read_text(encoding="utf-8") for part in dict.fromkeys(("common", name)))


@cache
def files_by_kernel() -> dict[str, str]:
    """Each kernel and the file it stands in."""
    names = [path.stem for path in FOLDER.glob("*.cu")]
    return {kernel: name for name in names for kernel in re.findall(r"__global__ void (\w+)\(", source(name))}
