/* The inner loops of blockwise quantisation, each in one pass: what kernels.py promises, as a CPython extension module.
 *
 * Optional. Where no compiler was at hand when the package was installed, fallback/kernels.py does the same. No function
 * here knows a codec's layout, or fails for any content.
 *
 * Built with contraction off (see _shared.h), so a product is rounded before it is added, on every CPU.
 */
#include "_shared.h"

/* Added to a float below 2^22 in magnitude it rounds it half to even and leaves the integer in the low bits. */
static const float ROUNDER = 12582912.0f;

/* Where the scales of a slice, or its codes, are no encoder's. */
enum verdict { SOUND, BAD_SCALE, BAD_CODE, ZERO_SCALE_WITH_CODES };

INLINED float inverse_of(float scale) { return scale == 0.0f ? 0.0f : 1.0f / scale; }

INLINED int32_t most(int32_t a, int32_t b) { return a > b ? a : b; }

/* Returns the bits of the largest magnitude. Magnitudes order as their bits do, and NaN comes after infinity. */
INLINED int32_t find_scale(const float *restrict values, size count, float limit, uint16_t *restrict bits)
{
    int32_t top = 0;
    for (size i = 0; i < count; i++)
        top = most(top, as_bits(values[i]) & 0x7fffffff);
    *bits = to_scale(as_float(top) / limit);
    return top;
}

INLINED void quantise(const float *restrict values, size count, float scale, int8_t *restrict codes,
                      float *restrict lost)
{
    const float inverse = inverse_of(scale);
    prefetch(values, count * (size)sizeof(float));
    for (size i = 0; i < count; i++) {
        const float rounded = values[i] * inverse + ROUNDER;
        codes[i] = (int8_t)as_bits(rounded);
        if (lost != NULL)
            lost[i] = values[i] - (rounded - ROUNDER) * scale;
    }
}

/* The scales of a few blocks come first: one block's codes would wait for its two divisions. */
INLINED int32_t encode_tile(const float *restrict values, size elements, size block, float limit,
                            uint16_t *restrict bits_K, int8_t *restrict codes, float *restrict lost)
{
    int32_t top = 0;
    FOR_BLOCKS(top = most(top, find_scale(values + start, count, limit, bits_K + k)));
    if (lost == NULL)
        FOR_BLOCKS(quantise(values + start, count, scale_of(bits_K[k]), codes + start, NULL));
    else
        FOR_BLOCKS(quantise(values + start, count, scale_of(bits_K[k]), codes + start, lost + start));
    return top;
}

VECTORISED static float encode(const float *restrict values, size elements, size block, float limit,
                               uint16_t *restrict bits_K, int8_t *restrict codes, float *restrict lost)
{
    const size tile = blocks_of(PAGE / sizeof(float), block) * block;
    int32_t top = 0;
    for (size start = 0, count; (count = least(tile, elements - start)) > 0; start += count)
        top = most(top, encode_tile(values + start, count, block, limit, bits_K + start / block, codes + start,
                                    lost == NULL ? NULL : lost + start));
    return as_float(top);
}

/* As two calls of `encode`, but the losses stay in the first-level cache. `block` divides TILE. */
enum { TILE = PAGE / sizeof(float), LOST_BLOCK = 128, LOST_LIMIT = 127 };
VECTORISED static float encode_twice(const float *values, size elements, size block, float limit, uint16_t *bits_K,
                                     int8_t *codes, float factor, uint16_t *lost_bits_K, int8_t *lost_codes)
{
    float lost[TILE];
    int32_t top = 0;
    for (size start = 0, count; (count = least(TILE, elements - start)) > 0; start += count) {
        top = most(top, encode_tile(values + start, count, block, limit, bits_K + start / block, codes + start, lost));
        for (size i = 0; factor != 1.0f && i < count; i++)
            lost[i] *= factor;
        top = most(top, encode_tile(lost, count, LOST_BLOCK, LOST_LIMIT, lost_bits_K + start / LOST_BLOCK,
                                    lost_codes + start, NULL));
    }
    return as_float(top);
}

INLINED int8_t any_code(const int8_t *restrict codes, size count)
{
    int8_t any = 0;
    for (size i = 0; i < count; i++)
        any |= codes[i];
    return any;
}

