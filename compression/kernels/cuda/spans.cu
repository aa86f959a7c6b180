// Copies, samples, converts and adds many arrays in one launch: each is a row of a table (see `tile_of`).

// Columns: target, source. The length is in bytes.
extern "C" __global__ void copy_spans(TABLE)
{
    EACH_TILE(tile)
    {
        unsigned char* target = tile.pointer<unsigned char>(0);
        const unsigned char* source = tile.pointer<unsigned char>(1);
        bool is_aligned = (tile.columns[0] | tile.columns[1]) % 16 == 0;
        long long rest = is_aligned ? tile.end / 16 * 16 : tile.begin;
        for (long long i = tile.begin + 16 * threadIdx.x; i < rest; i += 16 * blockDim.x)
            *(uint4*)(target + i) = *(const uint4*)(source + i);
        for (long long i = rest + threadIdx.x; i < tile.end; i += blockDim.x) target[i] = source[i];
    }
}

// Columns: target, source, step.
extern "C" __global__ void sample_spans(TABLE)
{
    EACH_TILE(tile)
    {
        for (long long i = tile.begin + threadIdx.x; i < tile.end; i += blockDim.x)
            tile.pointer<float>(0)[i] = tile.pointer<float>(1)[i * (long long)tile.columns[2]];
    }
}

enum Kind { FLOAT16, BFLOAT16, FLOAT32, FLOAT64 };

static __device__ float load(const void* source, long long i, int kind)
{
    if (kind == FLOAT32) return ((const float*)source)[i];
    unsigned short bits = ((const unsigned short*)source)[i];
    if (kind == BFLOAT16) return __uint_as_float((unsigned int)bits << 16);
    float value;
    asm("cvt.f32.f16 %0, %1;" : "=f"(value) : "h"(bits));
    return value;
}

// Rounds to the nearest number, and ties to even.
static __device__ void store(void* target, long long i, int kind, float value)
{
    if (kind == FLOAT64) {
        ((double*)target)[i] = value;
    } else if (kind == FLOAT32) {
        ((float*)target)[i] = value;
    } else if (kind == BFLOAT16) {
        unsigned int bits = __float_as_uint(value);
        ((unsigned short*)target)[i] = value != value ? 0x7fc0u : (bits + 0x7fffu + (bits >> 16 & 1u)) >> 16;
    } else {
        unsigned short bits;
        asm("cvt.rn.f16.f32 %0, %1;" : "=h"(bits) : "f"(value));
        ((unsigned short*)target)[i] = bits;
    }
}

// Columns: target, then `count` sources. They are added in order, as float32 unless they are float64.
extern "C" __global__ void add_spans(TABLE, int count, int source_kind, int target_kind)
{
    EACH_TILE(tile)
    {
        for (long long i = tile.begin + threadIdx.x; i < tile.end; i += blockDim.x) {
            if (source_kind != FLOAT64) {
                float sum = load(tile.pointer<char>(1), i, source_kind);
                for (int k = 1; k < count; ++k) sum = sum + load(tile.pointer<char>(1 + k), i, source_kind);
                store(tile.pointer<char>(0), i, target_kind, sum);
                continue;
            }
            double sum = tile.pointer<double>(1)[i];
            for (int k = 1; k < count; ++k) sum = sum + tile.pointer<double>(1 + k)[i];
            if (target_kind == FLOAT64)
                tile.pointer<double>(0)[i] = sum;
            else
                store(tile.pointer<char>(0), i, target_kind, (float)sum);
        }
    }
}
