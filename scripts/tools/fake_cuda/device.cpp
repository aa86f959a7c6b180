// The CUDA runtime, for LD_PRELOAD. It also serves as the driver, libcuda.so.1.
// Functions that are not defined here reach the real runtime, which reports that it has no driver.
#include <cuda_runtime_api.h>
#include <dlfcn.h>
#include <sys/mman.h>

#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>
#include <mutex>
#include <vector>

#include "counters.h"

Counters fake_cuda_counters;

namespace {

Counters &counters = fake_cuda_counters;

// Where an address lies: on the device with this index, or in one of these.
constexpr int PINNED = -1, PAGEABLE = -2;
constexpr size_t DEVICE_MEMORY = size_t{80} << 30;

struct Allocation {
    size_t size;
    int place;
};

struct LaunchConfiguration {
    dim3 grid, block;
    size_t shared_memory;
    cudaStream_t stream;
};

std::mutex allocations_lock;
// Never destroyed, because PyTorch frees memory in its own static destructors.
auto &allocations = *new std::map<const char *, Allocation>;
thread_local int current_device = 0;
thread_local std::vector<LaunchConfiguration> configurations;

// CUDA_VISIBLE_DEVICES hides devices, as `launch --gpus-per-worker` needs it to.
int count_visible_devices() {
    if (const char *visible = getenv("CUDA_VISIBLE_DEVICES")) {
        int count = *visible != '\0' && *visible != '-';
        for (const char *letter = visible; count && *letter; letter++) count += *letter == ',';
        return count;
    }
    const char *given = getenv("FAKE_CUDA_DEVICES");
    return given ? atoi(given) : 4;
}

// Read once, as CUDA does. NCCL's watchdog thread gets here too, and `getenv` crashes while another thread sets a variable.
int device_count() {
    static const int count = count_visible_devices();
    return count;
}

// The number of a visible device among all devices of the host.
int physical_number(int device) {
    const char *visible = getenv("CUDA_VISIBLE_DEVICES");
    if (visible == nullptr) return device;
    for (; device > 0 && strchr(visible, ','); device--) visible = strchr(visible, ',') + 1;
    return atoi(visible);
}

int place_of(const void *pointer) {
    auto address = static_cast<const char *>(pointer);
    std::lock_guard guard(allocations_lock);
    auto next = allocations.upper_bound(address);
    if (next == allocations.begin()) return PAGEABLE;
    auto &[start, allocation] = *std::prev(next);
    return address < start + allocation.size ? allocation.place : PAGEABLE;
}

// Mapped memory costs nothing until it is used, and PyTorch's allocator asks for large blocks.
cudaError_t allocate(void **pointer, size_t size, int place) {
    *pointer = nullptr;
    if (size == 0) return cudaSuccess;
    void *start = mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (start == MAP_FAILED) return cudaErrorMemoryAllocation;
    if (place == PINNED) counters.pinned_bytes += size;
    std::lock_guard guard(allocations_lock);
    allocations[static_cast<char *>(start)] = {size, place};
    *pointer = start;
    return cudaSuccess;
}

cudaError_t release(void *pointer) {
    std::lock_guard guard(allocations_lock);
    auto found = allocations.find(static_cast<char *>(pointer));
    if (found == allocations.end()) return pointer ? cudaErrorInvalidValue : cudaSuccess;
    if (found->second.place == PINNED) counters.pinned_bytes -= found->second.size;
    munmap(pointer, found->second.size);
    allocations.erase(found);
    return cudaSuccess;
}

cudaError_t copy(void *target, const void *source, size_t size) {
    int to = place_of(target), from = place_of(source);
    if (to >= 0 && from >= 0) {
        counters.launches++;
    } else if (from >= 0) {
        counters.bytes_to_host += size;
    } else {
        counters.bytes_to_device += size;
    }
    if (to == PAGEABLE || from == PAGEABLE) counters.pageable_bytes += size;
    memmove(target, source, size);
    return cudaSuccess;
}

cudaError_t wait() {
    counters.waits++;
    return cudaSuccess;
}

cudaError_t launch(dim3 grid, dim3 block) {
    bool is_empty = grid.x == 0 || grid.y == 0 || grid.z == 0;
    if (is_empty || grid.y > 65535 || grid.z > 65535 || block.x * block.y * block.z > 1024) {
        fprintf(stderr, "fake CUDA: a GPU would refuse this launch configuration\n");
        abort();
    }
    counters.launches++;
    return cudaSuccess;
}

// Streams and events have no state here, so any distinct address serves as a handle.
template <class Handle> cudaError_t new_handle(Handle *handle) {
    static std::atomic<size_t> next{0x1000};
    *handle = reinterpret_cast<Handle>(next += 0x10);
    return cudaSuccess;
}

template <class Value, class Given> cudaError_t answer(Value *target, Given value) {
    *target = value;
    return cudaSuccess;
}

int not_supported() { return cudaErrorNotSupported; }

}  // namespace

