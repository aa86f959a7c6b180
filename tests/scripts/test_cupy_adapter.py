"""The adapter that runs CuPy on the fake CUDA runtime: its instructions, its checks and its trace."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from scripts.tools.fake_cuda import cupy_memory, cupy_trace
from scripts.tools.fake_cuda.cupy_trace import Copy, EventRecord, Launch, Memset, StreamWaitEvent, Wait
from tests.cuda.conftest import cupy, fake_cupy

__all__ = ["cupy", "fake_cupy"]

pytestmark = [pytest.mark.gpu, pytest.mark.cupy, pytest.mark.usefixtures("fake_cupy")]

ONE, TINY, NAN = 0x3F800000, 0x00000002, 0x7FC00000
# An instruction, the bits of its sources %1, %2 and %3, and those of its result %0.
INSTRUCTIONS = [
    ("add.f32 %0, %1, %2;", (TINY, TINY, 0), 4),
    ("add.ftz.f32 %0, %1, %2;", (TINY, TINY, 0), 0),
    ("add.rp.f32 %0, %1, %2;", (ONE, TINY, 0), ONE + 1),
    ("sub.rz.f32 %0, %1, %2;", (ONE, TINY, 0), ONE - 1),
    ("add.f32 %0, %1, %2;", (NAN, ONE, 0), 0x7FFFFFFF),
    ("max.f32 %0, %1, %2;", (NAN, ONE, 0), ONE),
    ("min.f32 %0, %1, %2;", (0, 1 << 31, 0), 1 << 31),
    ("copysign.f32 %0, %1, %2;", (1 << 31, ONE, 0), ONE | 1 << 31),
    ("cvt.rzi.s32.f32 %0, %1;", (0x7F000000, 0, 0), 0x7FFFFFFF),
    ("cvt.rzi.u32.f32 %0, %1;", (ONE | 1 << 31, 0, 0), 0),
    ("cvt.rni.s32.f32 %0, %1;", (0x40200000, 0, 0), 2),
    ("cvt.rz.f32.u32 %0, %1;", (0xFFFFFFFF, 0, 0), 0x4F7FFFFF),
    ("{ .reg .b16 h; cvt.rn.f16.f32 h, %1; mov.b32 %0, {h, h}; }", (ONE + 0x1001, 0, 0), 0x3C013C01),
    ("{ .reg .b16 h; cvt.rn.bf16.f32 h, %1; cvt.u32.u16 %0, h; }", (ONE + 0x18000, 0, 0), 0x3F82),
    ("{ .reg .b16 l, h; mov.b32 {l, h}, %1; cvt.f32.f16 %0, h; }", (0x3C000000, 0, 0), ONE),
    ("{ .reg .f64 d; cvt.f64.f32 d, %1; add.f64 d, d, d; cvt.rn.f32.f64 %0, d; }", (ONE, 0, 0), 0x40000000),
    ("mul.hi.s32 %0, %1, %2;", (-2, 3, 0), -1),
    ("{ .reg .u32 t; mad.lo.cc.u32 t, %1, %2, %2; madc.hi.u32 %0, %1, %2, %3; }", (-1, 2, 5), 7),
    ("{ .reg .u32 t; sub.cc.u32 t, %1, %2; subc.u32 %0, %3, 0; }", (1, 2, 5), 4),
    ("div.s32 %0, %1, %2;", (-7, 2, 0), -3),
    ("rem.s32 %0, %1, %2;", (-7, 2, 0), -1),
    ("shr.s32 %0, %1, %2;", (-8, 40, 0), -1),
    ("shl.b32 %0, %1, %2;", (1, 32, 0), 0),
    ("shf.l.wrap.b32 %0, %1, %2, %3;", (0xF0000000, 1, 36), 0x1F),
    ("shf.r.clamp.b32 %0, %1, %2, %3;", (1, 2, 36), 2),
    ("bfe.s32 %0, %1, %2, %3;", (0xE0, 4, 4), -2),
    ("bfi.b32 %0, %1, %2, %3, 4;", (0x15, 0xFFF, 4), 0xF5F),
    ("prmt.b32 %0, %1, %2, %3;", (0x00008011, 0x22, 0x9401), 0xFF221180),
    ("lop3.b32 %0, %1, %2, %3, 0x6A;", (0xF0, 0xCC, 0xAA), 0x6A),
    ("clz.b32 %0, %1;", (0x100, 0, 0), 23),
    ("bfind.u32 %0, %1;", (0x100, 0, 0), 8),
    ("brev.b32 %0, %1;", (3, 0, 0), 0xC0000000),
    ("popc.b32 %0, %1;", (-1, 0, 0), 32),
    ("{ .reg .pred p, q; setp.ne.u32 q, %3, 0; setp.lt.and.s32 p|q, %1, %2, !q; selp.u32 %0, 5, 6, q; }", (2, 1, 0), 5),
    ("set.gtu.u32.f32 %0, %1, %2;", (NAN, ONE, 0), -1),
]
REDUCTION = """
__device__ __noinline__ unsigned looked_up(unsigned index, unsigned scale) {
    unsigned table[16];
    for (int i = 0; i < 16; i++) table[i] = scale * i;
    return table[index % 16];
}

