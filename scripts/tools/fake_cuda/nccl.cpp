// NCCL, for LD_PRELOAD. Each message is a file in $FAKE_CUDA_DIR, so ranks may be in different network namespaces.
//
// A call returns when its data has arrived. That is stricter than NCCL, which only enqueues it: ranks that use two
// communicators in different orders always deadlock here, and on GPUs only sometimes.
#include <nccl.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <functional>
#include <random>
#include <string>
#include <vector>

#include "counters.h"

struct ncclComm {
    std::string name;
    int rank, size;
    std::vector<long> sent = std::vector<long>(size), received = std::vector<long>(size);  // messages, by peer
    int splits = 0;
    std::atomic<bool> is_aborted{false};
};

namespace {

constexpr auto TIMEOUT = std::chrono::seconds(300);

thread_local int group_depth = 0;
thread_local std::vector<std::function<ncclResult_t()>> grouped_receives;

// With FAKE_CUDA_TRACE=1, tests can see which calls a process makes, also at its exit.
void note(const char *call, const ncclComm *comm) {
    fake_cuda_counters.nccl_calls++;
    if (getenv("FAKE_CUDA_TRACE")) fprintf(stderr, "fake NCCL: %s on rank %d of %d\n", call, comm->rank, comm->size);
}

std::string path_of(const ncclComm *comm, int sender, int receiver, long number) {
    using std::to_string;
    std::string name = comm->name + "-" + to_string(sender) + "-" + to_string(receiver) + "-" + to_string(number);
    return std::filesystem::path(getenv("FAKE_CUDA_DIR")) / name;
}

void send(ncclComm *comm, int peer, const void *data, size_t size) {
    std::string path = path_of(comm, comm->rank, peer, comm->sent[peer]++);
    std::ofstream(path + ".part", std::ios::binary).write(static_cast<const char *>(data), size);
    std::filesystem::rename(path + ".part", path);
    if (peer != comm->rank) fake_cuda_counters.nccl_bytes += size;
}

ncclResult_t receive(ncclComm *comm, int peer, void *data, size_t size) {
    std::string path = path_of(comm, peer, comm->rank, comm->received[peer]++);
    auto deadline = std::chrono::steady_clock::now() + TIMEOUT;
    int pause = 1000;  // microseconds; it grows, so that a long wait takes little processor time
    while (!std::filesystem::exists(path)) {
        if (comm->is_aborted || std::chrono::steady_clock::now() > deadline) return ncclRemoteError;
        usleep(pause);
        pause = std::min(pause + pause / 4, 20000);
    }
    if (size_t found = std::filesystem::file_size(path); found != size) {
        fprintf(stderr, "fake NCCL: rank %d expects %zu bytes of rank %d, not %zu\n", comm->rank, size, peer, found);
        return ncclInvalidUsage;
    }
    std::ifstream(path, std::ios::binary).read(static_cast<char *>(data), size);
    std::filesystem::remove(path);
    return ncclSuccess;
}

// Sends `size` bytes to each rank, from offsets that are `stride` apart, and receives as many from each.
ncclResult_t all_to_all(ncclComm *comm, const void *input, size_t stride, void *output, size_t size) {
    for (int peer = 0; peer < comm->size; peer++) send(comm, peer, static_cast<const char *>(input) + peer * stride, size);
    for (int peer = 0; peer < comm->size; peer++) {
        if (auto error = receive(comm, peer, static_cast<char *>(output) + peer * size, size)) return error;
    }
    return ncclSuccess;
}

struct BFloat16 {
    uint16_t bits;

    BFloat16(float value) {
        uint32_t wide;
        memcpy(&wide, &value, sizeof wide);
        bits = value != value ? 0x7fc0 : (wide + 0x7fff + ((wide >> 16) & 1)) >> 16;  // to the nearest even
    }