extern "C" {

// --- devices, which have the limits of an A100 -----------------------------------------------------------------------

cudaError_t cudaGetDeviceCount(int *count) { return answer(count, device_count()); }
cudaError_t cudaGetDevice(int *device) { return answer(device, current_device); }
cudaError_t cudaDriverGetVersion(int *version) { return answer(version, CUDART_VERSION); }
cudaError_t cudaDeviceCanAccessPeer(int *can, int, int) { return answer(can, 0); }
cudaError_t cudaGetLastError() { return cudaSuccess; }
cudaError_t cudaPeekAtLastError() { return cudaSuccess; }

cudaError_t cudaSetDevice(int device) {
    if (device < 0 || device >= device_count()) return cudaErrorInvalidDevice;
    return answer(&current_device, device);
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp *properties, int device) {
    *properties = {};
    strcpy(properties->name, "fake CUDA device");
    properties->uuid.bytes[0] = physical_number(device);
    properties->major = 8;
    properties->totalGlobalMem = DEVICE_MEMORY;
    properties->l2CacheSize = 40 << 20;
    properties->multiProcessorCount = 108;
    properties->warpSize = 32;
    properties->maxThreadsPerBlock = 1024;
    properties->maxThreadsPerMultiProcessor = 2048;
    properties->maxBlocksPerMultiProcessor = 32;
    properties->regsPerBlock = properties->regsPerMultiprocessor = 1 << 16;
    properties->sharedMemPerBlock = 48 << 10;
    properties->sharedMemPerBlockOptin = properties->sharedMemPerMultiprocessor = 164 << 10;
    const int threads[] = {1024, 1024, 64}, blocks[] = {INT32_MAX, 65535, 65535};
    memcpy(properties->maxThreadsDim, threads, sizeof threads);
    memcpy(properties->maxGridSize, blocks, sizeof blocks);
    return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int *value, cudaDeviceAttr attribute, int device) {
    cudaDeviceProp properties;
    cudaGetDeviceProperties(&properties, device);
    switch (attribute) {
    case cudaDevAttrComputeCapabilityMajor: return answer(value, properties.major);
    case cudaDevAttrMultiProcessorCount: return answer(value, properties.multiProcessorCount);
    case cudaDevAttrWarpSize: return answer(value, properties.warpSize);
    case cudaDevAttrMaxGridDimX: return answer(value, properties.maxGridSize[0]);
    case cudaDevAttrMaxThreadsPerBlock: return answer(value, properties.maxThreadsPerBlock);
    case cudaDevAttrMaxSharedMemoryPerBlock: return answer(value, properties.sharedMemPerBlock);
    case cudaDevAttrMaxSharedMemoryPerBlockOptin: return answer(value, properties.sharedMemPerBlockOptin);
    case cudaDevAttrMaxSharedMemoryPerMultiprocessor: return answer(value, properties.sharedMemPerMultiprocessor);
    default: return answer(value, 0);
    }
}

// --- memory ----------------------------------------------------------------------------------------------------------

cudaError_t cudaMalloc(void **pointer, size_t size) { return allocate(pointer, size, current_device); }
cudaError_t cudaHostAlloc(void **pointer, size_t size, unsigned) { return allocate(pointer, size, PINNED); }
cudaError_t cudaFree(void *pointer) { return release(pointer); }
cudaError_t cudaFreeHost(void *pointer) { return release(pointer); }

cudaError_t cudaMemGetInfo(size_t *free, size_t *total) {
    *free = *total = DEVICE_MEMORY;
    return cudaSuccess;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes *attributes, const void *pointer) {
    int place = place_of(pointer);
    *attributes = {};
    attributes->devicePointer = attributes->hostPointer = const_cast<void *>(pointer);
    if (place >= 0) {
        attributes->type = cudaMemoryTypeDevice;
        attributes->device = place;
    } else if (place == PINNED) {
        attributes->type = cudaMemoryTypeHost;
    }
    return cudaSuccess;
}

cudaError_t cudaMemcpy(void *target, const void *source, size_t size, cudaMemcpyKind) {
    wait();
    return copy(target, source, size);
}

cudaError_t cudaMemcpyAsync(void *target, const void *source, size_t size, cudaMemcpyKind, cudaStream_t) {
    return copy(target, source, size);
}

cudaError_t cudaMemcpyPeerAsync(void *target, int, const void *source, int, size_t size, cudaStream_t) {
    return copy(target, source, size);
}

cudaError_t cudaMemsetAsync(void *target, int value, size_t size, cudaStream_t) {
    counters.launches++;
    memset(target, value, size);
    return cudaSuccess;
}

// --- streams and events ----------------------------------------------------------------------------------------------

cudaError_t cudaDeviceSynchronize() { return wait(); }
cudaError_t cudaStreamSynchronize(cudaStream_t) { return wait(); }
cudaError_t cudaEventSynchronize(cudaEvent_t) { return wait(); }

cudaError_t cudaStreamCreateWithFlags(cudaStream_t *stream, unsigned) { return new_handle(stream); }
cudaError_t cudaStreamCreateWithPriority(cudaStream_t *stream, unsigned, int) { return new_handle(stream); }
cudaError_t cudaStreamGetPriority(cudaStream_t, int *priority) { return answer(priority, 0); }
cudaError_t cudaStreamQuery(cudaStream_t) { return cudaSuccess; }
cudaError_t cudaStreamWaitEvent(cudaStream_t, cudaEvent_t, unsigned) { return cudaSuccess; }
cudaError_t cudaStreamDestroy(cudaStream_t) { return cudaSuccess; }

cudaError_t cudaDeviceGetStreamPriorityRange(int *lowest, int *highest) {
    *lowest = 0;
    return answer(highest, -5);
}

cudaError_t cudaEventCreate(cudaEvent_t *event) { return new_handle(event); }
cudaError_t cudaEventCreateWithFlags(cudaEvent_t *event, unsigned) { return new_handle(event); }
cudaError_t cudaEventRecord(cudaEvent_t, cudaStream_t) { return cudaSuccess; }
cudaError_t cudaEventRecordWithFlags(cudaEvent_t, cudaStream_t, unsigned) { return cudaSuccess; }
cudaError_t cudaEventQuery(cudaEvent_t) { return cudaSuccess; }
cudaError_t cudaEventElapsedTime(float *milliseconds, cudaEvent_t, cudaEvent_t) { return answer(milliseconds, 0); }
cudaError_t cudaEventDestroy(cudaEvent_t) { return cudaSuccess; }

// No stream ever captures a graph.
cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode *) { return cudaSuccess; }

