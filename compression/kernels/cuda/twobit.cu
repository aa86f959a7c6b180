// 2-bit compression of many chunks in one launch: each is a row of a table (see `tile_of`).
//
// A word holds 16 codes, four to a byte, and the first element of a byte has its top two bits. 11 is +t, 10 is -t, 00
// and 01 are nothing. A chunk of n elements has ceil(n / 16) words.

// Columns: gradient, residual. largest[row] becomes the bits of the largest |gradient + residual|, as in `max_abs_bits`.
extern "C" __global__ void largest_sums(TABLE, unsigned int* largest)
{
    EACH_TILE(tile)
    {
        const float *gradient = tile.pointer<float>(0), *residual = tile.pointer<float>(1);
        unsigned int most = 0;
        for (long long i = tile.begin + threadIdx.x; i < tile.end; i += blockDim.x) {
            unsigned int bits = __float_as_uint(residual[i] + gradient[i]) & 0x7fffffffu;
            most = bits > most ? bits : most;
        }
        if (most > largest[tile.row]) atomicMax(largest + tile.row, most);
    }
}

// A bin of the histogram has the number of its elements above this bit, and the sum of their significands below.
#define COUNT_BIT 44

// Columns: gradient, residual, step. Counts lines of 16 elements, `step` lines apart, into 256 bins by exponent.
extern "C" __global__ void count_exponents(TABLE, unsigned long long* bins)
{
    EACH_TILE(tile)
    {
        const float *gradient = tile.pointer<float>(0), *residual = tile.pointer<float>(1);
        for (long long j = tile.begin + threadIdx.x; j < tile.end; j += blockDim.x) {
            long long i = j / 16 * 16 * (long long)tile.columns[2] + j % 16;
            unsigned int bits = __float_as_uint(residual[i] + gradient[i]), exponent = bits >> 23 & 255u;
            unsigned long long significand = (bits & 0x7fffffu) | 0x800000u;
            if (exponent) atomicAdd(bins + 256 * tile.row + exponent, 1ull << COUNT_BIT | significand);
        }
    }
}

// `best_threshold` of reference/twobit.py for each histogram.
extern "C" __global__ void best_thresholds(const unsigned long long* bins, long long rows, float* thresholds)
{
    EACH(row, rows)
    {
        double count = 0, total = 0, most = 0, best = 0;
        double threshold = 0x1p128;  // twice the least magnitude of the bin
        for (int exponent = 254; exponent > 0; --exponent, threshold *= 0.5) {
            unsigned long long bin = bins[256 * row + exponent];
            count += (double)(bin >> COUNT_BIT);
            total += (double)(bin & ((1ull << COUNT_BIT) - 1)) * (threshold * 0x1p-24);
            double gain = threshold * (2 * total - threshold * count);
            if (exponent < 254 && gain > 0 && gain >= most) {
                best = threshold;
                most = gain;
            }
        }
        thresholds[row] = (float)best;
    }
}

// Adds the gradient to the residual, subtracts what is sent, and returns its code.
static __device__ unsigned int code_of(float gradient, float& residual, float threshold, float least)
{
    float r = residual + gradient;
    bool up = r >= least, down = r <= -least;
    residual = up ? r - threshold : down ? r + threshold : r;
    return up ? 3u : down ? 2u : 0u;
}

// Columns: gradient, residual, words, threshold, least, and a counter of the elements that are sent, or null.
// Neighbouring threads load neighbouring 16 bytes. Each makes one byte of codes, and four of them store a word.
extern "C" __global__ void quantise2(TABLE)
{
    EACH_TILE(tile)
    {
        const float* gradient = tile.pointer<float>(0);
        float* residual = tile.pointer<float>(1);
        float threshold = tile.number(3), least = tile.number(4);
        bool is_aligned = (tile.columns[0] | tile.columns[1]) % 16 == 0;
        for (long long first = tile.begin; first < tile.end; first += 4 * blockDim.x) {  // equal within a warp
            long long i = first + 4 * threadIdx.x;
            unsigned int byte = 0;
            if (is_aligned && i + 4 <= tile.end) {
                float4 g = __ldg((const float4*)(gradient + i)), r = *(float4*)(residual + i);
                byte = code_of(g.x, r.x, threshold, least) << 6 | code_of(g.y, r.y, threshold, least) << 4 |
                       code_of(g.z, r.z, threshold, least) << 2 | code_of(g.w, r.w, threshold, least);
                *(float4*)(residual + i) = r;
            } else {
                for (int k = 0; k < 4 && i + k < tile.end; ++k)
                    byte |= code_of(gradient[i + k], residual[i + k], threshold, least) << (6 - 2 * k);
            }
            unsigned int word = byte << 8 * (threadIdx.x % 4);
            word |= __shfl_xor_sync(0xffffffffu, word, 1);
            word |= __shfl_xor_sync(0xffffffffu, word, 2);
            if (threadIdx.x % 4 == 0 && i < tile.end) {
                tile.pointer<unsigned int>(2)[i / 16] = word;
                if (tile.columns[5] && word) atomicAdd(tile.pointer<unsigned int>(5), __popc(word & 0xaaaaaaaau));
            }
        }
    }
}

static __device__ int value_of(unsigned int byte, int position)
{
    unsigned int code = byte >> (6 - 2 * position);
    unsigned int high = code >> 1 & 1u, low = code & 1u;
    return (int)(high & low) - (int)(high & ~low);
}

// Columns: out, then the codes and the threshold of each of the `workers`. The codes of a run of equal thresholds, of
// at most `most_summed`, are counted as integers and multiplied once.
extern "C" __global__ void decode2(TABLE, int workers, int most_summed, int add)
{
    EACH_TILE(tile)
    {
        float* out = tile.pointer<float>(0);
        for (long long i = tile.begin + threadIdx.x; i < tile.end; i += blockDim.x) {
            float sum = add ? out[i] : 0.0f;
            int count = 0, run = 0;
            for (int w = 0; w < workers; ++w) {
                count += value_of(tile.pointer<unsigned char>(1 + 2 * w)[i / 4], i % 4);
                if (++run == most_summed || w + 1 == workers || tile.columns[4 + 2 * w] != tile.columns[2 + 2 * w]) {
                    sum = sum + (float)count * tile.number(2 + 2 * w);
                    count = run = 0;
                }
            }
            out[i] = sum;
        }
    }
}
