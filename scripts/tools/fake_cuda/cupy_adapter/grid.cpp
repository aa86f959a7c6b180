// Runs the threads of a launch one after another, each up to its next barrier or warp exchange.
// The callers hold Python's global interpreter lock, so the state here needs no lock of its own.
#include "grid.h"

#include <cuda_runtime_api.h>

#include <algorithm>
#include <csetjmp>
#include <cstdio>
#include <cstring>
#include <vector>

Launch launch;

extern "C" int fake_cuda_place(const void *pointer);

namespace {

constexpr unsigned MOST_THREADS = 1024;
constexpr int PINNED = -1, PAGEABLE = -2;
// What a shuffle reads from a lane that does not take part. On a GPU that is undefined.
constexpr Word UNDEFINED = 0x7EADBEEF;

// Each member is a set of lanes.
struct Warp {
    unsigned ready, exchanging, at_barrier;
};

struct alignas(16) FramePiece {
    char bytes[16];
};

Kernel kernel;
Thread threads[MOST_THREADS];
std::vector<FramePiece> frames;
std::jmp_buf aborted;
Status fault_status;
thread_local char fault_text[200];

unsigned lowest(unsigned lanes) { return __builtin_ctz(lanes); }

// The lanes that can complete the exchange at which `first` waits, or 0 if one of them has not arrived.
unsigned partners_of(const Thread &first, const Thread *lanes, const Warp &warp) {
    unsigned arrived = 0;
    for (unsigned rest = warp.exchanging; rest; rest &= rest - 1) {
        const Thread &other = lanes[lowest(rest)];
        if (other.mask == first.mask && (first.mask || other.resume == first.resume)) arrived |= 1u << other.lane;
    }
    unsigned awaited = first.mask & (warp.exchanging | warp.at_barrier);
    return awaited & ~arrived ? 0 : arrived;
}

// Completes one exchange, and makes its lanes ready.
void exchange(Thread *lanes, Warp &warp) {
    static Word values[WARP_SIZE];
    for (unsigned rest = warp.exchanging; rest && !warp.ready; rest &= rest - 1) {
        warp.ready = partners_of(lanes[lowest(rest)], lanes, warp);
    }
    if (!warp.ready) fault(LAUNCH_FAILED, "lanes wait for others that never arrive, with the mask", warp.exchanging);
    warp.exchanging &= ~warp.ready;
    for (unsigned lane = 0; lane < WARP_SIZE; lane++) {
        values[lane] = warp.ready >> lane & 1 ? lanes[lane].offered : UNDEFINED;
        lanes[lane].partners = warp.ready;
        lanes[lane].lanes = values;
    }
}

// Runs the ready lanes until each has exited or is at a barrier, and returns the latter.
unsigned run_warp(Thread *lanes, unsigned ready) {
    Warp warp{ready, 0, 0};
    while (warp.ready) {
        for (; warp.ready; warp.ready &= warp.ready - 1) {
            Thread &thread = lanes[lowest(warp.ready)];
            Stop stop = kernel.run(thread);
            if (stop == AT_BARRIER) warp.at_barrier |= 1u << thread.lane;
            if (stop != AT_WARP_EXCHANGE) continue;
            if (thread.mask && !(thread.mask >> thread.lane & 1)) {
                fault(LAUNCH_FAILED, "a lane is missing from its own mask", thread.mask);
            }
            warp.exchanging |= 1u << thread.lane;
        }
        if (warp.exchanging) exchange(lanes, warp);
    }
    return warp.at_barrier;
}

void run_block_with_stops(unsigned size) {
    unsigned alive[MOST_THREADS / WARP_SIZE] = {};
    for (unsigned index = 0; index < size; index++) {
        threads[index].resume = 0;
        alive[index / WARP_SIZE] |= 1u << index % WARP_SIZE;
    }
    do {
        unsigned waiting = 0, votes = 0;
        for (unsigned warp = 0; warp * WARP_SIZE < size; warp++) {
            Thread *lanes = threads + warp * WARP_SIZE;
            alive[warp] = run_warp(lanes, alive[warp]);
            for (unsigned rest = alive[warp]; rest; rest &= rest - 1) {
                waiting++;
                votes += lanes[lowest(rest)].offered != 0;
            }
        }
        launch.barrier_threads = waiting;
        launch.barrier_votes = votes;
    } while (launch.barrier_threads);
}

void run_block(unsigned size) {
    memset(launch.shared, 0xCD, launch.shared_bytes);  // a GPU does not clear it either
    if (kernel.frame_bytes) return run_block_with_stops(size);
    for (unsigned index = 0; index < size; index++) kernel.run(threads[index]);
}

void place_threads(unsigned size) {
    const unsigned *ntid = launch.ntid;
    size_t pieces = (kernel.frame_bytes + sizeof(FramePiece) - 1) / sizeof(FramePiece);
    frames.resize(pieces * size);
    for (unsigned index = 0; index < size; index++) {
        threads[index] = {{index % ntid[0], index / ntid[0] % ntid[1], index / ntid[0] / ntid[1]}};
        threads[index].lane = index % WARP_SIZE;
        threads[index].warp = index / WARP_SIZE;
        threads[index].frame = frames.data() + pieces * index;
    }
}

void run_grid() {
    const unsigned *nctaid = launch.nctaid, *ntid = launch.ntid;
    Word size = Word{ntid[0]} * ntid[1] * ntid[2];
    if (!size || size > MOST_THREADS) fault(INVALID_VALUE, "a GPU refuses a block of the size", size);
    if (!nctaid[0] || !nctaid[1] || !nctaid[2] || nctaid[0] >> 31 || nctaid[1] >> 16 || nctaid[2] >> 16) {
        fault(INVALID_VALUE, "a GPU refuses this grid, whose first size is", nctaid[0]);
    }
    if (launch.shared_bytes > SHARED_BYTES) fault(INVALID_VALUE, "too much shared memory:", launch.shared_bytes);
    place_threads(size);
    auto &[x, y, z] = launch.ctaid;
    for (z = 0; z < nctaid[2]; z++) {
        for (y = 0; y < nctaid[1]; y++) {
            for (x = 0; x < nctaid[0]; x++) run_block(size);
        }
    }
}

}  // namespace

