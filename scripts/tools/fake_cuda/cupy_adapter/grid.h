// What a translated kernel and the scheduler of grid.cpp know of each other.
#pragma once

// The bits of a register, of whatever type, or an address.
using Word = unsigned long long;

constexpr unsigned WARP_SIZE = 32, SHARED_BYTES = 48 << 10, PAGE_BYTES = 4096, KNOWN_PAGES = 256;

// CUDA's own numbers.
enum Status { SUCCESS = 0, INVALID_VALUE = 1, ILLEGAL_ADDRESS = 700, MISALIGNED_ADDRESS = 716, LAUNCH_FAILED = 719 };

// Why a thread has returned to the scheduler.
enum Stop { EXITED, AT_WARP_EXCHANGE, AT_BARRIER };

struct Thread {
    unsigned tid[3], lane, warp;
    unsigned resume;  // the number of the stop at which it continues; 0 is the start of the kernel
    void *frame;      // its registers and local memory, if the kernel has stops
    // Before a stop: the lanes to wait for (0 for those at the same instruction), and the value for the others.
    unsigned mask;
    Word offered;
    // After a warp exchange: the lanes that took part, and what each lane of the warp offered.
    unsigned partners;
    const Word *lanes;
};

struct Kernel {
    Stop (*run)(Thread &);
    Word frame_bytes;  // 0 if the kernel has no stops
    Word static_shared_bytes;
    const char *module_start, *module_end;  // where its module's variables lie
};

struct Launch {
    unsigned nctaid[3], ntid[3], ctaid[3];
    void **arguments;
    Word shared_bytes;
    unsigned barrier_threads, barrier_votes;  // at the last barrier: the threads, and those that offered true
    Word known_pages[KNOWN_PAGES];            // a direct-mapped cache of the pages that this launch may use
    alignas(128) char shared[SHARED_BYTES];
};

// The launch that is running. There is only one at a time.
extern Launch launch;

// Ends the launch with this status.
[[noreturn]] void fault(Status status, const char *reason, Word address);

// Faults unless the current device can reach the address, and else adds its page to the known ones.
void check_page(Word address);
