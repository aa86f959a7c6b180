// What stands in front of every other text. Builtin types only, no includes, so that NVRTC needs no toolkit. All
// arithmetic is exact, so that the bits are those of the CPU kernels.

// Threads walk n pieces of work in strides of the whole grid.
#define EACH(i, n)                                                                                                   \
    long long stride = (long long)gridDim.x * blockDim.x;                                                            \
    for (long long i = (long long)blockIdx.x * blockDim.x + threadIdx.x; i < (n); i += stride)

// A table lets one launch work on many arrays (`tiled` in device.py). Each of its `rows` has `width` numbers: its first
// tile, its length, and the kernel's own columns. The number after the last row is the count of all tiles.
#define TABLE const unsigned long long *table, long long rows, long long width
#define TILE_LENGTH 4096

// The elements `begin` to `end` of one row.
struct Tile {
    const unsigned long long* columns;
    long long row, begin, end;

    template <class T> __device__ T* pointer(int column) const
    {
        T* address = (T*)columns[column];
        __builtin_assume(__isGlobal(address));
        return address;
    }
    __device__ float number(int column) const { return __uint_as_float((unsigned int)columns[column]); }
};

static __device__ Tile tile_of(TABLE, long long number)
{
    long long row = 0;
    for (long long after = rows; after - row > 1;) {
        long long middle = (row + after) / 2;
        if ((long long)table[middle * width] <= number)
            row = middle;
        else
            after = middle;
    }
    const unsigned long long* own = table + row * width;
    long long begin = (number - (long long)own[0]) * TILE_LENGTH, length = own[1];
    return {own + 2, row, begin, begin + TILE_LENGTH < length ? begin + TILE_LENGTH : length};
}

// Blocks walk the tiles of a table in strides of the whole grid.
#define EACH_TILE(tile)                                                                                              \
    Tile tile;                                                                                                       \
    for (long long number = blockIdx.x;                                                                              \
         number < (long long)table[rows * width] && (tile = tile_of(table, rows, width, number), true);              \
         number += gridDim.x)

// Philox4x32-10 (Salmon et al., SC 2011): the random numbers of all codecs, the same bits as the CPU kernels.
struct Philox {
    unsigned int word[4];
};

// The block of 4 words of the counter (block, chunk, 0, 0) under a 64-bit key.
static __device__ Philox philox(unsigned long long key, unsigned int block, unsigned int chunk)
{
    unsigned int c0 = block, c1 = chunk, c2 = 0, c3 = 0, k0 = (unsigned int)key, k1 = (unsigned int)(key >> 32);
    for (int round = 0; round < 10; ++round) {
        unsigned long long p0 = (unsigned long long)c0 * 0xD2511F53u, p1 = (unsigned long long)c2 * 0xCD9E8D57u;
        c0 = (unsigned int)(p1 >> 32) ^ c1 ^ k0;
        c1 = (unsigned int)p1;
        c2 = (unsigned int)(p0 >> 32) ^ c3 ^ k1;
        c3 = (unsigned int)p0;
        k0 += 0x9E3779B9u;
        k1 += 0xBB67AE85u;
    }
    Philox result = {{c0, c1, c2, c3}};
    return result;
}

// The 16-bit number of element 8 * block + k: the low, then the high half of each word.
static __device__ unsigned int dither_of(const Philox& numbers, int k)
{
    return numbers.word[k / 2] >> (16 * (k % 2)) & 0xffffu;
}
