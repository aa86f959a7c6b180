"""Translates one PTX instruction to C++ statements, which use prelude.h.

Most instructions are a row of a table: an expression of their source operands, which are named a, b, c and d, and of
their type T. The others have a function in `_HANDLERS`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping

from scripts.tools.fake_cuda.cupy_adapter.ptx import Instruction, UnsupportedPtx, elements_of, width_of

_TYPE = re.compile(r"[sub](8|16|32|64)|f(16|32|64)|bf16|pred")
_SPACES = {"global": "global", "shared": "shared", "param": "param", "local": "generic", "const": "generic"}
_ROUNDING = {"rz": "FE_TOWARDZERO", "rm": "FE_DOWNWARD", "rp": "FE_UPWARD"}
_TO_WHOLE = {"rni": "rint", "rzi": "trunc", "rmi": "floor", "rpi": "ceil"}
_LOGIC = {"and": "a & b", "or": "a | b", "xor": "a ^ b"}
_WITHOUT_EFFECT = re.compile(
    r"rn|approx|full|lo|uni|sync|aligned|v[24]|nc|volatile|weak|relaxed|acquire|release|acq_rel|sc|cta|gl|gpu|sys"
    r"|ca|cg|cs|lu|cv|wb|wt|L[12]::\w+|noftz"
)
"""Modifiers that name the default, or that only concern caches, the order of memory accesses and precision."""

_INTEGER = {
    **_LOGIC,
    "add": "a + b",
    "sub": "a - b",
    "mul": "Word(a) * b",
    "mad": "Word(a) * b + c",
    "div": "quotient(a, b)",
    "rem": "modulo(a, b)",
    "neg": "-a",
    "abs": "a < 0 ? -a : a",
    "min": "a < b ? a : b",
    "max": "a > b ? a : b",
    "sad": "c + (a < b ? b - a : a - b)",
    "not": "~a",
    "cnot": "!a",
    "shl": "shift_left(a, b)",
    "shr": "shift_right(a, b)",
    "popc": "__builtin_popcountll(a)",
    "clz": "leading_zeros(a)",
    "brev": "reversed(a)",
    "bfe": "extract_field(a, b, c)",
    "bfi": "insert_field(a, b, c, d)",
    "prmt": "permute_bytes(a, b, c)",
    "lop3": "look_up_bits(a, b, c, d)",
}
_COUNTS = {"shl": "b", "shr": "b", "bfe": "bc", "bfi": "cd"}
"""The operands that are u32 whatever the type of their instruction."""
_FLOAT = {
    "add": "a + b",
    "sub": "a - b",
    "mul": "a * b",
    "div": "a / b",
    "fma": "fused(a, b, c)",
    "mad": "fused(a, b, c)",
    "min": "float_min(a, b)",
    "max": "float_max(a, b)",
    "rcp": "1 / a",
    "sqrt": "__builtin_sqrt(a)",
    "rsqrt": "1 / __builtin_sqrt(a)",
    "ex2": "__builtin_exp2(a)",
    "lg2": "__builtin_log2(a)",
    "sin": "__builtin_sin(a)",
    "cos": "__builtin_cos(a)",
    "tanh": "__builtin_tanh(a)",
}
_SIGN = {
    "abs": "as<T>(bits_of(a) & low_bits(WIDTH<T> - 1))",
    "neg": "as<T>(bits_of(a) ^ ~low_bits(WIDTH<T> - 1))",
    "copysign": "as<T>((bits_of(a) & ~low_bits(WIDTH<T> - 1)) | (bits_of(b) & low_bits(WIDTH<T> - 1)))",
}
_COMPARISONS = {
    "eq": "a == b",
    "ne": "a < b || a > b",
    "lt": "a < b",
    "le": "a <= b",
    "gt": "a > b",
    "ge": "a >= b",
    "lo": "a < b",
    "ls": "a <= b",
    "hi": "a > b",
    "hs": "a >= b",
    "equ": "!(a < b || a > b)",
    "neu": "a != b",
    "ltu": "!(a >= b)",
    "leu": "!(a > b)",
    "gtu": "!(a <= b)",
    "geu": "!(a < b)",
    "num": "a == a && b == b",
    "nan": "a != a || b != b",
}
_CLASSES = {
    "finite": "__builtin_isfinite(a)",
    "infinite": "__builtin_isinf(a)",
    "number": "a == a",
    "notanumber": "a != a",
    "normal": "a == 0 || __builtin_isnormal(a)",
    "subnormal": "a != 0 && __builtin_isfinite(a) && !__builtin_isnormal(a)",
}
_REDUCTIONS = {name: _INTEGER[name] for name in ("add", "min", "max", *_LOGIC)}
_ATOMICS = _REDUCTIONS | {
    "exch": "b",
    "cas": "a == b ? c : a",
    "inc": "a >= b ? 0 : a + 1",
    "dec": "a == 0 || a > b ? b : a - 1",
}
_VOTES = {
    "ballot": "lanes_with(thread, 1)",
    "any": "lanes_with(thread, 1) != 0",
    "all": "lanes_with(thread, 0) == 0",
    "uni": "lanes_with(thread, thread.offered) == thread.partners",
}
_BARRIER_VOTES = {
    "popc": "launch.barrier_votes",
    "or": "launch.barrier_votes != 0",
    "and": "launch.barrier_votes == launch.barrier_threads",
}


def identifier(name: str) -> str:
    """A C++ name for a name of PTX. It differs from all names of the prelude."""
    return "ptx_" + name.replace("%", "r_").replace("$", "_S_")


def literal(text: str) -> str:
    """The bits of a number. PTX writes those of a float as 0f3F800000, and those of a double with 0d."""
    return f"Word(0x{text[2:]})" if text[:2].lower() in ("0f", "0d") else f"Word({text.rstrip('U')}ull)"


class Scope:
    """The names of one function, and what its instructions have needed so far."""

    def __init__(self, names: Mapping[str, str], functions: Iterable[str]) -> None:
        self.names, self.functions = names, set(functions)
        self.registers: set[str] = set()
        self.stops = 0

    def word(self, operand: str) -> str:
        """The C++ expression for the bits of a register, of a number or of a variable's address."""
        if operand in self.names:
            return self.names[operand]
        if "+" in operand:
            return f"({' + '.join(map(self.word, operand.split('+')))})"
        if operand.startswith("!"):
            return f"!{self.word(operand[1:])}"
        if operand[0] == "-" or operand[0].isdigit():
            return literal(operand)
        if not re.fullmatch(r"%?[\w$]+", operand) or re.match(r"%(clock|globaltimer|n?smid|gridid|envreg)", operand):
            raise UnsupportedPtx(f"the operand {operand} is unknown")
        self.registers.add(identifier(operand))
        return identifier(operand)

    def stop(self, kind: str, offered: str = "0", mask: str = "0") -> str:
        """Return to the scheduler, which continues the thread at the next statement."""
        self.stops += 1
        state = f"thread.offered = {offered}; thread.mask = {mask}; thread.resume = {self.stops};"
        return f"{state} return {kind}; resume_{self.stops}:;"


