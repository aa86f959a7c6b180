// What the C++ from instructions.py calls. It includes almost nothing, because it is compiled for every module.
#pragma once

#include <fenv.h>

#include "grid.h"

#define INLINE static inline __attribute__((always_inline))

// The linker defines these, at the two ends of the library.
extern "C" __attribute__((visibility("hidden"))) const char __ehdr_start[], _end[];

// --- types, by their names in PTX ------------------------------------------------------------------------------------

using s8 = signed char;
using s16 = short;
using s32 = int;
using s64 = long long;
using s128 = __int128;
using u8 = unsigned char;
using u16 = unsigned short;
using u32 = unsigned;
using u64 = Word;
using u128 = unsigned __int128;
using b8 = u8;
using b16 = u16;
using b32 = u32;
using b64 = u64;
using f16 = _Float16;
using f32 = float;
using f64 = double;
using pred = bool;

template <class T> constexpr u32 WIDTH = 8 * sizeof(T);
template <class T> constexpr bool IS_SIGNED = T(-1) < T(0);

// The value in the low bits of a register.
template <class T> INLINE T as(Word word) {
    T value;
    __builtin_memcpy(static_cast<void *>(&value), &word, sizeof value);
    return value;
}

template <class T> INLINE Word bits_of(T value) {
    Word word = 0;
    __builtin_memcpy(&word, &value, sizeof value);
    return word;
}

struct bf16 {
    u16 bits;
    bf16() = default;
    bf16(f32 value) {
        u32 word = bits_of(value), to_even = 0x7FFF + (word >> 16 & 1);
        bits = value != value ? 0x7FFF : (word + to_even) >> 16;
    }
    operator f32() const { return as<f32>(Word{bits} << 16); }
};

// --- memory ----------------------------------------------------------------------------------------------------------

INLINE char *generic_memory(Word address, Word size) {
    if (address % size) fault(MISALIGNED_ADDRESS, "misaligned address", address);
    return reinterpret_cast<char *>(address);
}

INLINE char *global_memory(Word address, Word size) {
    if (launch.known_pages[address / PAGE_BYTES % KNOWN_PAGES] != address / PAGE_BYTES) check_page(address);
    return generic_memory(address, size);
}

INLINE char *shared_memory(u32 offset, Word size) {
    if (offset + size > launch.shared_bytes) fault(ILLEGAL_ADDRESS, "shared memory ends before the offset", offset);
    return generic_memory(Word(launch.shared) + offset, size);
}

// The host decides where arguments lie, so their alignment is not checked.
INLINE char *param_memory(Word address, Word) { return reinterpret_cast<char *>(address); }

template <class T> INLINE T load(const char *memory, int index) {
    T value;
    __builtin_memcpy(&value, memory + index * sizeof value, sizeof value);
    return value;
}

template <class T> INLINE void store(char *memory, int index, T value) {
    __builtin_memcpy(memory + index * sizeof value, &value, sizeof value);
}

// --- floating point --------------------------------------------------------------------------------------------------

// The modifier .ftz: a subnormal number becomes a zero of its sign.
INLINE f32 flushed(f32 value) { return __builtin_fabsf(value) < 0x1p-126f ? __builtin_copysignf(0, value) : value; }
INLINE f16 flushed(f16 value) { return bits_of(value) & 0x7C00 ? value : as<f16>(bits_of(value) & 0x8000); }

// The modifier .sat.
template <class T> INLINE T saturated(T value) { return value > T(1) ? T(1) : value > T(0) ? value : T(0); }

// Below double precision, a GPU's arithmetic returns only one NaN, which has all bits set but the sign.
template <class T> INLINE T canonical(T value) {
    return sizeof(T) < 8 && value != value ? as<T>(~Word{0} >> (65 - WIDTH<T>)) : value;
}

// The compiler cannot move the computation out of this call, and so not across a change of the rounding mode.
template <class Function> static __attribute__((noipa)) auto opaque(Function function) { return function(); }

template <class Function> INLINE auto rounded(int mode, Function function) {
    fesetround(mode);
    auto value = opaque(function);
    fesetround(FE_TONEAREST);
    return value;
}

INLINE f32 fused(f32 a, f32 b, f32 c) { return __builtin_fmaf(a, b, c); }
INLINE f64 fused(f64 a, f64 b, f64 c) { return __builtin_fma(a, b, c); }
template <class T> INLINE f64 fused(T a, T b, T c) { return __builtin_fma(a, b, c); }

// Both ignore a NaN, and order -0 before +0.
template <class T> INLINE T float_min(T a, T b) {
    return a == b ? as<T>(bits_of(a) | bits_of(b)) : a < b || b != b ? a : b;
}

template <class T> INLINE T float_max(T a, T b) {
    return a == b ? as<T>(bits_of(a) & bits_of(b)) : a > b || b != b ? a : b;
}

// --- integers --------------------------------------------------------------------------------------------------------

