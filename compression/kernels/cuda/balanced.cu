// The kernels of reference/balanced. Element e of a chunk lies in row (first + e) / columns and in column
// (first + e) % columns. places[r] + column is where an element of the live row r lies in y, which holds live rows only.

// Partial sums of each row's squares: thread `lane` of a row takes every lanes-th element.
extern "C" __global__ void balanced_row_squares(const float* x, long long n, long long columns, long long first,
    long long rows, long long lanes, double* sums)
{
    EACH(i, rows * lanes)
    {
        long long start = i / lanes * columns - first, stop = start + columns < n ? start + columns : n;
        double sum = 0.0;
        for (long long e = (start > 0 ? start : 0) + i % lanes; e < stop; e += lanes)
            sum = sum + (double)x[e] * (double)x[e];
        sums[i] = sum;
    }
}

// Partial sums of each column's squares after the rows were scaled: thread `lane` takes every lanes-th row.
extern "C" __global__ void balanced_column_squares(const float* x, long long n, long long columns, long long first,
    long long rows, long long lanes, const float* row_factors, double* sums)
{
    EACH(i, lanes * columns)
    {
        double sum = 0.0;
        for (long long row = i / columns; row < rows; row += lanes) {
            long long e = row * columns + i % columns - first;
            if (e >= 0 && e < n) {
                double value = (double)(x[e] * row_factors[row]);
                sum = sum + value * value;
            }
        }
        sums[i] = sum;
    }
}

extern "C" __global__ void balanced_divide(const float* x, long long n, long long columns, long long first,
    const long long* places, const float* row_factors, const float* column_factors, int by_column, float* y)
{
    EACH(e, n)
    {
        long long row = (first + e) / columns, column = (first + e) % columns;
        if (row_factors[row] != 0.0f)
            y[places[row] + column] = x[e] * row_factors[row] * (by_column ? column_factors[column] : 1.0f);
    }
}

extern "C" __global__ void balanced_multiply(float* out, long long n, long long columns, long long first,
    const long long* places, const float* row_scales, const float* column_scales, int by_column, const float* y,
    float most, int add)
{
    EACH(e, n)
    {
        long long row = (first + e) / columns, column = (first + e) % columns;
        if (row_scales[row] != 0.0f) {
            float value = y[places[row] + column] * (by_column ? column_scales[column] : 1.0f) * row_scales[row];
            out[e] = (add ? out[e] : 0.0f) + (value > most ? most : value < -most ? -most : value);
        } else if (!add) {
            out[e] = 0.0f;
        }
    }
}