class Translation:
    """One instruction. It notes which modifiers were looked at, so that none is ignored silently."""

    def __init__(self, instruction: Instruction, scope: Scope) -> None:
        self.scope, self.opcode, self.operands = scope, instruction.opcode, instruction.operands
        self.modifiers = instruction.modifiers
        self.types = [modifier for modifier in self.modifiers if _TYPE.fullmatch(modifier)]
        self.unused = {modifier for modifier in self.modifiers if not _WITHOUT_EFFECT.fullmatch(modifier)}
        self.unused -= set(self.types)

    @property
    def type(self) -> str:
        """The type of the source operands."""
        if not self.types:
            raise UnsupportedPtx("its type is unknown")
        return self.types[-1]

    def has(self, modifier: str) -> bool:
        self.unused.discard(modifier)
        return modifier in self.modifiers

    def optional(self, choices: Iterable[str]) -> str | None:
        return next((choice for choice in choices if self.has(choice)), None)

    def required(self, choices: Iterable[str]) -> str:
        if (choice := self.optional(choices)) is None:
            raise UnsupportedPtx("its mode is unknown")
        return choice

    def word(self, index: int) -> str:
        return self.scope.word(self.operands[index])

    def read(self, operand: str, type: str) -> str:
        word = self.scope.word(operand)
        return f"pred({word})" if type == "pred" else self._flushed(f"as<{type}>({word})", type)

    def write(self, operand: str, value: str, type: str) -> str:
        """A signed integer is sign-extended, since its register may be wider than its type."""
        value = self._flushed(f"{type}({value})", type)
        return f"{self.scope.word(operand)} = {'bits_of' if 'f' in type else 'Word'}({value});"

    def sources(self, *types: str) -> str:
        """Declare T, and a, b, ... for the source operands. By default all have the instruction's type."""
        operands = zip("abcd", self.operands[1:], types or [self.type] * 4, strict=False)
        values = [f"{type} {name} = {self.read(operand, type)};" for name, operand, type in operands]
        return " ".join([f"using T = {self.type};", *values])

    def result(self, value: str, type: str | None = None) -> str:
        return self.write(self.operands[0], value, type or self.type)

    def float_result(self, value: str, type: str) -> str:
        """Apply the rounding mode and saturation."""
        value = f"{type}({value})"
        if type != "bf16" and (mode := self.optional(_ROUNDING)):
            value = f"rounded({_ROUNDING[mode]}, [=] {{ return {value}; }})"
        return self.result(f"saturated({value})" if self.has("sat") else f"canonical({value})", type)

    def memory(self, operand: str, count: int = 1) -> str:
        """Declare `memory`, the checked address of `count` elements."""
        space = _SPACES.get(self.optional(_SPACES) or "", "generic")
        return f"char *memory = {space}_memory({self.scope.word(operand[1:-1])}, {count} * sizeof({self.type}));"

    def _flushed(self, value: str, type: str) -> str:
        flushes = self.has("ftz") and (type == "f32" or (type == "f16" and self.opcode != "cvt"))
        return f"flushed({value})" if flushes else value