VECTORISED static enum verdict check(const int8_t *restrict codes, size elements, size block,
                                     const uint16_t *restrict bits_K, int32_t max_bits, int32_t limit)
{
    int has_bad = 0, has_zero = 0;
    for (size k = 0, blocks = blocks_of(elements, block); k < blocks; k++) {
        has_bad |= (bits_K[k] != 0) & ((bits_K[k] < MIN_SCALE_BITS) | (bits_K[k] > max_bits));
        has_zero |= bits_K[k] == 0;
    }
    if (has_bad)
        return BAD_SCALE;
    int8_t lowest = 0;
    for (size start = 0, count; (count = least(PAGE / STREAMS, elements - start)) > 0; start += count) {
        prefetch(codes + start, count);
        for (size i = 0; i < count; i++)
            lowest = codes[start + i] < lowest ? codes[start + i] : lowest;
    }
    if (lowest < -limit)
        return BAD_CODE;
    int any = 0;
    if (has_zero)
        FOR_BLOCKS(any |= bits_K[k] == 0 && any_code(codes + start, count) != 0);
    return any ? ZERO_SCALE_WITH_CODES : SOUND;
}

INLINED void decode_block(const int8_t *restrict codes, size count, float scale, int adds, float *restrict out)
{
    prefetch(codes, count);
    prefetch(out, count * (size)sizeof(float));
    for (size i = 0; i < count; i++)
        out[i] = adds ? out[i] + (float)codes[i] * scale : (float)codes[i] * scale;
}

VECTORISED static void dequantise(const int8_t *restrict codes, size elements, size block,
                                  const uint16_t *restrict bits_K, float weight, float *restrict out)
{
    FOR_BLOCKS(decode_block(codes + start, count, scale_of(bits_K[k]) * weight, 0, out + start));
}

/* Of up to 128 codes. They are widened first, since compilers have a multiply-add only for 16 bits. */
INLINED int32_t squares_of(const int8_t *restrict codes, size count)
{
    int16_t wide[128];
    int32_t sum = 0;
    for (size i = 0; i < count; i++)
        wide[i] = codes[i];
    for (size i = 0; i < count; i++)
        sum += wide[i] * wide[i];
    return sum;
}

INLINED double block_squares(const int8_t *restrict codes, size count, double scale)
{
    double sum = 0.0;
    for (size start = 0; start < count; start += 128)
        sum += squares_of(codes + start, least(128, count - start));
    return sum * scale * scale;
}

VECTORISED static double squares(const int8_t *restrict codes, size elements, size block,
                                 const uint16_t *restrict bits_K)
{
    double sum = 0.0;
    FOR_BLOCKS(sum += block_squares(codes + start, count, scale_of(bits_K[k])));
    return sum;
}

enum { PER_LINE = LINE / sizeof(float), LANES = STREAMS * PER_LINE };

/* Runs a statement for each `value`, with a `lane` below LANES. It reads several streams, as `prefetch` does. gcc would
 * not vectorise the innermost loop after unrolling all of it. */
#define FOR_VALUES(statement)                                                            \
    do {                                                                                 \
        const size length = elements / LANES * PER_LINE;                                 \
        for (size start = 0; start < length; start += PER_LINE)                          \
            for (int stream = 0; stream < STREAMS; stream++) {                           \
                const float *line = values + stream * length + start;                    \
                __builtin_prefetch((const void *)((uintptr_t)line + PAGE / STREAMS));    \
                _Pragma("GCC unroll 2") for (int i = 0; i < PER_LINE; i++) {             \
                    const size lane = stream * PER_LINE + i;                             \
                    const float value = line[i];                                         \
                    statement;                                                           \
                }                                                                        \
            }                                                                            \
        for (size lane = 0; lane < elements % LANES; lane++) {                           \
            const float value = values[STREAMS * length + lane];                         \
            statement;                                                                   \
        }                                                                                \
    } while (0)

VECTORISED static uint32_t checksum(const float *restrict values, size elements)
{
    uint32_t lanes[LANES] = {0}, sum = 0;
    FOR_VALUES(lanes[lane] += (uint32_t)as_bits(value));
    for (int lane = 0; lane < LANES; lane++)
        sum += lanes[lane];
    return sum;
}