void fault(Status status, const char *reason, Word address) {
    snprintf(fault_text, sizeof fault_text, "%s %#llx (block %u)", reason, address, launch.ctaid[0]);
    fault_status = status;
    std::longjmp(aborted, 1);
}

void check_page(Word address) {
    auto pointer = reinterpret_cast<const char *>(address);
    int device, place = fake_cuda_place(pointer);
    cudaGetDevice(&device);
    if (place == PAGEABLE && !(kernel.module_start <= pointer && pointer < kernel.module_end)) {
        fault(ILLEGAL_ADDRESS, "there is neither device memory nor pinned memory at", address);
    }
    if (place > PINNED && place != device) fault(ILLEGAL_ADDRESS, "another device has the memory at", address);
    launch.known_pages[address / PAGE_BYTES % KNOWN_PAGES] = address / PAGE_BYTES;
}

extern "C" {

// The number of the device that has this memory, or PINNED or PAGEABLE.
int fake_cuda_place(const void *pointer) {
    cudaPointerAttributes attributes;
    cudaPointerGetAttributes(&attributes, pointer);
    if (attributes.type == cudaMemoryTypeDevice) return attributes.device;
    return attributes.type == cudaMemoryTypeHost ? PINNED : PAGEABLE;
}

// `sizes` has those of the grid, and then those of a block.
Status fake_cuda_run(Kernel (*describe)(), const unsigned *sizes, unsigned dynamic_shared_bytes, void **arguments) {
    kernel = describe();
    std::copy_n(sizes, 3, launch.nctaid);
    std::copy_n(sizes + 3, 3, launch.ntid);
    std::fill_n(launch.known_pages, KNOWN_PAGES, ~Word{0});
    launch.arguments = arguments;
    launch.shared_bytes = kernel.static_shared_bytes + dynamic_shared_bytes;
    if (setjmp(aborted)) return fault_status;
    run_grid();
    return SUCCESS;
}

// Why this thread's last launch was aborted.
const char *fake_cuda_fault() { return fault_text; }

}  // extern "C"
