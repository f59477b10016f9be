/* The loops of the codecs int2 and int3, each in one pass over a block: what few_bits.py promises, as a CPython extension
 * module.
 *
 * Optional, like _kernels.c: fallback/few_bits.py does the same, with the same bits. Sums go by lanes, whose order does not
 * depend on the width of the CPU's registers. Built with contraction off.
 */
#define WITHOUT_AVX512 /* with it, GCC 12 decodes int2 nine times as slowly */
#include "_shared.h"

#define MOST_BLOCK 256
#define LANES 16

/* The magnitudes of a codec, in scales: see few_bits.py. The loops are compiled for each codec. */
typedef struct {
    int steps;        /* magnitudes above the smallest, which is one scale */
    float sizes[4];   /* the magnitudes */
    float edges[3];   /* a value above an edge, in scales, has the next magnitude */
    float guesses[3]; /* the same for the first guess, in mean magnitudes */
    float rises[3];   /* how much each magnitude is above the one before */
    float squares[3]; /* how much its square is above the one before */
    uint16_t most_scale_bits;
} Sizes;

static const Sizes INT2 = {1, {1, 4}, {2.5f}, {1.2f}, {3}, {15}, 0x7080};                                       /* 2^100 / 4 */
static const Sizes INT3 = {3, {1, 3, 6, 10}, {2, 4.5f, 8}, {0.6f, 1.3f, 2.3f}, {2, 3, 4}, {8, 27, 64}, 0x6fcc}; /* 2^100 / 10 */

INLINED float total(float *lanes)
{
    for (int width = LANES / 2; width >= 1; width /= 2)
        for (int i = 0; i < width; i++)
            lanes[i] += lanes[i + width];
    return lanes[0];
}

/* The scale of a block, from the magnitudes of all but its largest value: `others` of them, and zeros.
 *
 * Magnitudes are compared as integers, which order like them: gcc does not vectorise comparisons that may trap.
 */
INLINED uint16_t fitted(const Sizes sizes, const float *restrict magnitudes, size block, size others)
{
    float all[LANES] = {0};
    if (others == 0)
        return 0;
    for (size i = 0; i < block; i += LANES)
        for (int j = 0; j < LANES; j++)
            all[j] += magnitudes[i + j];
    const float sum = total(all), mean = sum / (float)others;
    float along = sum, squared = (float)others;
    for (int step = 0; step < sizes.steps; step++) {
        const int32_t edge = as_bits(sizes.guesses[step] * mean);
        float above[LANES] = {0};
        int32_t count = 0;
        for (size i = 0; i < block; i += LANES)
            for (int j = 0; j < LANES; j++) {
                const int32_t magnitude = as_bits(magnitudes[i + j]);
                above[j] += as_float(magnitude > edge ? magnitude : 0);
            }
        for (size i = 0; i < block; i++)
            count += as_bits(magnitudes[i]) > edge;
        along += sizes.rises[step] * total(above);
        squared += sizes.squares[step] * (float)count;
    }
    const uint16_t bits = to_scale(along / squared);
    return bits < sizes.most_scale_bits ? bits : sizes.most_scale_bits;
}

/* The bits of a decoded value: `magnitudes` has those of the codec's sizes. */
INLINED int32_t valued(const Sizes sizes, const int32_t *restrict magnitudes, int32_t code)
{
    const int32_t small = code & 2 ? magnitudes[1] : magnitudes[0];
    const int32_t large = code & 2 ? magnitudes[3] : magnitudes[2];
    return (sizes.steps == 3 && code & 4 ? large : small) | (int32_t)((uint32_t)code << 31);
}

INLINED void scaled(const Sizes sizes, float scale, int32_t *restrict magnitudes)
{
    for (int i = 0; i < 4; i++)
        magnitudes[i] = as_bits(sizes.sizes[i] * scale);
}

INLINED size packed_bytes(const Sizes sizes, size block) { return sizes.steps == 3 ? block / 8 * 3 : block / 4; }

INLINED void pack(const Sizes sizes, const uint8_t *restrict codes, size block, uint8_t *restrict packed)
{
    const size quarter = block / 4, eighth = block / 8;
    for (size i = 0; i < quarter; i++)
        packed[i] = (uint8_t)((codes[i] & 3) | (codes[i + quarter] & 3) << 2 | (codes[i + 2 * quarter] & 3) << 4
                              | (codes[i + 3 * quarter] & 3) << 6);
    if (sizes.steps == 3)
        for (size i = 0; i < eighth; i++) {
            int byte = 0;
            for (int part = 0; part < 8; part++)
                byte |= (codes[i + part * eighth] >> 2) << part;
            packed[quarter + i] = (uint8_t)byte;
        }
}