def translate(instruction: Instruction, scope: Scope) -> str:
    """Return one C++ statement. Raises UnsupportedPtx for an unknown instruction or modifier."""
    translation = Translation(instruction, scope)
    try:
        code = _HANDLERS.get(instruction.opcode, _arithmetic)(translation)
        if translation.unused:
            raise UnsupportedPtx(f"the modifier .{min(translation.unused)} is unknown")
    except UnsupportedPtx as error:
        raise UnsupportedPtx(f"cannot translate `{instruction}`: {error}; add it to {__name__}") from None
    return f"if ({scope.word(instruction.guard)}) {{ {code} }}" if instruction.guard else f"{{ {code} }}"


# --- arithmetic ---


def _arithmetic(it: Translation) -> str:
    if it.opcode not in {*_INTEGER, *_FLOAT, *_SIGN}:
        raise UnsupportedPtx("the instruction is unknown")
    return _float_arithmetic(it) if "f" in it.type else _integer_arithmetic(it)


def _float_arithmetic(it: Translation) -> str:
    if it.opcode in _SIGN:
        return it.sources() + it.result(_SIGN[it.opcode])
    value = _FLOAT[it.opcode]
    if it.has("NaN"):
        value = f"a != a ? a : b != b ? b : {value}"
    return it.sources() + it.float_result(value, it.type)


def _integer_arithmetic(it: Translation) -> str:
    if it.has("cc"):
        return _with_carry(it)
    if it.opcode in ("mul", "mad") and (part := it.optional(("wide", "hi"))):
        return _long_product(it, part)
    value = "!a" if (it.opcode, it.type) == ("not", "pred") else _INTEGER[it.opcode]
    types = ["u32" if name in _COUNTS.get(it.opcode, "") else it.type for name in "abcd"]
    return it.sources(*types) + it.result(value)


def _long_product(it: Translation, part: str) -> str:
    double = f"{it.type[0]}{2 * width_of(it.type)}"
    product, type = f"{double}(a) * b", double
    if part == "hi":
        product, type = f"({product} >> WIDTH<T>)", it.type
    return it.sources(it.type, it.type, type) + it.result(f"{product} + c" if it.opcode == "mad" else product, type)


def _with_carry(it: Translation) -> str:
    """`addc`, `subc` and `madc` read the carry flag, and the modifier .cc sets it."""
    width, carry = width_of(it.type), it.scope.word("%carry_flag")
    first, second, sign = "a", "b", "-" if it.opcode.startswith("sub") else "+"
    if it.opcode.startswith("mad"):
        first, second = f"{it.type[0]}128(a) * b >> {width if it.has('hi') else 0}", "c"
    incoming = carry if it.opcode.endswith("c") else "0"
    code = it.sources() + f"u128 total = u128(u{width}({first})) {sign} u{width}({second}) {sign} {incoming};"
    return code + it.result("total") + (f"{carry} = total >> {width} != 0;" if it.has("cc") else "")