VECTORISED static uint32_t checksum_of_halves(const uint16_t *restrict halves, size elements)
{
    uint32_t sum = 0;
    for (size start = 0, count; (count = least(PAGE / STREAMS, elements - start)) > 0; start += count) {
        prefetch(halves + start, count * (size)sizeof(uint16_t));
        for (size i = 0; i < count; i++)
            sum += halves[start + i];
    }
    return sum;
}

VECTORISED static float squared_norm(const float *restrict values, size elements)
{
    float lanes[LANES] = {0}, sum = 0.0f;
    FOR_VALUES(lanes[lane] += value * value);
    for (int lane = 0; lane < LANES; lane++)
        sum += lanes[lane];
    return sum;
}

INLINED void square_block(const float *restrict values, size count, float *restrict lanes)
{
    for (size start = 0; start < count; start += LANES)
        for (size lane = 0; lane < least(LANES, count - start); lane++)
            lanes[lane] += values[start + lane] * values[start + lane];
}

VECTORISED static float accumulate(const int8_t *restrict codes, size elements, size block,
                                   const uint16_t *restrict bits_K, float weight, float *restrict sum)
{
    float lanes[LANES] = {0}, total = 0.0f;
    FOR_BLOCKS((decode_block(codes + start, count, scale_of(bits_K[k]) * weight, 1, sum + start),
                square_block(sum + start, count, lanes)));
    for (int lane = 0; lane < LANES; lane++)
        total += lanes[lane];
    return total;
}

INLINED void multiply_block(const int8_t *restrict codes, size count, float scale, const float *restrict values,
                            float *restrict lanes)
{
    prefetch(values, count * (size)sizeof(float));
    for (size start = 0; start < count; start += LANES)
        for (size lane = 0; lane < least(LANES, count - start); lane++)
            lanes[lane] += (float)codes[start + lane] * scale * values[start + lane];
}

VECTORISED static float inner_product(const int8_t *restrict codes, size elements, size block,
                                      const uint16_t *restrict bits_K, const float *restrict values)
{
    float lanes[LANES] = {0}, total = 0.0f;
    FOR_BLOCKS(multiply_block(codes + start, count, scale_of(bits_K[k]), values + start, lanes));
    for (int lane = 0; lane < LANES; lane++)
        total += lanes[lane];
    return total;
}

INLINED void round_block(const float *restrict values, size count, float step, float limit,
                         const uint16_t *restrict noise, uint16_t *restrict codes, float *restrict lost)
{
    const float inverse = 1.0f / step;
    for (size i = 0; i < count; i++) {
        /* Clipping and flooring are done in integers, because gcc vectorises no float operation that may trap. */
        const int32_t bits = as_bits(values[i] * inverse), magnitude = -most(-(bits & INT32_MAX), -as_bits(limit));
        const float moved = as_float(magnitude | (bits & INT32_MIN)) + (float)noise[i] * 0x1p-16f + 0x1p-17f;
        const int32_t code = (int32_t)moved - ((float)(int32_t)moved > moved);
        lost[i] = values[i] - (float)code * step;
        codes[i] = (uint16_t)(code + (int32_t)limit);
    }
}

VECTORISED static void round_randomly(const float *values, size elements, size block, const float *steps_K, float limit,
                                      const uint16_t *noise, uint16_t *codes, float *lost)
{
    FOR_BLOCKS(round_block(values + start, count, steps_K[k], limit, noise + start, codes + start, lost + start));
}

/* The keystreams of a part in one byte: rows of `elements` bytes. The first is the rounding noise, the next `added` are
 * masks to add, and all others are masks to subtract. */
typedef struct {
    const uint8_t *bytes;
    size rows, added;
} Keystreams;

/* Rounds in fixed point, with 8 bits below the step, so that clipping, adding noise and flooring are done in integers. */
INLINED void round_to_bytes(const float *restrict values, size count, float step, int32_t limit,
                            const uint8_t *restrict noise, uint8_t *restrict codes, float *restrict lost)
{
    const float inverse = 256.0f / step;
    const int32_t lowest = as_bits(ROUNDER) - 256 * limit, highest = as_bits(ROUNDER) + 256 * limit;
    for (size i = 0; i < count; i++) {
        /* Positive floats order as their bits do, and negative ones are negative integers. So this clips any value. */
        const int32_t raised = most(as_bits(values[i] * inverse + ROUNDER), lowest);
        const int32_t code = ((raised < highest ? raised : highest) - lowest + noise[i]) >> 8;
        lost[i] = values[i] - (float)(code - limit) * step;
        codes[i] = (uint8_t)code;
    }
}