    operator float() const {
        uint32_t wide = uint32_t{bits} << 16;
        float value;
        memcpy(&value, &wide, sizeof value);
        return value;
    }
};

// Calls `function` with a zero of the C++ type that stands for `type`.
template <class Function> auto with_type(ncclDataType_t type, Function function) {
    switch (type) {
    case ncclInt8: return function(int8_t{});
    case ncclInt32: return function(int32_t{});
    case ncclUint32: return function(uint32_t{});
    case ncclInt64: return function(int64_t{});
    case ncclUint64: return function(uint64_t{});
    case ncclFloat16: return function(_Float16{});
    case ncclBfloat16: return function(BFloat16{0});
    case ncclFloat32: return function(float{});
    case ncclFloat64: return function(double{});
    default: return function(uint8_t{});
    }
}

size_t size_of(size_t count, ncclDataType_t type) {
    return count * with_type(type, [](auto zero) { return sizeof zero; });
}

template <class Number> Number combine(Number first, Number second, ncclRedOp_t op) {
    switch (op) {
    case ncclMax: return first < second ? second : first;
    case ncclMin: return second < first ? second : first;
    case ncclProd: return first * second;
    default: return first + second;
    }
}

// The factor of each operation of `ncclRedOpCreatePreMulSum`, which PyTorch destroys after one call.
constexpr auto PREMUL_SUM = ncclNumOps;
thread_local double premul_factor = 1;

// Reduces, in rank order, the `count` elements that each rank has for this one. `stride`: as for `all_to_all`.
ncclResult_t reduce(ncclComm *comm, const void *input, size_t stride, void *output, size_t count, ncclDataType_t type,
                    ncclRedOp_t op) {
    std::vector<char> gathered(size_of(count, type) * comm->size);
    if (auto error = all_to_all(comm, input, stride, gathered.data(), size_of(count, type))) return error;
    if (output == nullptr) return ncclSuccess;
    return with_type(type, [&](auto zero) {
        using Number = decltype(zero);
        auto values = reinterpret_cast<const Number *>(gathered.data());
        for (size_t index = 0; index < count; index++) {
            Number total = values[index];
            for (int peer = 1; peer < comm->size; peer++) total = combine(total, values[peer * count + index], op);
            if (op == ncclAvg) total = total / comm->size;
            if (op == PREMUL_SUM) total = total * premul_factor;
            static_cast<Number *>(output)[index] = total;
        }
        return ncclSuccess;
    });
}

}  // namespace