cudaError_t cudaStreamIsCapturing(cudaStream_t, cudaStreamCaptureStatus *status) {
    return answer(status, cudaStreamCaptureStatusNone);
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus *status, unsigned long long *,
                                     cudaGraph_t *, const cudaGraphNode_t **, const cudaGraphEdgeData **, size_t *) {
    return cudaStreamIsCapturing(stream, status);
}

// --- kernels. nvcc turns `kernel<<<...>>>()` into the functions that begin with two underscores ----------------------

unsigned __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t shared_memory, cudaStream_t stream) {
    configurations.push_back({grid, block, shared_memory, stream});
    return 0;
}

cudaError_t __cudaPopCallConfiguration(dim3 *grid, dim3 *block, size_t *shared_memory, cudaStream_t *stream) {
    LaunchConfiguration configuration = configurations.back();
    configurations.pop_back();
    *grid = configuration.grid;
    *block = configuration.block;
    *shared_memory = configuration.shared_memory;
    return answer(stream, configuration.stream);
}

cudaError_t __cudaGetKernel(const void **kernel, const void *function) { return answer(kernel, function); }

cudaError_t __cudaLaunchKernel(const void *, dim3 grid, dim3 block, void **, size_t, cudaStream_t) {
    return launch(grid, block);
}

cudaError_t cudaLaunchKernel(const void *, dim3 grid, dim3 block, void **, size_t, cudaStream_t) {
    return launch(grid, block);
}

cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t *configuration, const void *, void **) {
    return launch(configuration->gridDim, configuration->blockDim);
}

cudaError_t cudaFuncSetAttribute(const void *, cudaFuncAttribute, int) { return cudaSuccess; }

cudaError_t cudaFuncGetAttributes(cudaFuncAttributes *attributes, const void *) {
    *attributes = {};
    attributes->binaryVersion = attributes->ptxVersion = 80;
    attributes->maxThreadsPerBlock = 1024;
    attributes->numRegs = 32;
    return cudaSuccess;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int *blocks, const void *, int, size_t, unsigned) {
    return answer(blocks, 2);
}

// For kernels.py and operators.cpp, which compute some operators without their host code.
void fake_cuda_count(int launches, int waits) {
    counters.launches += launches;
    counters.waits += waits;
}

// --- the driver ------------------------------------------------------------------------------------------------------

int cuInit(unsigned) { return cudaSuccess; }
int cuDeviceGetAttribute(int *value, int, int) { return answer(value, 0); }
int cuCtxGetCurrent(void **context) { return answer(context, &allocations); }

int cuDevicePrimaryCtxGetState(int, unsigned *flags, int *is_active) {
    *flags = 0;
    return answer(is_active, 1);
}

cudaError_t cudaGetDriverEntryPointByVersion(const char *name, void **function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult *result) {
    *function = dlsym(RTLD_DEFAULT, name);
    if (*function == nullptr) *function = reinterpret_cast<void *>(not_supported);
    if (result != nullptr) *result = cudaDriverEntryPointSuccess;
    return cudaSuccess;
}

}  // extern "C"