INLINED void add_masks(uint8_t *restrict part, size count, Keystreams streams, size elements, size start)
{
    for (size row = 1; row < streams.rows; row++) {
        const uint8_t *restrict mask = streams.bytes + row * elements + start;
        if (row <= streams.added)
            for (size i = 0; i < count; i++)
                part[i] += mask[i];
        else
            for (size i = 0; i < count; i++)
                part[i] -= mask[i];
    }
}

/* Rounds, masks and encodes the losses tile by tile, so that codes and losses stay in the first-level cache. */
VECTORISED static float round_and_mask(const float *values, size elements, size block, const float *steps_K,
                                       int32_t limit, Keystreams streams, uint8_t *part, uint16_t *lost_bits_K,
                                       int8_t *lost_codes)
{
    float lost[TILE];
    int32_t top = 0;
    for (size start = 0, count; (count = least(TILE, elements - start)) > 0; start += count) {
        /* A block may be longer or shorter than a tile. */
        for (size here = start, stop; here < start + count; here = stop) {
            const size k = here / block;
            stop = least(start + count, (k + 1) * block);
            for (size run; (run = least(LOST_BLOCK, stop - here)) > 0; here += run) {
                prefetch(values + here, run * (size)sizeof(float));
                round_to_bytes(values + here, run, steps_K[k], limit, streams.bytes + here, part + here,
                               lost + (here - start));
            }
        }
        add_masks(part + start, count, streams, elements, start);
        top = most(top, encode_tile(lost, count, LOST_BLOCK, LOST_LIMIT, lost_bits_K + start / LOST_BLOCK,
                                    lost_codes + start, NULL));
    }
    return as_float(top);
}

INLINED void decode_sum_block(const void *restrict sums, int is_wide, size start, size count, float step, float zero,
                              float *restrict out)
{
    for (size i = start; i < start + count; i++)
        out[i] = ((float)(is_wide ? ((const uint16_t *)sums)[i] : ((const uint8_t *)sums)[i]) - zero) * step;
}

VECTORISED static void decode_sum(const void *sums, int is_wide, size elements, size block, const float *steps_K,
                                  float zero, float *out)
{
    if (is_wide)
        FOR_BLOCKS(decode_sum_block(sums, 1, start, count, steps_K[k], zero, out));
    else
        FOR_BLOCKS(decode_sum_block(sums, 0, start, count, steps_K[k], zero, out));
}

INLINED double folded_squares(const float *restrict values, size count, double *restrict sums)
{
    for (size i = 0; i < count; i++)
        sums[i] = (double)values[i] * values[i];
    for (size width = count, half; (half = width / 2) > 0; width = half) {
        for (size i = 0; i < half; i++)
            sums[i] += sums[half + i];
        if (width % 2)
            sums[0] += sums[width - 1];
    }
    return sums[0];
}

VECTORISED static void mean_squares(const float *values, size elements, size block, double *sums, double *means_K)
{
    FOR_BLOCKS(means_K[k] = folded_squares(values + start, count, sums) / (double)count);
}

/* Whether the squares of some decoded codes add up in float64 without any rounding, and so alike in every order. A code
 * has 7 bits and a scale 8, so a square has 30. The spread of the scales' exponents and the count need the others. */
INLINED int adds_exactly(const uint16_t *bits_K, size blocks, size count)
{
    int32_t lowest = INT32_MAX, highest = 0;
    for (size k = 0; k < blocks; k++) {
        const int32_t exponent = bits_K[k] >> 7;
        lowest = bits_K[k] != 0 && exponent < lowest ? exponent : lowest;
        highest = most(highest, exponent);
    }
    const int32_t spare_bits = DBL_MANT_DIG - 30 - 2 * most(0, highest - lowest);
    return spare_bits >= 0 && count <= (size)1 << spare_bits;
}