INLINED float encode(const Sizes sizes, const float *restrict values, size elements, size block,
                     uint16_t *restrict scales_K, uint16_t *restrict tops_K, uint8_t *restrict places_K,
                     uint8_t *restrict packed, float *restrict lost)
{
    int32_t largest = 0;
    for (size start = 0, k = 0; start < elements; start += block, k++) {
        const size count = least(block, elements - start);
        float whole[MOST_BLOCK], magnitudes[MOST_BLOCK];
        uint8_t codes[MOST_BLOCK];
        const float *restrict block_values = values + start;
        if (count < block) {
            memset(whole, 0, sizeof whole);
            memcpy(whole, block_values, (size_t)count * sizeof(float));
            block_values = whole;
        }
        int32_t top = 0, place = (int32_t)block;
        for (size i = 0; i < block; i++) {
            const int32_t magnitude = as_bits(block_values[i]) & 0x7fffffff;
            magnitudes[i] = as_float(magnitude);
            top = magnitude > top ? magnitude : top;
        }
        for (int32_t i = 0; i < (int32_t)block; i++) {
            const int32_t candidate = as_bits(magnitudes[i]) == top ? i : (int32_t)block;
            place = candidate < place ? candidate : place;
        }
        largest = top > largest ? top : largest;
        const uint16_t top_bits = to_scale(as_float(top));
        place = top_bits == 0 ? 0 : place;
        magnitudes[place] = 0.0f;
        const uint16_t fit = fitted(sizes, magnitudes, block, count - 1);
        const uint16_t bits = fit < top_bits ? fit : top_bits; /* the mean of equal values may be rounded up */
        const float scale = scale_of(bits);
        const int32_t mask = bits == 0 ? 0 : 7;
        int32_t edges[3];
        for (int step = 0; step < 3; step++)
            edges[step] = as_bits(sizes.edges[step] * scale);
        for (size i = 0; i < block; i++) {
            const int32_t magnitude = as_bits(magnitudes[i]);
            int32_t above = magnitude > edges[0];
            if (sizes.steps == 3)
                above += (magnitude > edges[1]) + (magnitude > edges[2]);
            const int32_t is_negative = (int32_t)((uint32_t)as_bits(block_values[i]) >> 31);
            codes[i] = (uint8_t)((above << 1 | is_negative) & mask);
        }
        const int is_top_negative = top_bits != 0 && as_bits(block_values[place]) < 0;
        codes[place] = 0;
        scales_K[k] = bits;
        tops_K[k] = (uint16_t)(top_bits | (is_top_negative ? 0x8000 : 0));
        places_K[k] = (uint8_t)place;
        pack(sizes, codes, block, packed + k * packed_bytes(sizes, block));
        if (lost != NULL) {
            int32_t decoded[4];
            scaled(sizes, scale, decoded);
            for (size i = 0; i < count; i++)
                lost[start + i] = block_values[i] - as_float(valued(sizes, decoded, codes[i]));
            lost[start + place] = block_values[place] - scale_of(tops_K[k]);
        }
    }
    return as_float(largest);
}

/* The values of one block, times the weight that is in its scale. */
INLINED void decode_block(const Sizes sizes, const uint8_t *restrict packed, size block, float scale,
                          float *restrict out)
{
    const size quarter = block / 4, eighth = block / 8;
    int32_t decoded[4];
    scaled(sizes, scale, decoded);
    for (int part = 0; part < 8; part++) {
        const uint8_t *restrict low = packed + part % 2 * eighth, *restrict high = packed + quarter;
        for (size i = 0; i < eighth; i++) {
            int32_t code = low[i] >> (part / 2 * 2) & 3;
            if (sizes.steps == 3)
                code |= (high[i] >> part & 1) << 2;
            out[part * eighth + i] = as_float(valued(sizes, decoded, code));
        }
    }
}

INLINED void decode(const Sizes sizes, const uint8_t *restrict packed, size elements, size block,
                    const uint16_t *restrict scales_K, const uint16_t *restrict tops_K,
                    const uint8_t *restrict places_K, float weight, float *restrict out, int is_adding)
{
    for (size start = 0, k = 0; start < elements; start += block, k++) {
        const size count = least(block, elements - start);
        float decoded[MOST_BLOCK];
        decode_block(sizes, packed + k * packed_bytes(sizes, block), block, scale_of(scales_K[k]) * weight, decoded);
        decoded[places_K[k] % block] = scale_of(tops_K[k]) * weight;
        if (is_adding)
            for (size i = 0; i < count; i++)
                out[start + i] += decoded[i];
        else
            memcpy(out + start, decoded, (size_t)count * sizeof(float));
    }
}

