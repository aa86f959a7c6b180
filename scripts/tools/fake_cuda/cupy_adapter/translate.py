"""Turns a module of PTX into a shared library, which has a function `kernel_NAME` for each kernel. See grid.h."""

from __future__ import annotations

import hashlib
import os
import subprocess
import tempfile
from pathlib import Path

from scripts.tools.fake_cuda.cupy_adapter import instructions, ptx
from scripts.tools.fake_cuda.cupy_adapter.instructions import Scope, identifier, literal

FOLDER = Path(__file__).resolve().parent
# Integers wrap around, and floats are rounded after each instruction, in the current mode.
FLAGS = ("-std=c++17", "-O1", "-w", "-fwrapv", "-ffp-contract=off", "-frounding-math", "-fno-math-errno")
LINK_FLAGS = ("-shared", "-fPIC", "-fno-exceptions", "-pipe", "-nostdlib")
SPECIAL_REGISTERS = {
    **{f"%tid.{axis}": f"thread.tid[{index}]" for index, axis in enumerate("xyz")},
    **{
        f"%{name}.{axis}": f"launch.{name}[{index}]"
        for name in ("ntid", "ctaid", "nctaid")
        for index, axis in enumerate("xyz")
    },
    "%laneid": "thread.lane",
    "%warpid": "thread.warp",
    "%lanemask_eq": "(Word(1) << thread.lane)",
    "%lanemask_lt": "low_bits(thread.lane)",
    "%lanemask_le": "low_bits(thread.lane + 1)",
    "%lanemask_ge": "~low_bits(thread.lane)",
    "%lanemask_gt": "~low_bits(thread.lane + 1)",
    "WARP_SZ": "WARP_SIZE",
}


def compiled(text: str) -> Path:
    """The library for this PTX, from the cache if it is there. Processes and threads may call this at once."""
    key = hashlib.sha256(text.encode())
    for name in ("grid.h", "prelude.h", "ptx.py", "instructions.py", "translate.py"):
        key.update((FOLDER / name).read_bytes())
    library = Path(os.environ["FAKE_CUPY_CACHE"], "host", f"{key.hexdigest()[:32]}.so")
    if not library.exists():
        _compile(source_of(ptx.parse(text)), library)
    return library


def _compile(source: str, library: Path) -> None:
    library.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=library.parent) as folder:
        partial = Path(folder, library.name)
        command = ["g++", *FLAGS, *LINK_FLAGS, f"-I{FOLDER}", "-o", str(partial), "-xc++", "-", "-xnone"]
        command += [os.environ["FAKE_CUPY_LIBRARY"], "-lm", "-lc", "-lgcc"]
        done = subprocess.run(command, input=source, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise ptx.UnsupportedPtx(f"g++ refused the translation of the PTX:\n{done.stderr[:4000]}")
        partial.replace(library)


def source_of(module: ptx.Module) -> str:
    """The C++ of a whole module."""
    variables = [variable for variable in module.variables if variable.space != "shared"]
    names = SPECIAL_REGISTERS | {variable.name: f"Word({identifier(variable.name)})" for variable in variables}
    called = [function for function in module.functions if not function.is_kernel]
    lines = ['#include "prelude.h"', *map(_definition, variables)]
    lines += [f"static Stop {identifier(function.name)}(Thread &, void **);" for function in called]
    for function in module.functions:
        offsets, shared_bytes = _shared_layout(module, function)
        scope = Scope(names | offsets | _own_names(function), [other.name for other in called])
        body = [_statement(statement, scope) for statement in function.body] + ["return EXITED;"]
        if function.is_kernel:
            lines += _kernel(function, scope, body, shared_bytes)
        else:
            lines += _device_function(function, scope, body)
    return "\n".join(lines)


def _definition(variable: ptx.Variable) -> str:
    if not all(value[0] == "-" or value[0].isdigit() for value in variable.values):
        raise ptx.UnsupportedPtx(f"cannot translate the variable {variable.name}, which is initialized with addresses")
    type = f"b{ptx.width_of(variable.type)}"
    values = ", ".join(f"{type}({literal(value)})" for value in variable.values)
    return f"alignas(16) static {type} {identifier(variable.name)}[{variable.count}] = {{{values}}};"


def _shared_layout(module: ptx.Module, function: ptx.Function) -> tuple[dict[str, str], int]:
    """The offset of each shared variable, and their total size. Dynamic shared memory follows the others."""
    variables = [variable for variable in module.variables + function.variables if variable.space == "shared"]
    if not function.is_kernel and any(variable.space == "shared" for variable in function.variables):
        raise ptx.UnsupportedPtx(f"the device function {function.name} declares shared memory, and must be inlined")
    offsets, end = {}, 0
    for variable in sorted(variables, key=lambda variable: variable.count == 0):
        offsets[variable.name] = f"Word({end})"
        end += -(-variable.bytes // 16) * 16
    return offsets, end


def _buffers(function: ptx.Function) -> dict[str, int]:
    """The sizes of local memory and of the arguments of calls. Several calls use the same names."""
    variables = sorted(function.variables, key=lambda variable: variable.bytes)
    return {variable.name: variable.bytes for variable in variables if variable.space != "shared"}


def _own_names(function: ptx.Function) -> dict[str, str]:
    arguments = "launch.arguments" if function.is_kernel else "arguments"
    names = {name: f"Word({arguments}[{index}])" for index, name in enumerate(function.parameters)}
    return names | {name: f"Word({identifier(name)})" for name in _buffers(function)}


def _statement(statement: ptx.Label | ptx.Instruction, scope: Scope) -> str:
    if isinstance(statement, ptx.Label):
        return f"{identifier(statement.name)}:;"
    return instructions.translate(statement, scope)


def _declarations(function: ptx.Function, scope: Scope) -> list[str]:
    buffers = [f"alignas(16) char {identifier(name)}[{size}];" for name, size in _buffers(function).items()]
    return buffers + [f"Word {register};" for register in sorted(scope.registers)]


def _device_function(function: ptx.Function, scope: Scope, body: list[str]) -> list[str]:
    if scope.stops:
        raise ptx.UnsupportedPtx(f"the device function {function.name} waits for other threads, and must be inlined")
    head = f"static Stop {identifier(function.name)}(Thread &thread, void **arguments) {{"
    return [head, *_declarations(function, scope), *body, "}"]


def _kernel(function: ptx.Function, scope: Scope, body: list[str], shared_bytes: int) -> list[str]:
    """A kernel with stops keeps its registers in a frame, and jumps to where it has stopped."""
    name, declarations = identifier(function.name), _declarations(function, scope)
    if scope.stops:
        jumps = [f"case {stop}: goto resume_{stop};" for stop in range(1, scope.stops + 1)]
        frame, frame_bytes = f"Frame_{name}", f"sizeof(Frame_{name})"
        lines = ["namespace {", f"struct {frame} {{", *declarations]
        lines += ["Stop run(Thread &thread) {", "switch (thread.resume) {", *jumps, "}", *body, "}", "};", "}"]
        lines += [f"static Stop {name}(Thread &thread) {{ return static_cast<{frame} *>(thread.frame)->run(thread); }}"]
    else:
        lines, frame_bytes = [f"static Stop {name}(Thread &thread) {{", *declarations, *body, "}"], "0"
    description = f"{{{name}, {frame_bytes}, {shared_bytes}, __ehdr_start, _end}}"
    return [*lines, f'extern "C" Kernel kernel_{function.name}() {{ return {description}; }}']
