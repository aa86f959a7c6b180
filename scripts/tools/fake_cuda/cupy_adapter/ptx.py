"""Parses the PTX that NVRTC makes. Registers need no declaration here, since each becomes a 64-bit word."""

from __future__ import annotations

import re
from dataclasses import dataclass, field

_COMMENT = re.compile(r"//.*|/\*(?s:.*?)\*/|^\s*\.(?:version|target|address_size|file|loc)\b.*", re.MULTILINE)
_HEADER = re.compile(
    r"\.(?P<kind>entry|func)\s*(?:\((?P<results>[^)]*)\))?\s*(?P<name>[\w$]+)\s*(?:\((?P<parameters>[^)]*)\))?"
    r"[^{;]*(?P<end>[{;])"
)
_VARIABLE = re.compile(
    r"\.(?P<space>global|const|shared|local|param)\s+(?:\.align\s+\d+\s+)?\.(?P<type>[a-z]\d+)\s+"
    r"(?:\.ptr\s+(?:\.\w+\s+)?\.align\s+\d+\s+)?(?P<name>[\w$]+)(?:\[(?P<count>\d*)\])?(?:\s*=\s*\{?(?P<values>[^}]*))?"
)
_LABEL = re.compile(r"([\w$]+):(?!:)[\s{}]*")
_INSTRUCTION = re.compile(r"(?:@(\S+)\s+)?([\w.:]+)\s*(.*)", re.DOTALL)
_OPERAND = re.compile(r"\{[^}]*\}|\([^)]*\)|[^,]+")


class UnsupportedPtx(NotImplementedError):
    """The adapter cannot translate this yet."""


@dataclass(frozen=True)
class Variable:
    space: str
    type: str
    name: str
    count: int
    """0 for dynamic shared memory."""
    values: tuple[str, ...]

    @property
    def bytes(self) -> int:
        return self.count * width_of(self.type) // 8


@dataclass(frozen=True)
class Label:
    name: str


@dataclass(frozen=True)
class Instruction:
    """Such as `@%p1 add.rn.f32 %f1, %f2, %f3`: a guard, an opcode, modifiers and operands."""

    guard: str | None
    opcode: str
    modifiers: tuple[str, ...]
    operands: tuple[str, ...]

    def __str__(self) -> str:
        return f"{'.'.join((self.opcode, *self.modifiers))} {', '.join(self.operands)}"


@dataclass
class Function:
    name: str
    is_kernel: bool
    parameters: list[str]
    """Their names, beginning with those of a device function's results."""
    variables: list[Variable] = field(default_factory=list)
    body: list[Label | Instruction] = field(default_factory=list)


@dataclass
class Module:
    variables: list[Variable]
    functions: list[Function]


def width_of(type: str) -> int:
    """The bits of a type such as `f32`."""
    return 1 if type == "pred" else int(type.lstrip("subf"))


def elements_of(operand: str) -> list[str]:
    """The parts of a vector `{a,b}` or of a list `(a,b)`. Any other operand is its own only part."""
    return [part for part in operand.strip("{}()").split(",") if part]


def parse(text: str) -> Module:
    text, position = _COMMENT.sub("", text), 0
    outside, functions = [], []
    while header := _HEADER.search(text, position):
        outside += text[position : header.start()].split(";")
        position = header.end()
        if header["end"] == "{":  # and not only a declaration
            position = _end_of_block(text, position)
            functions.append(_function(header, text[header.end() : position]))
    outside += text[position:].split(";")
    return Module([variable for statement in outside if (variable := _variable(statement))], functions)


def _end_of_block(text: str, start: int) -> int:
    depth = 1
    for brace in re.compile("[{}]").finditer(text, start):
        depth += 1 if brace[0] == "{" else -1
        if depth == 0:
            return brace.end()
    raise UnsupportedPtx("a function of the PTX has no end")


def _variable(statement: str) -> Variable | None:
    if not (found := _VARIABLE.search(statement)):
        return None
    count = 1 if found["count"] is None else int(found["count"] or 0)
    values = elements_of("".join((found["values"] or "").split()))
    return Variable(found["space"], found["type"], found["name"], count, tuple(values))


def _function(header: re.Match[str], body: str) -> Function:
    declarations = f"{header['results'] or ''},{header['parameters'] or ''}"
    function = Function(
        header["name"], header["kind"] == "entry", [p["name"] for p in _VARIABLE.finditer(declarations)]
    )
    for statement in body.split(";"):
        statement = statement.lstrip("{} \t\n")  # inner scopes only limit the life of names
        while label := _LABEL.match(statement):
            function.body.append(Label(label[1]))
            statement = statement[label.end() :]
        if statement.startswith("."):
            function.variables += filter(None, [_variable(statement)])
        elif statement:
            function.body.append(_instruction(statement))
    return function


def _instruction(statement: str) -> Instruction:
    if not (found := _INSTRUCTION.fullmatch(statement)):
        raise UnsupportedPtx(f"cannot parse the PTX statement `{statement}`")
    opcode, *modifiers = found[2].split(".")
    return Instruction(found[1], opcode, tuple(modifiers), tuple(_OPERAND.findall("".join(found[3].split()))))