template <class T, class Value> INLINE T clamped(Value value) {
    constexpr s128 end = s128{1} << (WIDTH<T> - IS_SIGNED<T>), least = IS_SIGNED<T> ? -end : 0;
    return value >= Value(end) ? T(end - 1) : value <= Value(least) ? T(least) : T(value);
}

template <class T, class Float> INLINE T float_to_integer(Float value) {
    if (value == value) return clamped<T>(f64(value));
    return sizeof(T) == 8 || sizeof(Float) == 8 ? T(Word{1} << (WIDTH<T> - 1)) : 0;
}

// A GPU does not trap on a division by zero or on an overflow.
template <class T> INLINE T quotient(T a, T b) { return b == 0 ? T(-1) : IS_SIGNED<T> && b == T(-1) ? -a : a / b; }
template <class T> INLINE T modulo(T a, T b) { return b == 0 ? T(-1) : IS_SIGNED<T> && b == T(-1) ? 0 : a % b; }

template <class T> INLINE T shift_left(T a, u32 count) { return count < WIDTH<T> ? Word(a) << count : 0; }
template <class T> INLINE T shift_right(T a, u32 count) { return count < WIDTH<T> ? a >> count : a < 0 ? -1 : 0; }

INLINE Word low_bits(u32 count) { return count < 64 ? (Word{1} << count) - 1 : ~Word{0}; }

template <class T> INLINE u32 leading_zeros(T a) { return a ? __builtin_clzll(a) - (64 - WIDTH<T>) : WIDTH<T>; }

template <class T> INLINE u32 highest_bit(T a, bool as_shift) {
    Word magnitude = a < 0 ? ~a : a;
    if (magnitude == 0) return ~0u;
    u32 position = 63 - __builtin_clzll(magnitude);
    return as_shift ? WIDTH<T> - 1 - position : position;
}

template <class T> INLINE T reversed(T a) {
    T result = 0;
    for (u32 bit = 0; bit < WIDTH<T>; bit++) result = result << 1 | (a >> bit & 1);
    return result;
}

template <class T> INLINE T extract_field(T a, u8 start, u8 length) {
    Word field = shift_right(a, start) & low_bits(length);
    bool is_negative = IS_SIGNED<T> && length && shift_right(a, start + length - 1) & 1;
    return is_negative ? field | ~low_bits(length) : field;
}

template <class T> INLINE T insert_field(T field, T base, u8 start, u8 length) {
    T mask = shift_left(T(low_bits(length)), start);
    return (base & ~mask) | (shift_left(field, start) & mask);
}

INLINE u32 funnel_shift(u32 low, u32 high, u32 count, bool left, bool clamps) {
    Word both = Word{high} << 32 | low;
    count = clamps && count >= 32 ? 32 : count % 32;
    return left ? both << count >> 32 : both >> count;
}

INLINE u32 permute_bytes(u32 low, u32 high, u32 selectors) {
    u32 result = 0;
    for (int place = 0; place < 32; place += 8, selectors >>= 4) {
        s8 byte = (Word{high} << 32 | low) >> 8 * (selectors & 7);
        result |= u32(u8(selectors & 8 ? byte >> 7 : byte)) << place;
    }
    return result;
}

INLINE u32 look_up_bits(u32 a, u32 b, u32 c, u32 table) {
    u32 result = 0;
    for (int row = 0; row < 8; row++) {
        if (table >> row & 1) result |= (row & 4 ? a : ~a) & (row & 2 ? b : ~b) & (row & 1 ? c : ~c);
    }
    return result;
}

// --- warps -----------------------------------------------------------------------------------------------------------

enum Shuffle { SHUFFLE_UP, SHUFFLE_DOWN, SHUFFLE_BFLY, SHUFFLE_IDX };

// The lane to read from, or -1 if that is out of range. `limits` packs a segment mask and a bound.
INLINE int source_lane(Shuffle mode, int lane, u32 operand, u32 limits) {
    int offset = operand & 31, segment = limits >> 8 & 31;
    int first = lane & segment, bound = first | (limits & 31 & ~segment);
    if (mode == SHUFFLE_UP) return lane - offset >= bound ? lane - offset : -1;
    int source = first | (offset & ~segment);
    if (mode == SHUFFLE_DOWN) source = lane + offset;
    if (mode == SHUFFLE_BFLY) source = lane ^ offset;
    return source <= bound ? source : -1;
}

// The lanes of the last exchange that offered this value.
INLINE u32 lanes_with(const Thread &thread, Word value) {
    u32 result = 0;
    for (u32 lane = 0; lane < WARP_SIZE; lane++) result |= u32(thread.lanes[lane] == value) << lane;
    return result & thread.partners;
}

template <class T, class Combine> INLINE T reduce_lanes(const Thread &thread, Combine combine) {
    T result = thread.lanes[thread.lane];
    for (u32 rest = thread.partners & ~(1u << thread.lane); rest; rest &= rest - 1) {
        result = combine(result, T(thread.lanes[__builtin_ctz(rest)]));
    }
    return result;
}