/* As `dequantise` and `mean_squares`, whose blocks have `span` elements here. `block` divides `span`. */
VECTORISED static void mean_squares_of_codes(const int8_t *codes, size elements, size block, const uint16_t *bits_K,
                                             size span, float *values, double *sums, double *means)
{
    for (size start = 0, count; (count = least(span, elements - start)) > 0; start += count) {
        const uint16_t *bits = bits_K + start / block;
        double sum;
        if (adds_exactly(bits, blocks_of(count, block), count)) {
            sum = squares(codes + start, count, block, bits);
        } else {
            dequantise(codes + start, count, block, bits, 1.0f, values);
            sum = folded_squares(values, count, sums);
        }
        means[start / span] = sum / (double)count;
    }
}

/* --- arguments --------------------------------------------------------------------------------------------------- */

static PyObject *call_encode(PyObject *Py_UNUSED(module), PyObject *args)
{
    Arguments a = {.count = 3};
    PyObject *lost = NULL;
    float limit, largest = 0.0f;
    if (!PyArg_ParseTuple(args, "y*nfw*w*O", &a.views[0], &a.block, &limit, &a.views[1], &a.views[2], &lost))
        return NULL;
    const size elements = a.views[0].len / (size)sizeof(float);
    int fits = 1;
    if (lost != Py_None) {
        fits = PyObject_GetBuffer(lost, &a.views[3], PyBUF_WRITABLE) == 0;
        a.count += fits;
    }
    fits = fits && holds_scales(&a, 1, elements) && holds(&a, 0, elements, sizeof(float)) && holds(&a, 2, elements, 1)
           && (a.count == 3 || holds(&a, 3, elements, sizeof(float)));
    if (fits) {
        float *const lost_N = a.count == 3 ? NULL : a.views[3].buf;
        Py_BEGIN_ALLOW_THREADS
        largest = encode(a.views[0].buf, elements, a.block, limit, a.views[1].buf, a.views[2].buf, lost_N);
        Py_END_ALLOW_THREADS
    }
    release(&a);
    return fits ? PyFloat_FromDouble(largest) : NULL;
}

static PyObject *call_encode_twice(PyObject *Py_UNUSED(module), PyObject *args)
{
    Arguments a = {.count = 5};
    Py_buffer *v = a.views;
    float limit, factor, largest = 0.0f;
    if (!PyArg_ParseTuple(args, "y*nfw*w*fw*w*", &v[0], &a.block, &limit, &v[1], &v[2], &factor, &v[3], &v[4]))
        return NULL;
    const size elements = v[0].len / (size)sizeof(float);
    const int fits = holds_scales(&a, 1, elements) && holds(&a, 0, elements, sizeof(float)) && holds(&a, 2, elements, 1)
                     && holds(&a, 3, blocks_of(elements, LOST_BLOCK), sizeof(uint16_t)) && holds(&a, 4, elements, 1)
                     && (TILE % a.block == 0 || PyErr_Format(PyExc_ValueError, "a block must divide %d", TILE));
    if (fits) {
        Py_BEGIN_ALLOW_THREADS
        largest = encode_twice(v[0].buf, elements, a.block, limit, v[1].buf, v[2].buf, factor, v[3].buf, v[4].buf);
        Py_END_ALLOW_THREADS
    }
    release(&a);
    return fits ? PyFloat_FromDouble(largest) : NULL;
}

static PyObject *call_check(PyObject *Py_UNUSED(module), PyObject *args)
{
    static const char *const WORDS[] = {"", "scale", "code", "zero scale"};
    Arguments a = {.count = 2};
    int max_bits, limit;
    enum verdict verdict = SOUND;
    if (!PyArg_ParseTuple(args, "y*ny*ii", &a.views[0], &a.block, &a.views[1], &max_bits, &limit))
        return NULL;
    const size elements = a.views[0].len;
    const int fits = holds_scales(&a, 1, elements);
    if (fits) {
        Py_BEGIN_ALLOW_THREADS
        verdict = check(a.views[0].buf, elements, a.block, a.views[1].buf, max_bits, limit);
        Py_END_ALLOW_THREADS
    }
    release(&a);
    return fits ? PyUnicode_FromString(WORDS[verdict]) : NULL;
}

