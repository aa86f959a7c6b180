// Lets a C++ compiler take CUDA text: threads run one after another, so a kernel may use atomics but must not wait
// for other threads of its block. A grid smaller than the data makes every thread walk in strides.
#pragma once

#include <cmath>
using std::sqrt;

#define __global__
#define __device__

struct Position {
    unsigned int x, y, z;
};
static Position gridDim, blockDim, blockIdx, threadIdx;

static inline unsigned int atomicMax(unsigned int* address, unsigned int value)
{
    unsigned int old = *address;
    if (value > old) *address = value;
    return old;
}
