"""Explicit SIMD for loops that the compiler does not vectorise, or cannot keep in registers.

A `routine` is a Python function that runs once, at compile time. Its arguments are symbolic arrays (`Memory`) and
numbers (`Scalar`). Each operation on them is emitted as LLVM instructions on vectors of `LANES` elements, so its loops
are unrolled. LLVM maps these vectors to the CPU's instruction set. Arithmetic is exact IEEE, as in all kernels.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from kvstore.compression.kernels.cpu.pointers import emit_prefetch, intrinsic, ir, types

LANES = 8
"""The number of elements in a vector."""
SIGN = 0x80000000
"""The sign bit of a float32."""
LOW_WORD = 0xFFFFFFFF
"""The mask of the low 32 bits of a 64-bit integer."""
_WORD = ir.IntType(32)
_FLOATS = ir.VectorType(ir.FloatType(), LANES)
_WORDS = ir.VectorType(_WORD, LANES)
_DOUBLES = ir.VectorType(ir.DoubleType(), LANES)
_LONGS = ir.VectorType(ir.IntType(64), LANES)


@dataclass(frozen=True)
class Vector:
    """A symbolic SIMD vector of `LANES` floats, doubles, 32-bit words or 64-bit longs.

    Each operator emits an LLVM instruction through `builder`, and returns a new vector. `+`, `-` and `*` are
    floating-point operations. Bitwise operators and shifts also work on the bits of floats. A Python number as an
    operand is broadcast to all lanes.
    """

    builder: Any
    value: Any

    def __add__(self, other: Vector | float) -> Vector:
        """Emit a lane-wise floating-point addition, and return its result. A number is added to all lanes."""
        return self._new(self.builder.fadd(self.value, self._like(other)))

    def __sub__(self, other: Vector) -> Vector:
        """Emit a lane-wise floating-point subtraction, and return its result."""
        return self._new(self.builder.fsub(self.value, other.value))

    def __mul__(self, other: Vector | float) -> Vector:
        """Emit a lane-wise floating-point multiplication, and return its result. A number multiplies all lanes."""
        return self._new(self.builder.fmul(self.value, self._like(other)))

    def __and__(self, other: Vector | int) -> Vector:
        """Emit a bitwise AND of each lane's bits, and return the result in this vector's type."""
        return self._bitwise(self.builder.and_, other)

    def __or__(self, other: Vector) -> Vector:
        """Emit a bitwise OR of each lane's bits, and return the result in this vector's type."""
        return self._bitwise(self.builder.or_, other)

    def __xor__(self, other: Vector | int) -> Vector:
        """Emit a bitwise XOR of each lane's bits, and return the result in this vector's type."""
        return self._bitwise(self.builder.xor, other)

    def __lshift__(self, other: Vector | int | list[int]) -> Vector:
        """Emit a left shift of each lane's bits, by one count or by a count for each lane."""
        return self._bitwise(self.builder.shl, other)

    def __rshift__(self, other: int) -> Vector:
        """Emit a logical right shift of each lane's bits, which fills with zeros."""
        return self._bitwise(self.builder.lshr, other)

    def __ge__(self, other: Vector) -> Vector:
        """Compare floats lane by lane, and return words with all bits set where `self >= other`, and 0 elsewhere."""
        return self._new(self.builder.sext(self.builder.fcmp_ordered(">=", self.value, other.value), _WORDS))

    def exact_product_plus(self, factor: Vector | float | list[float], addend: Vector) -> Vector:
        """Return `self * factor + addend`. The CPU may fuse the two operations, so the product must be exact."""
        kind = self.value.type
        name = f"llvm.fmuladd.v{LANES}{'f64' if kind == _DOUBLES else 'f32'}"
        function = self.builder.module.declare_intrinsic(name, fnty=ir.FunctionType(kind, [kind] * 3))
        return self._new(self.builder.call(function, [self.value, self._like(factor), addend.value]))

    def select(self, negative: Vector, otherwise: Vector) -> Vector:
        """Return the lanes of `negative` where this vector's word has its top bit set, and of `otherwise` elsewhere."""
        is_set = self.builder.icmp_signed("<", self.value, self._like(0))
        return self._new(self.builder.select(is_set, negative.value, otherwise.value))

    def shuffled(self, order: list[int], other: Vector | None = None) -> Vector:
        """Return a vector of the lanes with the indices in `order`. Indices from `LANES` on refer to `other`."""
        return self._new(self.builder.shuffle_vector(self.value, (other or self).value, ir.Constant(_WORDS, order)))

    def low_word_times(self, factor: int) -> Vector:
        """Return the 64-bit products of a 32-bit factor and the low word of each long."""
        return self._new(self.builder.mul((self & LOW_WORD).value, self._like(factor)))

    def counting_up(self) -> Vector:
        """Emit an integer addition of each lane's index, and return this vector plus (0, 1, 2, ...)."""
        return self._new(self.builder.add(self.value, self._like(list(range(LANES)))))

    def doubles(self) -> Vector:
        """Convert the float32 lanes to float64."""
        return self._new(self.builder.fpext(self.value, _DOUBLES))

    def floats(self) -> Vector:
        """Convert the lanes from signed 32-bit integers to float32."""
        return self._new(self.builder.sitofp(self.value, _FLOATS))

    def packed(self, bits: int) -> Packed:
        """Reinterpret each 32-bit word as several signed integers of `bits` bits."""
        return Packed(
            self.builder, self.builder.bitcast(self.value, ir.VectorType(ir.IntType(bits), LANES * 32 // bits))
        )

    def _new(self, value: Any) -> Vector:
        """Wrap an LLVM value as a `Vector` with the same builder."""
        return Vector(self.builder, value)

    def _like(self, other: Vector | float | list[Any]) -> Any:
        """Return the LLVM value of an operand. A number or a list becomes a constant of this vector's type."""
        if isinstance(other, Vector):
            return other.value
        return ir.Constant(self.value.type, other if isinstance(other, list) else [other] * LANES)

    def _bitwise(self, operation: Callable[[Any, Any], Any], other: Vector | int | list[int]) -> Vector:
        """Apply an integer `operation` to the bits of this vector and `other`, and return the result in this type."""
        kind = _LONGS if self.value.type == _LONGS else _WORDS
        bits = self._new(self.builder.bitcast(self.value, kind))
        result = operation(bits.value, self.builder.bitcast(bits._like(other), kind))
        return self._new(self.builder.bitcast(result, self.value.type))


@dataclass(frozen=True)
class Packed:
    """A symbolic SIMD vector of signed 8-bit or 16-bit integers that fill `LANES` words."""

    builder: Any
    value: Any

    def __add__(self, other: Packed) -> Packed:
        """Emit an element-wise integer addition, which wraps around, and return its result."""
        return Packed(self.builder, self.builder.add(self.value, other.value))

    def __sub__(self, other: Packed) -> Packed:
        """Emit an element-wise integer subtraction, which wraps around, and return its result."""
        return Packed(self.builder, self.builder.sub(self.value, other.value))

    def select(self, negative: Packed | int, otherwise: Packed | int) -> Packed:
        """Return `negative` where this vector's integer is negative, and `otherwise` elsewhere."""
        is_set = self.builder.icmp_signed("<", self.value, self._like(0))
        return Packed(self.builder, self.builder.select(is_set, self._like(negative), self._like(otherwise)))

    def widened(self) -> tuple[Packed, Packed]:
        """Return two vectors of 16-bit integers: the sign-extended low bytes and high bytes of each 16 bits."""
        both = self.words().packed(16)
        eight = both._like(8)

        # An arithmetic right shift extends the sign. The low byte is first shifted to the top.
        low, high = (self.builder.ashr(value, eight) for value in (self.builder.shl(both.value, eight), both.value))
        return Packed(self.builder, low), Packed(self.builder, high)

    def words(self) -> Vector:
        """Reinterpret the bits as a `Vector` of `LANES` 32-bit words."""
        return Vector(self.builder, self.builder.bitcast(self.value, _WORDS))

    def _like(self, other: Packed | int) -> Any:
        """Return the LLVM value of an operand. An integer becomes a constant of this vector's type."""
        kind = self.value.type
        return other.value if isinstance(other, Packed) else ir.Constant(kind, [other] * kind.count)


@dataclass(frozen=True)
class Memory:
    """A symbolic pointer into a contiguous array, from which vectors are loaded and stored.

    Indices count elements, and are not checked.
    """

    builder: Any
    pointer: Any

    def __add__(self, offset: Scalar) -> Memory:
        """Return the pointer that lies `offset` elements further on."""
        return Memory(self.builder, self.builder.gep(self.pointer, [offset.value]))

    def __getitem__(self, index: int) -> Vector:
        """Load the `LANES` elements from `index` on as a vector."""
        return Vector(self.builder, self.builder.load(self._vector_at(index), align=4))

    def __setitem__(self, index: int, vector: Vector) -> None:
        """Store the vector's bytes at element `index`, whatever the type of the array."""
        place = self.builder.bitcast(self._vector_at(index), vector.value.type.as_pointer())
        self.builder.store(vector.value, place, align=4)

    def stream(self, index: int, vector: Vector) -> None:
        """Store a vector at element `index`, bypassing the caches. A `fence` must follow the last such store.

        The address must be a multiple of 32.
        """
        store = self.builder.store(vector.value, self._vector_at(index), align=4 * LANES)
        store.set_metadata("nontemporal", self.builder.module.add_metadata([_WORD(1)]))

    def fence(self) -> None:
        """Emit a full memory fence, which orders the preceding `stream` stores before later accesses."""
        self.builder.fence("seq_cst")

    def in_all_lanes(self, index: int) -> Vector:
        """Emit a load of the element at `index`, and return a vector that has it in all lanes."""
        place = self.builder.gep(self.pointer, [ir.IntType(64)(index)])
        return Scalar(self.builder, self.builder.load(place)).in_all_lanes()

    def prefetch(self, elements: int) -> None:
        """Emit a prefetch for each cache line of the next `elements` 4-byte elements.

        Lines outside the array do no harm.
        """
        for index in range(0, elements, 16):
            emit_prefetch(self.builder, self._vector_at(index))

    def _vector_at(self, index: int) -> Any:
        """Return an LLVM pointer to the vector of `LANES` elements that begins at `index`."""
        place = self.builder.gep(self.pointer, [ir.IntType(64)(index)])
        return self.builder.bitcast(place, ir.VectorType(self.pointer.type.pointee, LANES).as_pointer())


@dataclass(frozen=True)
class Scalar:
    """A symbolic integer or float32, whose value is known only at run time."""

    builder: Any
    value: Any

    def in_all_lanes(self) -> Vector:
        """Broadcast the value to all lanes of a vector. An integer is truncated to 32 bits."""
        is_float = isinstance(self.value.type, ir.FloatType)
        value = self.value if is_float else self.builder.trunc(self.value, _WORD)

        # Put the value into lane 0, and copy that lane to all others.
        first = self.builder.insert_element(ir.Constant(_FLOATS if is_float else _WORDS, None), value, _WORD(0))
        return Vector(self.builder, first).shuffled([0] * LANES)

    def in_all_longs(self) -> Vector:
        """Broadcast the 64-bit integer to all lanes of a vector of longs."""
        first = self.builder.insert_element(ir.Constant(_LONGS, None), self.value, _WORD(0))
        return Vector(self.builder, first).shuffled([0] * LANES)

    def plus(self, number: int) -> Scalar:
        """Emit an integer addition of the constant `number`, and return its result as a new `Scalar`."""
        return Scalar(self.builder, self.builder.add(self.value, self.value.type(number)))


def routine(function: Callable[..., None]) -> Any:
    """Turn a function of `Memory` and `Scalar` arguments into a numba intrinsic that emits its vector code inline.

    Compiled code calls the result with one tuple of all arguments: arrays and numbers.
    """

    @intrinsic
    def emitted(typing: Any, arguments: Any) -> Any:
        """Return the intrinsic's signature, which takes one tuple and returns nothing, and its code generator."""

        def generate(context: Any, builder: Any, signature: Any, packed: Any) -> Any:
            """Unpack the tuple into `Memory` and `Scalar` objects, and call `function` to emit its code."""
            values = [builder.extract_value(packed[0], i) for i in range(len(inspect.signature(function).parameters))]
            function(*(_wrapped(context, builder, *pair) for pair in zip(arguments, values, strict=True)))
            return context.get_dummy_value()

        return types.void(arguments), generate

    return emitted


def _wrapped(context: Any, builder: Any, kind: Any, value: Any) -> Memory | Scalar:
    """Wrap an LLVM value of the numba type `kind`: an array as `Memory`, and anything else as `Scalar`."""
    if isinstance(kind, types.Array):
        return Memory(builder, context.make_array(kind)(context, builder, value).data)
    return Scalar(builder, value)