def _funnel_shift(it: Translation) -> str:
    left, clamps = it.required("lr") == "l", it.required(("clamp", "wrap")) == "clamp"
    return it.sources() + it.result(f"funnel_shift(a, b, c, {left:d}, {clamps:d})")


def _find_highest_bit(it: Translation) -> str:
    return it.sources() + it.result(f"highest_bit(a, {it.has('shiftamt'):d})", "u32")


def _convert(it: Translation) -> str:
    if packed := it.optional(("f16x2", "bf16x2")):
        high, low = (f"bits_of(canonical({packed[:-2]}({name})))" for name in "ab")
        return it.sources() + it.result(f"{high} << 16 | {low}", "b32")
    if len(it.types) != 2:
        raise UnsupportedPtx("one of its types is unknown")
    target, value = it.types[0], "a"
    if whole := it.optional(_TO_WHOLE):
        value = f"T(__builtin_{_TO_WHOLE[whole]}(a))"
    if target == "bf16" and it.type == "f32" and it.has("rz"):
        value = "a != a ? a : as<f32>(bits_of(a) & 0xFFFF0000)"
    if "f" in target:
        return it.sources() + it.float_result(value, target)
    saturates = it.has("sat")
    if "f" in it.type:
        value = f"float_to_integer<{target}>({value})"
    elif saturates:
        value = f"clamped<{target}>(s128(a))"
    return it.sources() + it.result(value, target)


# --- comparison and selection ---


def _compare(it: Translation) -> str:
    """`setp` and `set`. The outcome may be combined with a predicate, and `setp p|q` also gives the opposite one."""
    code = it.sources(it.type, it.type, "pred") + f"pred holds = {_COMPARISONS[it.required(_COMPARISONS)]};"
    combined = {"and": " & c", "or": " | c", "xor": " ^ c", None: ""}[it.optional(_LOGIC)]
    if it.opcode == "set":
        return code + it.result(f"(holds{combined}) ? {1.0 if 'f' in it.types[0] else -1} : 0", it.types[0])
    outcomes = zip(it.operands[0].split("|"), ("holds", "(!holds)"), strict=False)
    return code + "".join(it.write(target, outcome + combined, "pred") for target, outcome in outcomes)


def _classify(it: Translation) -> str:
    return it.sources() + it.result(_CLASSES[it.required(_CLASSES)], "pred")


def _select(it: Translation) -> str:
    return it.sources(it.type, it.type, "pred") + it.result("c ? a : b")


def _select_by_sign(it: Translation) -> str:
    return it.sources(it.types[0], it.types[0], it.type) + it.result("c >= 0 ? a : b", it.types[0])


# --- moves and memory ---


def _move(it: Translation) -> str:
    """With a vector on one side, it packs or unpacks a register."""
    targets, parts = map(elements_of, it.operands)
    if len(targets) == len(parts) == 1:
        return it.write(targets[0], it.read(parts[0], it.type), it.type)
    width = width_of(it.type) // max(len(targets), len(parts))
    if len(parts) > 1:
        return it.result(
            " | ".join(f"Word({it.read(part, f'b{width}')}) << {i * width}" for i, part in enumerate(parts))
        )
    return it.sources() + "".join(it.write(part, f"a >> {i * width}", f"b{width}") for i, part in enumerate(targets))


def _load(it: Translation) -> str:
    targets = elements_of(it.operands[0])
    loads = [it.write(target, f"load<{it.type}>(memory, {i})", it.type) for i, target in enumerate(targets)]
    return it.memory(it.operands[1], len(targets)) + "".join(loads)


def _store(it: Translation) -> str:
    parts = elements_of(it.operands[1])
    stores = [f"store(memory, {i}, {it.read(part, it.type)});" for i, part in enumerate(parts)]
    return it.memory(it.operands[0], len(parts)) + "".join(stores)


def _convert_address(it: Translation) -> str:
    """Addresses of shared memory are offsets, and all others are the host's own."""
    base = "Word(launch.shared)" if it.required(_SPACES) == "shared" else "0"
    return it.sources() + it.result(f"a {'-' if it.has('to') else '+'} {base}")


