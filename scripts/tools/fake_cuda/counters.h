// The counters of one process. counters.py has the same fields in the same order, and says what they mean.
#pragma once
#include <atomic>

struct Counters {
    std::atomic<long> launches, waits, bytes_to_host, bytes_to_device, pageable_bytes, nccl_calls, nccl_bytes;
    std::atomic<long> pinned_bytes;
};

extern "C" Counters fake_cuda_counters;
