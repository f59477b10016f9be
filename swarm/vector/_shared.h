/* What the extension modules of this folder have in common: exact arithmetic, blocks, and buffers as arguments. */
#ifndef TAPESTRY_SHARED_H
#define TAPESTRY_SHARED_H

#define Py_LIMITED_API 0x030E0000
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <float.h>
#include <stdint.h>
#include <string.h>

/* Every peer must get the same bits, so each operation is rounded to float32 by itself. Without these modules numpy
 * computes, so a failed build is the safe outcome. 16 differs from 0 only for _Float16. */
#if defined(__FAST_MATH__) || __FINITE_MATH_ONLY__ || defined(__ASSOCIATIVE_MATH__) || defined(__RECIPROCAL_MATH__) \
    || defined(__NO_SIGNED_ZEROS__) || (FLT_EVAL_METHOD != 0 && FLT_EVAL_METHOD != 16)
#error "these loops need IEEE 754 arithmetic in float32: build without -ffast-math"
#endif

/* GCC and clang fuse multiply and add by default wherever the CPU can, as every aarch64 does. pyproject.toml turns that
 * off too; the pragmas are for builds with other flags. */
#if defined(__GNUC__) && !defined(__clang__)
#pragma GCC optimize("fp-contract=off")
#else
#pragma STDC FP_CONTRACT OFF
#endif

/* Compiles a function for several instruction sets, of which the CPU runs its best. x86-64-v4 is AVX-512, and needs
 * GCC 12. Tests define the macro as empty, and build for one instruction set at a time. */
#ifndef VECTORISED
#if defined(__x86_64__) && defined(__GLIBC__) && __GNUC__ >= 12 && !defined(WITHOUT_AVX512)
#define VECTORISED __attribute__((target_clones("arch=x86-64-v4", "avx2", "default")))
#elif defined(__x86_64__) && defined(__GLIBC__) && defined(__GNUC__)
#define VECTORISED __attribute__((target_clones("avx2", "default")))
#else
#define VECTORISED
#endif
#endif

/* Only a function that is inlined gets the instruction set and the constants of its caller. */
#define INLINED static inline __attribute__((always_inline))

typedef Py_ssize_t size;

static const uint16_t MIN_SCALE_BITS = 0x0080; /* the smallest normal bfloat16 */

INLINED size least(size a, size b) { return a < b ? a : b; }

enum { LINE = 64, PAGE = 4096, STREAMS = 4, AHEAD = STREAMS * PAGE };

/* Asks for as many bytes of the next STREAMS pages as a loop reads here. A CPU's own prefetcher stops at the end of each
 * page. The pages take turns line by line, because one stream gets only two thirds of the bandwidth of main memory. */
INLINED void prefetch(const void *start, size bytes)
{
    for (size done = 0; done < bytes; done += STREAMS * LINE) {
        const uintptr_t here = (uintptr_t)start + (uintptr_t)done, within = here % AHEAD;
        for (uintptr_t page = 0; page < STREAMS; page++)
            __builtin_prefetch((const void *)(here - within + AHEAD + page * PAGE + within / STREAMS));
    }
}

INLINED size blocks_of(size elements, size block) { return elements / block + (elements % block != 0); }

/* Runs a statement for each block `k` of `elements`, which has `count` values from `start` on. For the usual `block` of
 * int8, `count` is a constant, and the compiler unrolls the loops over it. */
#define FOR_BLOCKS(statement)                                                                          \
    do {                                                                                               \
        size k = 0, start = 0;                                                                         \
        for (const size count = 128; block == count && count <= elements - start; k++, start += count) \
            statement;                                                                                 \
        for (size count; (count = least(block, elements - start)) > 0; k++, start += count)            \
            statement;                                                                                 \
    } while (0)

INLINED float as_float(int32_t bits)
{
    float value;
    memcpy(&value, &bits, sizeof value);
    return value;
}

INLINED int32_t as_bits(float value)
{
    int32_t bits;
    memcpy(&bits, &value, sizeof bits);
    return bits;
}

INLINED float scale_of(uint16_t bits) { return as_float((int32_t)((uint32_t)bits << 16)); }

/* The nearest bfloat16 of a value that is not negative; zero where that is not normal. */
INLINED uint16_t to_scale(float value)
{
    const uint32_t bits = ((uint32_t)as_bits(value) + 0x8000u) >> 16;
    return (uint16_t)(bits < MIN_SCALE_BITS ? 0 : bits);
}

/* --- arguments --------------------------------------------------------------------------------------------------- */

#define MOST_VIEWS 9

typedef struct {
    Py_buffer views[MOST_VIEWS];
    int count;
    size block;
} Arguments;

static inline void release(Arguments *arguments)
{
    for (int i = 0; i < arguments->count; i++)
        PyBuffer_Release(&arguments->views[i]);
}

/* Whether buffer `index` holds `items` items of `width` bytes where such items may lie, else sets a ValueError. */
static inline int holds(const Arguments *arguments, int index, size items, size width)
{
    const Py_buffer *view = &arguments->views[index];
    if ((uintptr_t)view->buf % (uintptr_t)width != 0) {
        PyErr_Format(PyExc_ValueError, "buffer %d is not aligned to its items of %zd bytes", index, width);
        return 0;
    }
    if (view->len % width == 0 && view->len / width == items)
        return 1;
    PyErr_Format(PyExc_ValueError, "buffer %d has %zd bytes where %zd items of %zd are needed", index, view->len, items,
                 width);
    return 0;
}

/* Whether buffer `index` holds an item for each block of so many elements, else sets a ValueError. */
static inline int holds_per_block(const Arguments *arguments, int index, size elements, size width)
{
    if (arguments->block >= 1)
        return holds(arguments, index, blocks_of(elements, arguments->block), width);
    PyErr_Format(PyExc_ValueError, "a block needs at least one element, got %zd", arguments->block);
    return 0;
}

static inline int holds_scales(const Arguments *arguments, int index, size elements)
{
    return holds_per_block(arguments, index, elements, sizeof(uint16_t));
}

#endif
