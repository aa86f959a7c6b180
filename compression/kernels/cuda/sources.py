"""The CUDA sources and the compiler's options. This needs neither CuPy nor a device."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

FOLDER = Path(__file__).resolve().parent

# Results must be bit-identical to the CPU's: no fused multiply-add, and subnormals are kept. CuPy's own compilation
# appends -ftz=true, which overrides any earlier option. So this package calls NVRTC itself and loads the binary.
OPTIONS = ("--fmad=false", "--ftz=false", "--prec-div=true", "--prec-sqrt=true")


@cache
def source(name: str) -> str:
    """Return the source to compile for the file `<name>.cu`: the text of `common.cu`, followed by its own."""
    # The dict keeps `common.cu` from being included twice if it is the requested file.
    return "\n".join((FOLDER / f"{part}.cu").read_text(encoding="utf-8") for part in dict.fromkeys(("common", name)))


@cache
def files_by_kernel() -> dict[str, str]:
    """Map the name of each `__global__` kernel to the name, without suffix, of the `.cu` file that defines it.

    The `.cu` files in this folder are searched with a regular expression, once per process.
    """
    names = [path.stem for path in FOLDER.glob("*.cu")]
    return {kernel: name for name in names for kernel in re.findall(r"__global__ void (\w+)\(", source(name))}