static PyObject *call_squares(PyObject *Py_UNUSED(module), PyObject *args)
{
    Arguments a = {.count = 2};
    double sum = 0.0;
    if (!PyArg_ParseTuple(args, "y*ny*", &a.views[0], &a.block, &a.views[1]))
        return NULL;
    const int fits = holds_scales(&a, 1, a.views[0].len);
    if (fits) {
        Py_BEGIN_ALLOW_THREADS
        sum = squares(a.views[0].buf, a.views[0].len, a.block, a.views[1].buf);
        Py_END_ALLOW_THREADS
    }
    release(&a);
    return fits ? PyFloat_FromDouble(sum) : NULL;
}

static PyObject *call_inner_product(PyObject *Py_UNUSED(module), PyObject *args)
{
    Arguments a = {.count = 3};
    float product = 0.0f;
    if (!PyArg_ParseTuple(args, "y*ny*y*", &a.views[0], &a.block, &a.views[1], &a.views[2]))
        return NULL;
    const size elements = a.views[0].len;
    const int fits = holds_scales(&a, 1, elements) && holds(&a, 2, elements, sizeof(float));
    if (fits) {
        Py_BEGIN_ALLOW_THREADS
        product = inner_product(a.views[0].buf, elements, a.block, a.views[1].buf, a.views[2].buf);
        Py_END_ALLOW_THREADS
    }
    release(&a);
    return fits ? PyFloat_FromDouble(product) : NULL;
}

static PyObject *call_sum(PyObject *args, int is_checksum)
{
    Arguments a = {.count = 1};
    double sum = 0.0;
    if (!PyArg_ParseTuple(args, "y*", &a.views[0]))
        return NULL;
    const size elements = a.views[0].len / (size)sizeof(float);
    const int fits = holds(&a, 0, elements, sizeof(float));
    if (fits) {
        Py_BEGIN_ALLOW_THREADS
        sum = is_checksum ? (double)checksum(a.views[0].buf, elements) : (double)squared_norm(a.views[0].buf, elements);
        Py_END_ALLOW_THREADS
    }
    release(&a);
    return !fits ? NULL : is_checksum ? PyLong_FromDouble(sum) : PyFloat_FromDouble(sum);
}

static PyObject *call_checksum(PyObject *Py_UNUSED(module), PyObject *args) { return call_sum(args, 1); }

static PyObject *call_checksum_of_halves(PyObject *Py_UNUSED(module), PyObject *args)
{
    Arguments a = {.count = 1};
    uint32_t sum = 0;
    if (!PyArg_ParseTuple(args, "y*", &a.views[0]))
        return NULL;
    const size elements = a.views[0].len / (size)sizeof(uint16_t);
    const int fits = holds(&a, 0, elements, sizeof(uint16_t));
    if (fits) {
        Py_BEGIN_ALLOW_THREADS
        sum = checksum_of_halves(a.views[0].buf, elements);
        Py_END_ALLOW_THREADS
    }
    release(&a);
    return fits ? PyLong_FromUnsignedLong(sum) : NULL;
}

static PyObject *call_squared_norm(PyObject *Py_UNUSED(module), PyObject *args) { return call_sum(args, 0); }

static PyObject *call_decode(PyObject *args, int adds)
{
    Arguments a = {.count = 3};
    float weight, total = 0.0f;
    if (!PyArg_ParseTuple(args, "y*ny*fw*", &a.views[0], &a.block, &a.views[1], &weight, &a.views[2]))
        return NULL;
    const size elements = a.views[0].len;
    const int fits = holds_scales(&a, 1, elements) && holds(&a, 2, elements, sizeof(float));
    if (fits) {
        Py_BEGIN_ALLOW_THREADS
        if (adds)
            total = accumulate(a.views[0].buf, elements, a.block, a.views[1].buf, weight, a.views[2].buf);
        else
            dequantise(a.views[0].buf, elements, a.block, a.views[1].buf, weight, a.views[2].buf);
        Py_END_ALLOW_THREADS
    }
    release(&a);
    return !fits ? NULL : adds ? PyFloat_FromDouble(total) : Py_NewRef(Py_None);
}

static PyObject *call_dequantise(PyObject *Py_UNUSED(module), PyObject *args) { return call_decode(args, 0); }