#define FOR(NAME, SIZES)                                                                                              \
    VECTORISED static float encode_##NAME(const float *values, size elements, size block, uint16_t *scales_K,         \
                                          uint16_t *tops_K, uint8_t *places_K, uint8_t *packed, float *lost)          \
    {                                                                                                                 \
        return encode(SIZES, values, elements, block, scales_K, tops_K, places_K, packed, lost);                      \
    }                                                                                                                 \
    VECTORISED static void decode_##NAME(const uint8_t *packed, size elements, size block, const uint16_t *scales_K,  \
                                         const uint16_t *tops_K, const uint8_t *places_K, float weight, float *out,   \
                                         int is_adding)                                                               \
    {                                                                                                                 \
        decode(SIZES, packed, elements, block, scales_K, tops_K, places_K, weight, out, is_adding);                   \
    }

FOR(int2, INT2)
FOR(int3, INT3)

static int has_block(const Arguments *arguments)
{
    if (arguments->block == 64 || arguments->block == 128 || arguments->block == MOST_BLOCK)
        return 1;
    PyErr_Format(PyExc_ValueError, "a block has 64, 128 or 256 elements, not %zd", arguments->block);
    return 0;
}

/* Whether buffers 1 to 4 are the scales, largest values, places and codes of so many elements. */
static int holds_blocks(const Arguments *arguments, size elements, int bits)
{
    if (!has_block(arguments))
        return 0;
    if (bits != 2 && bits != 3) {
        PyErr_Format(PyExc_ValueError, "a code has 2 or 3 bits, not %d", bits);
        return 0;
    }
    const size blocks = blocks_of(elements, arguments->block);
    return holds(arguments, 1, blocks, sizeof(uint16_t)) && holds(arguments, 2, blocks, sizeof(uint16_t))
           && holds(arguments, 3, blocks, 1) && holds(arguments, 4, blocks * (arguments->block / 8 * bits), 1);
}

static PyObject *call_encode(PyObject *Py_UNUSED(module), PyObject *args)
{
    Arguments a = {.count = 5};
    PyObject *lost = NULL;
    float largest = 0.0f;
    int bits;
    if (!PyArg_ParseTuple(args, "iy*nw*w*w*w*O", &bits, &a.views[0], &a.block, &a.views[1], &a.views[2], &a.views[3],
                          &a.views[4], &lost))
        return NULL;
    const size elements = a.views[0].len / (size)sizeof(float);
    int fits = 1;
    if (lost != Py_None) {
        fits = PyObject_GetBuffer(lost, &a.views[5], PyBUF_WRITABLE) == 0;
        a.count += fits;
    }
    fits = fits && holds_blocks(&a, elements, bits) && holds(&a, 0, elements, sizeof(float))
           && (a.count == 5 || holds(&a, 5, elements, sizeof(float)));
    if (fits) {
        Py_BEGIN_ALLOW_THREADS
        largest = (bits == 2 ? encode_int2 : encode_int3)(a.views[0].buf, elements, a.block, a.views[1].buf,
                                                          a.views[2].buf, a.views[3].buf, a.views[4].buf,
                                                          a.count == 5 ? NULL : a.views[5].buf);
        Py_END_ALLOW_THREADS
    }
    release(&a);
    return fits ? PyFloat_FromDouble(largest) : NULL;
}

static PyObject *call_decode(PyObject *Py_UNUSED(module), PyObject *args)
{
    Arguments a = {.count = 5};
    float weight;
    int is_adding, bits;
    if (!PyArg_ParseTuple(args, "iw*ny*y*y*y*fp", &bits, &a.views[0], &a.block, &a.views[1], &a.views[2], &a.views[3],
                          &a.views[4], &weight, &is_adding))
        return NULL;
    const size elements = a.views[0].len / (size)sizeof(float);
    const int fits = holds_blocks(&a, elements, bits) && holds(&a, 0, elements, sizeof(float));
    if (fits) {
        Py_BEGIN_ALLOW_THREADS
        (bits == 2 ? decode_int2 : decode_int3)(a.views[4].buf, elements, a.block, a.views[1].buf, a.views[2].buf,
                                                a.views[3].buf, weight, a.views[0].buf, is_adding);
        Py_END_ALLOW_THREADS
    }
    release(&a);
    return fits ? Py_NewRef(Py_None) : NULL;
}

static PyMethodDef METHODS[] = {
    {"encode", call_encode, METH_VARARGS, "encode(bits, values_N, block, scales_K, tops_K, places_K, codes, lost_N | None)"},
    {"decode", call_decode, METH_VARARGS, "decode(bits, out_N, block, scales_K, tops_K, places_K, codes, weight, is_adding)"},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef MODULE = {PyModuleDef_HEAD_INIT, "_few_bits", NULL, 0, METHODS, NULL, NULL, NULL, NULL};

PyMODINIT_FUNC PyInit__few_bits(void) { return PyModule_Create(&MODULE); }