extern "C" __global__ void run(const uint4 *__restrict__ values, unsigned *results) {
    __shared__ unsigned sums[8];
    uint4 four = values[blockIdx.x * blockDim.x + threadIdx.x];
    unsigned sum = four.x + four.y + four.z + looked_up(four.w, blockDim.x), largest = four.x;
    for (int step = 16; step; step /= 2) sum += __shfl_down_sync(~0u, sum, step);
    for (int step = 8; step; step /= 2) largest = max(largest, __shfl_xor_sync(~0u, largest, step, 16));
    unsigned odd = __popc(__ballot_sync(~0u, four.y & 1));
    if (threadIdx.x % 32 == 0) sums[threadIdx.x / 32] = sum, atomicAdd(results + 2, odd);
    if (threadIdx.x % 16 == 3) atomicMax(results + 1, largest);
    int zeros = __syncthreads_count(four.z == 0);
    if (threadIdx.x < 8) atomicAdd(results, sums[7 - threadIdx.x]);
    if (threadIdx.x == 0) atomicAdd(results + 3, zeros);
}
"""


def kernel(cupy, body):
    return cupy.RawKernel(f'extern "C" __global__ void run(unsigned *words) {{ {body} }}', "run")


def test_instructions_give_the_documented_bits(cupy):
    line = 'asm volatile("{}" : "=r"(words[3]) : "r"(words[0]), "r"(words[1]), "r"(words[2])); words += 4;'
    words = cupy.array(np.array([[*sources, 77] for _, sources, _ in INSTRUCTIONS]).astype(np.uint32))
    kernel(cupy, "\n".join(line.format(text) for text, _, _ in INSTRUCTIONS))((1,), (1,), (words,))
    found = [(text, hex(word)) for (text, _, _), word in zip(INSTRUCTIONS, words.get()[:, 3], strict=True)]
    assert found == [(text, hex(result % 2**32)) for text, _, result in INSTRUCTIONS]


def test_threads_cooperate_through_warps_barriers_and_atomics(cupy):
    values = np.random.default_rng(3).integers(0, 1000, (5 * 256, 4), np.uint32)
    results = cupy.zeros(4, np.uint32)
    cupy.RawKernel(REDUCTION, "run")((5,), (256,), (cupy.array(values), results))
    x, y, z, w = values.T
    assert results.get().tolist() == [(x + y + z + w % 16 * 256).sum(), x.max(), (y % 2).sum(), (z == 0).sum()]


def test_a_bad_address_aborts_the_kernel(cupy):
    clear, words = kernel(cupy, "*(uint4 *)words = make_uint4(0, 0, 0, 0);"), cupy.array(np.ones(8, np.uint32))
    on_host = np.zeros(8, np.uint32)
    with pytest.raises(cupy.cuda.driver.CUDADriverError, match="run was aborted: misaligned address"):
        clear((1,), (1,), (words[1:],))
    with pytest.raises(cupy.cuda.driver.CUDADriverError, match="neither device memory nor pinned memory"):
        clear((1,), (1,), (np.uint64(on_host.ctypes.data),))
    with cupy.cuda.Device(1), pytest.raises(cupy.cuda.driver.CUDADriverError, match="another device has the memory"):
        clear((1,), (1,), (np.uint64(words.data.ptr),))
    clear((1,), (1,), (words,))
    assert words.get().tolist() == [0] * 4 + [1] * 4


def test_a_deadlock_aborts_the_kernel(cupy):
    body = "if (threadIdx.x) __syncthreads(); else *words = __shfl_sync(~0u, *words, 1);"
    with pytest.raises(cupy.cuda.driver.CUDADriverError, match="lanes wait for others that never arrive"):
        kernel(cupy, body)((1,), (32,), (cupy.zeros(1, np.uint32),))


@pytest.mark.parametrize("text", ["dp4a.u32.u32 %0, %0, %0, %0;", "add.sat.s32 %0, %0, %0;"])
def test_an_unknown_instruction_or_modifier_is_named(cupy, text):
    with pytest.raises(cupy.cuda.driver.CUDADriverError, match=f"cannot translate `{text.split()[0]} .*is unknown"):
        kernel(cupy, f'asm("{text}" : "+r"(*words));').compile()


def test_the_trace_shows_how_streams_are_ordered(cupy):
    first, source, event = cupy.cuda.Stream(non_blocking=True), cupy.empty(2, np.uint32), cupy.cuda.Event()
    with cupy.cuda.Device(1):
        second, target = cupy.cuda.Stream(non_blocking=True), cupy.empty(2, np.uint32)
    with cupy_trace.recording() as events:
        with first:
            source.data.memset_async(0, 8, first)
            kernel(cupy, "*words = 7;")((1,), (1,), (source,))
            event.record()
        with cupy.cuda.Device(1), second:
            second.wait_event(event)
            target.data.copy_from_device_async(source.data, 8, second)
            assert target.get().tolist() == [7, 0]
        event.synchronize()
        cupy.cuda.Device(1).synchronize()
    assert events == [
        Memset(0, first.ptr, 0, 8),
        Launch(0, first.ptr, "run"),
        EventRecord(0, first.ptr, event.ptr),
        StreamWaitEvent(1, second.ptr, event.ptr),
        Copy(1, second.ptr, 0, 1, 8),
        Copy(1, second.ptr, 1, "pageable", 8),
        Wait(1, second.ptr, "stream"),
        Wait(0, None, "event", event.ptr),
        Wait(1, None, "device"),
    ]
    with pytest.raises(cupy.cuda.runtime.CUDARuntimeError, match="InvalidResourceHandle"):
        event.record(second)


def test_memory_can_be_made_scarce(cupy):
    cupy.empty(4096, np.uint8)  # the pool keeps this block
    with cupy_memory.failing_allocations(above=1024), cupy_memory.free_memory(123):
        assert cupy.empty(1024, np.uint8).device.mem_info[0] == 123
        with pytest.raises(cupy.cuda.memory.OutOfMemoryError):
            cupy.empty(4096, np.uint8)
    assert cupy.empty(4096, np.uint8).device.mem_info[0] > 2**30


def test_a_partition_is_right_where_the_kernel_of_cupy_needs_lockstep(cupy):
    values = np.random.default_rng(4).permutation(20_000).astype(np.uint32)
    assert np.partition(cupy.array(values), 5).get()[5] == 5
    assert values[np.argpartition(cupy.array(values), 5).get()[5]] == 5


def test_each_thread_has_its_own_device(cupy):
    def count(device):
        with cupy.cuda.Device(device):
            total = cupy.zeros(1000, np.float32)
            for _ in range(50):
                total += np.float32(device + 1)
            return total.device.id, set(total.get().tolist())

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(count, [0, 1, 0, 1])) == [(0, {50}), (1, {100})] * 2


def test_a_child_process_gets_cupy_only_if_it_imports_it(monkeypatch):
    monkeypatch.setenv("FAKE_CUDA_DEVICES", "3")
    program = (
        "import sys; print([name for name in sys.modules if 'cuda' in name or name == 'numpy']);"
        "import cupy; print(cupy.cuda.runtime.getDeviceCount(), cupy.arange(3))"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=120) == "[]\n3 [0 1 2]\n"