extern "C" {

// --- communicators ---------------------------------------------------------------------------------------------------

ncclResult_t ncclGetUniqueId(ncclUniqueId *id) {
    std::random_device random;
    *id = {};
    snprintf(id->internal, sizeof id->internal, "%08x%08x", random(), random());
    return ncclSuccess;
}

ncclResult_t ncclCommInitRank(ncclComm_t *comm, int size, ncclUniqueId id, int rank) {
    *comm = new ncclComm{id.internal, rank, size};
    note(__func__, *comm);
    std::vector<char> arrived(size);
    return all_to_all(*comm, "", 0, arrived.data(), 1);  // it waits for all ranks, as NCCL's does
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t *comm, int size, ncclUniqueId id, int rank, ncclConfig_t *) {
    return ncclCommInitRank(comm, size, id, rank);
}

ncclResult_t ncclCommSplit(ncclComm_t comm, int color, int key, ncclComm_t *part, ncclConfig_t *) {
    note(__func__, comm);
    struct Choice {
        int color, key, rank;
    };
    Choice own{color, key, comm->rank};
    std::vector<Choice> choices(comm->size);
    if (auto error = all_to_all(comm, &own, 0, choices.data(), sizeof own)) return error;
    int rank = 0, size = 0;
    for (Choice other : choices) {
        if (other.color != color) continue;
        size++;
        if (std::pair(other.key, other.rank) < std::pair(key, comm->rank)) rank++;
    }
    std::string name = comm->name + "." + std::to_string(comm->splits++) + "." + std::to_string(color);
    *part = color == NCCL_SPLIT_NOCOLOR ? nullptr : new ncclComm{name, rank, size};
    return ncclSuccess;
}

ncclResult_t ncclCommCount(const ncclComm_t comm, int *size) {
    *size = comm->size;
    return ncclSuccess;
}

ncclResult_t ncclCommUserRank(const ncclComm_t comm, int *rank) {
    *rank = comm->rank;
    return ncclSuccess;
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t, ncclResult_t *error) {
    *error = ncclSuccess;
    return ncclSuccess;
}

// None of these frees the communicator, in which another thread may be waiting.
ncclResult_t ncclCommAbort(ncclComm_t comm) {
    note(__func__, comm);
    comm->is_aborted = true;
    return ncclSuccess;
}

ncclResult_t ncclCommFinalize(ncclComm_t comm) {
    note(__func__, comm);
    return ncclSuccess;
}

ncclResult_t ncclCommDestroy(ncclComm_t comm) {
    note(__func__, comm);
    return ncclSuccess;
}

// --- point to point. Within a group, receives wait until all sends are done ------------------------------------------

ncclResult_t ncclGroupStart() {
    group_depth++;
    return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
    if (--group_depth > 0) return ncclSuccess;
    auto receives = std::move(grouped_receives);
    grouped_receives.clear();
    for (auto &one : receives) {
        if (auto error = one()) return error;
    }
    return ncclSuccess;
}

ncclResult_t ncclSend(const void *data, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t) {
    note(__func__, comm);
    send(comm, peer, data, size_of(count, type));
    return ncclSuccess;
}

ncclResult_t ncclRecv(void *data, size_t count, ncclDataType_t type, int peer, ncclComm_t comm, cudaStream_t) {
    note(__func__, comm);
    ncclGroupStart();
    grouped_receives.push_back([=] { return receive(comm, peer, data, size_of(count, type)); });
    return ncclGroupEnd();
}

// --- collectives -----------------------------------------------------------------------------------------------------

ncclResult_t ncclBroadcast(const void *input, void *output, size_t count, ncclDataType_t type, int root,
                           ncclComm_t comm, cudaStream_t) {
    note(__func__, comm);
    if (comm->rank == root) {
        for (int peer = 0; peer < comm->size; peer++) send(comm, peer, input, size_of(count, type));
    }
    return receive(comm, root, output, size_of(count, type));
}

ncclResult_t ncclBcast(void *data, size_t count, ncclDataType_t type, int root, ncclComm_t comm, cudaStream_t stream) {
    return ncclBroadcast(data, data, count, type, root, comm, stream);
}

ncclResult_t ncclAllGather(const void *input, void *output, size_t count, ncclDataType_t type, ncclComm_t comm,
                           cudaStream_t) {
    note(__func__, comm);
    return all_to_all(comm, input, 0, output, size_of(count, type));
}

ncclResult_t ncclGather(const void *input, void *output, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                        cudaStream_t) {
    note(__func__, comm);
    size_t size = size_of(count, type);
    send(comm, root, input, size);
    for (int peer = 0; comm->rank == root && peer < comm->size; peer++) {
        if (auto error = receive(comm, peer, static_cast<char *>(output) + peer * size, size)) return error;
    }
    return ncclSuccess;
}

ncclResult_t ncclAlltoAll(const void *input, void *output, size_t count, ncclDataType_t type, ncclComm_t comm,
                          cudaStream_t) {
    note(__func__, comm);
    return all_to_all(comm, input, size_of(count, type), output, size_of(count, type));
}

ncclResult_t ncclAllReduce(const void *input, void *output, size_t count, ncclDataType_t type, ncclRedOp_t op,
                           ncclComm_t comm, cudaStream_t) {
    note(__func__, comm);
    return reduce(comm, input, 0, output, count, type, op);
}

ncclResult_t ncclReduce(const void *input, void *output, size_t count, ncclDataType_t type, ncclRedOp_t op, int root,
                        ncclComm_t comm, cudaStream_t) {
    note(__func__, comm);
    return reduce(comm, input, 0, comm->rank == root ? output : nullptr, count, type, op);
}

ncclResult_t ncclReduceScatter(const void *input, void *output, size_t count, ncclDataType_t type, ncclRedOp_t op,
                               ncclComm_t comm, cudaStream_t) {
    note(__func__, comm);
    return reduce(comm, input, size_of(count, type), output, count, type, op);
}

ncclResult_t ncclRedOpCreatePreMulSum(ncclRedOp_t *op, void *factor, ncclDataType_t type, ncclScalarResidence_t,
                                      ncclComm_t) {
    premul_factor = with_type(type, [&](auto zero) { return double(*static_cast<decltype(zero) *>(factor)); });
    *op = PREMUL_SUM;
    return ncclSuccess;
}

ncclResult_t ncclRedOpDestroy(ncclRedOp_t, ncclComm_t) { return ncclSuccess; }

}  // extern "C"