static PyObject *call_accumulate(PyObject *Py_UNUSED(module), PyObject *args) { return call_decode(args, 1); }

static PyObject *call_round_randomly(PyObject *Py_UNUSED(module), PyObject *args)
{
    Arguments a = {.count = 5};
    Py_buffer *v = a.views;
    unsigned short limit;
    if (!PyArg_ParseTuple(args, "y*ny*Hy*w*w*", &v[0], &a.block, &v[1], &limit, &v[2], &v[3], &v[4]))
        return NULL;
    const size elements = v[0].len / (size)sizeof(float);
    const int fits = holds(&a, 0, elements, sizeof(float)) && holds_per_block(&a, 1, elements, sizeof(float))
                     && holds(&a, 2, elements, sizeof(uint16_t)) && holds(&a, 3, elements, sizeof(uint16_t))
                     && holds(&a, 4, elements, sizeof(float));
    if (fits) {
        Py_BEGIN_ALLOW_THREADS
        round_randomly(v[0].buf, elements, a.block, v[1].buf, limit, v[2].buf, v[3].buf, v[4].buf);
        Py_END_ALLOW_THREADS
    }
    release(&a);
    return fits ? Py_NewRef(Py_None) : NULL;
}

static PyObject *call_round_and_mask(PyObject *Py_UNUSED(module), PyObject *args)
{
    Arguments a = {.count = 6};
    Py_buffer *v = a.views;
    unsigned char limit;
    size added;
    float largest = 0.0f;
    if (!PyArg_ParseTuple(args, "y*ny*by*nw*w*w*", &v[0], &a.block, &v[1], &limit, &v[2], &added, &v[3], &v[4], &v[5]))
        return NULL;
    const size elements = v[0].len / (size)sizeof(float);
    const size rows = elements > 0 && v[2].len > elements ? v[2].len / elements : 1;
    const int fits = holds(&a, 0, elements, sizeof(float)) && holds_per_block(&a, 1, elements, sizeof(float))
                     && holds(&a, 2, rows * elements, 1) && holds(&a, 3, elements, 1)
                     && holds(&a, 4, blocks_of(elements, LOST_BLOCK), sizeof(uint16_t)) && holds(&a, 5, elements, 1);
    if (fits) {
        const Keystreams streams = {v[2].buf, rows, added};
        Py_BEGIN_ALLOW_THREADS
        largest = round_and_mask(v[0].buf, elements, a.block, v[1].buf, limit, streams, v[3].buf, v[4].buf, v[5].buf);
        Py_END_ALLOW_THREADS
    }
    release(&a);
    return fits ? PyFloat_FromDouble(largest) : NULL;
}

static PyObject *call_decode_sum(PyObject *Py_UNUSED(module), PyObject *args)
{
    Arguments a = {.count = 3};
    float zero;
    if (!PyArg_ParseTuple(args, "y*ny*fw*", &a.views[0], &a.block, &a.views[1], &zero, &a.views[2]))
        return NULL;
    const int is_wide = a.views[0].itemsize == sizeof(uint16_t);
    const size width = is_wide ? sizeof(uint16_t) : 1, elements = a.views[0].len / width;
    const int fits = holds(&a, 0, elements, width) && holds_per_block(&a, 1, elements, sizeof(float))
                     && holds(&a, 2, elements, sizeof(float));
    if (fits) {
        Py_BEGIN_ALLOW_THREADS
        decode_sum(a.views[0].buf, is_wide, elements, a.block, a.views[1].buf, zero, a.views[2].buf);
        Py_END_ALLOW_THREADS
    }
    release(&a);
    return fits ? Py_NewRef(Py_None) : NULL;
}