def _atomic(it: Translation) -> str:
    """`atom` returns the old value, and `red` does not. Threads take turns, so a plain update is atomic."""
    address, *operands = it.operands[1:] if it.opcode == "atom" else it.operands
    code = it.memory(address) + f"{it.type} a = load<{it.type}>(memory, 0);"
    code += "".join(
        f"auto {name} = {it.read(operand, it.type)};" for name, operand in zip("bc", operands, strict=False)
    )
    value = _ATOMICS[it.required(_ATOMICS)]
    if it.type == "f32" and not it.has("shared"):  # this sum always flushes
        value = "flushed(flushed(a) + flushed(b))"
    code += f"store(memory, 0, {it.type}({value}));"
    return code + it.result("a") if it.opcode == "atom" else code


# --- control flow, barriers and warps ---


def _call(it: Translation) -> str:
    """Results and arguments are variables of the caller, which the callee gets by their addresses."""
    name = next(operand for operand in it.operands if not operand.startswith("("))
    if name == "__assertfail":
        return 'fault(LAUNCH_FAILED, "an assertion failed in the thread", thread.tid[0]);'
    if name not in it.scope.functions:
        raise UnsupportedPtx("the module does not define this function")
    variables = [part for operand in it.operands if operand != name for part in elements_of(operand)]
    addresses = "".join(f"(void *){it.scope.word(variable)}, " for variable in variables)
    return f"void *passed[] = {{{addresses}nullptr}}; {identifier(name)}(thread, passed);"


def _barrier(it: Translation) -> str:
    if it.has("warp"):
        return it.scope.stop("AT_WARP_EXCHANGE", mask=it.word(0))
    reduces = it.has("red")
    if len(it.operands) != (3 if reduces else 1):
        raise UnsupportedPtx("only barriers for a whole block are known")
    if not reduces:
        return it.scope.stop("AT_BARRIER")
    return it.scope.stop("AT_BARRIER", it.word(2)) + it.result(_BARRIER_VOTES[it.required(_BARRIER_VOTES)])


def _exchange(it: Translation) -> str:
    """Offer the first source operand to the lanes that the last one names, and wait for theirs."""
    return it.scope.stop("AT_WARP_EXCHANGE", it.read(it.operands[1], it.type), it.word(-1))


def _shuffle(it: Translation) -> str:
    mode = it.required(("up", "down", "bfly", "idx"))
    target, _, in_range = it.operands[0].partition("|")
    code = _exchange(it) + f"int lane = source_lane(SHUFFLE_{mode.upper()}, thread.lane, {it.word(2)}, {it.word(3)});"
    code += it.write(target, "thread.lanes[lane < 0 ? thread.lane : lane]", it.type)
    return code + it.write(in_range, "lane >= 0", "pred") if in_range else code


def _vote(it: Translation) -> str:
    code = it.scope.stop("AT_WARP_EXCHANGE", it.read(it.operands[1], "pred"), it.word(-1))
    return code + it.result(_VOTES[it.required(_VOTES)])


def _match(it: Translation) -> str:
    it.required(["any"])
    return _exchange(it) + it.result("lanes_with(thread, thread.offered)", "b32")


def _reduce_warp(it: Translation) -> str:
    combine = f"[](auto a, auto b) {{ return {_REDUCTIONS[it.required(_REDUCTIONS)]}; }}"
    return _exchange(it) + it.result(f"reduce_lanes<{it.type}>(thread, {combine})")


_HANDLERS: dict[str, Callable[[Translation], str]] = {
    "addc": _with_carry,
    "subc": _with_carry,
    "madc": _with_carry,
    "shf": _funnel_shift,
    "bfind": _find_highest_bit,
    "cvt": _convert,
    "setp": _compare,
    "set": _compare,
    "testp": _classify,
    "selp": _select,
    "slct": _select_by_sign,
    "mov": _move,
    "ld": _load,
    "ldu": _load,
    "st": _store,
    "cvta": _convert_address,
    "atom": _atomic,
    "red": _atomic,
    "membar": lambda it: "",
    "fence": lambda it: "",
    "bra": lambda it: f"goto {identifier(it.operands[0])};",
    "call": _call,
    "ret": lambda it: "return EXITED;",
    "exit": lambda it: "return EXITED;",
    "trap": lambda it: 'fault(LAUNCH_FAILED, "a trap in the thread", thread.tid[0]);',
    "bar": _barrier,
    "barrier": _barrier,
    "shfl": _shuffle,
    "vote": _vote,
    "match": _match,
    "redux": _reduce_warp,
    "activemask": lambda it: it.scope.stop("AT_WARP_EXCHANGE") + it.result("thread.partners"),
}