static PyObject *call_mean_squares_of_codes(PyObject *Py_UNUSED(module), PyObject *args)
{
    Arguments a = {.count = 3};
    Py_buffer *v = a.views;
    size span;
    if (!PyArg_ParseTuple(args, "y*ny*nw*", &v[0], &a.block, &v[1], &span, &v[2]))
        return NULL;
    const size elements = v[0].len;
    const int fits = holds_scales(&a, 1, elements)
                     && ((span >= 1 && span % a.block == 0)
                         || PyErr_Format(PyExc_ValueError, "a block must divide the span of %zd", span))
                     && holds(&a, 2, blocks_of(elements, span), sizeof(double));
    const size longest = least(span, elements);
    double *sums = fits ? PyMem_Calloc((size_t)longest, sizeof(double) + sizeof(float)) : NULL;
    PyObject *outcome = sums ? Py_NewRef(Py_None) : fits ? PyErr_NoMemory() : NULL;
    if (sums) {
        Py_BEGIN_ALLOW_THREADS
        mean_squares_of_codes(v[0].buf, elements, a.block, v[1].buf, span, (float *)(sums + longest), sums, v[2].buf);
        Py_END_ALLOW_THREADS
    }
    PyMem_Free(sums);
    release(&a);
    return outcome;
}

static PyObject *call_mean_squares(PyObject *Py_UNUSED(module), PyObject *args)
{
    Arguments a = {.count = 2};
    if (!PyArg_ParseTuple(args, "y*nw*", &a.views[0], &a.block, &a.views[1]))
        return NULL;
    const size elements = a.views[0].len / (size)sizeof(float);
    const int fits = holds(&a, 0, elements, sizeof(float)) && holds_per_block(&a, 1, elements, sizeof(double));
    double *sums = fits ? PyMem_Calloc((size_t)least(a.block, elements), sizeof(double)) : NULL;
    PyObject *outcome = sums ? Py_NewRef(Py_None) : fits ? PyErr_NoMemory() : NULL;
    if (sums) {
        Py_BEGIN_ALLOW_THREADS
        mean_squares(a.views[0].buf, elements, a.block, sums, a.views[1].buf);
        Py_END_ALLOW_THREADS
    }
    PyMem_Free(sums);
    release(&a);
    return outcome;
}

static PyMethodDef METHODS[] = {
    {"encode", call_encode, METH_VARARGS, "encode(values_N, block, limit, bits_K, codes_N, lost_N | None) -> largest"},
    {"encode_twice", call_encode_twice, METH_VARARGS,
     "encode_twice(values_N, block, limit, bits_K, codes_N, factor, lost_bits_K, lost_codes_N) -> largest"},
    {"check", call_check, METH_VARARGS, "check(codes_N, block, bits_K, max_bits, limit) -> what is wrong"},
    {"dequantise", call_dequantise, METH_VARARGS, "dequantise(codes_N, block, bits_K, weight, out_N)"},
    {"accumulate", call_accumulate, METH_VARARGS, "accumulate(codes_N, block, bits_K, weight, sum_N) -> its squared norm"},
    {"squares", call_squares, METH_VARARGS, "squares(codes_N, block, bits_K) -> the sum of the squared values"},
    {"inner_product", call_inner_product, METH_VARARGS, "inner_product(codes_N, block, bits_K, values_N) -> float"},
    {"checksum", call_checksum, METH_VARARGS, "checksum(values_N) -> the sum of their bits, modulo 2**32"},
    {"checksum_of_halves", call_checksum_of_halves, METH_VARARGS, "checksum_of_halves(bits_N) -> their sum, modulo 2**32"},
    {"squared_norm", call_squared_norm, METH_VARARGS, "squared_norm(values_N) -> the sum of their squares"},
    {"round_randomly", call_round_randomly, METH_VARARGS,
     "round_randomly(values_N, block, steps_K, limit, noise_N, codes_N, lost_N)"},
    {"round_and_mask", call_round_and_mask, METH_VARARGS,
     "round_and_mask(values_N, block, steps_K, limit, streams_SN, added, part_N, lost_bits_K, lost_codes_N) -> largest"},
    {"decode_sum", call_decode_sum, METH_VARARGS, "decode_sum(sums_N, block, steps_K, zero, out_N)"},
    {"mean_squares_of_codes", call_mean_squares_of_codes, METH_VARARGS,
     "mean_squares_of_codes(codes_N, block, bits_K, span, means)"},
    {"mean_squares", call_mean_squares, METH_VARARGS, "mean_squares(values_N, block, means_K)"},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef MODULE = {PyModuleDef_HEAD_INIT, "_kernels", NULL, 0, METHODS, NULL, NULL, NULL, NULL};

PyMODINIT_FUNC PyInit__kernels(void) { return PyModule_Create(&MODULE); }
