/* The loops of the outer step: what fallback/outer.py does with numpy, in one pass that also decodes the mean.
 *
 * Optional, as _kernels.c is. The operations are those of fallback/outer.py in the same order, and _shared.h has each of
 * them rounded by itself. So both give the same bits.
 *
 * An output may be the very memory of an input, since an element is read before it is written. No other overlap is
 * allowed.
 */
#include "_shared.h"

#include <math.h>

/* Without it a compiler takes one element at a time where an output is an input. */
#ifdef __clang__
#define ELEMENTWISE _Pragma("clang loop vectorize(assume_safety)")
#else
#define ELEMENTWISE _Pragma("GCC ivdep")
#endif

/* A rule's value is the number of its vectors: the base, and its state. */
enum rule { DESCEND = 1, NESTEROV = 2, ADAMW = 3 };

typedef struct {
    const void *mean;       /* floats, or codes */
    const uint16_t *bits_K; /* the scales of codes */
    const float *before[ADAMW];
    float *after[ADAMW];
    const uint16_t *halves_before; /* a momentum in bfloat16, in place of vector 1 */
    uint16_t *halves_after;
    uint32_t sums[ADAMW];
    union {
        float constants[8];
        struct { float lr, momentum, lookahead; };
        struct { float beta1, fresh1, beta2, fresh2, root_correction2, eps, step_size, keep; };
    };
} Step;

/* As `halved` in halved.py. In integers, because the instructions of some CPUs flush subnormal numbers to zero. */
INLINED uint16_t halved(float value)
{
    const uint32_t bits = (uint32_t)as_bits(value);
    const int is_nan = (int32_t)(bits & 0x7FFFFFFFu) > 0x7F800000;
    return (uint16_t)((is_nan ? 0x7FC00000u : bits + 0x7FFFu + (bits >> 16 & 1u)) >> 16);
}

/* Writes a value. Returns its bits for the checksum, which would else take a pass of its own. */
INLINED uint32_t put(float *place, float value) { return (uint32_t)as_bits(*place = value); }

INLINED void step_block(Step *s, enum rule rule, int is_halved, int is_quantised, size k, size start, size count)
{
    const float scale = is_quantised ? scale_of(s->bits_K[k]) : 0.0f;
    for (int vector = 0; vector < (int)rule - is_halved; vector++) {
        prefetch(s->before[vector] + start, count * (size)sizeof(float));
        prefetch(s->after[vector] + start, count * (size)sizeof(float));
    }
    if (is_halved) {
        prefetch(s->halves_before + start, count * (size)sizeof(uint16_t));
        prefetch(s->halves_after + start, count * (size)sizeof(uint16_t));
    }
    uint32_t sum0 = 0, sum1 = 0, sum2 = 0;
    ELEMENTWISE
    for (size j = 0; j < count; j++) {
        const size i = start + j;
        const float g = is_quantised ? (float)((const int8_t *)s->mean)[i] * scale : ((const float *)s->mean)[i];
        const float base = s->before[0][i];
        if (rule == DESCEND) {
            sum0 += put(s->after[0] + i, base - g * s->lr);
        } else if (rule == NESTEROV) {
            const float m = (is_halved ? scale_of(s->halves_before[i]) : s->before[1][i]) * s->momentum + g;
            if (is_halved)
                sum1 += s->halves_after[i] = halved(m);
            else
                sum1 += put(s->after[1] + i, m);
            sum0 += put(s->after[0] + i, base - (m * s->lookahead + g) * s->lr);
        } else {
            const float m = s->before[1][i] * s->beta1 + g * s->fresh1;
            const float v = s->before[2][i] * s->beta2 + (g * s->fresh2) * g;
            sum1 += put(s->after[1] + i, m);
            sum2 += put(s->after[2] + i, v);
            sum0 += put(s->after[0] + i, base * s->keep - (m / (sqrtf(v) / s->root_correction2 + s->eps)) * s->step_size);
        }
    }
    s->sums[0] += sum0, s->sums[1] += sum1, s->sums[2] += sum2;
}

INLINED void step_blocks(Step *s, enum rule rule, int is_halved, int is_quantised, size elements, size block)
{
    if (is_quantised)
        FOR_BLOCKS(step_block(s, rule, is_halved, 1, k, start, count));
    else
        FOR_BLOCKS(step_block(s, rule, is_halved, 0, k, start, count));
}

/* The branches are out here, so that each loop is compiled without any. */
VECTORISED static void step(Step *given, enum rule rule, int is_quantised, size elements, size block)
{
    Step s = *given; /* no store can change a copy, so it stays in registers */
    if (rule == DESCEND)
        step_blocks(&s, DESCEND, 0, is_quantised, elements, block);
    else if (s.halves_before)
        step_blocks(&s, NESTEROV, 1, is_quantised, elements, block);
    else if (rule == NESTEROV)
        step_blocks(&s, NESTEROV, 0, is_quantised, elements, block);
    else
        step_blocks(&s, ADAMW, 0, is_quantised, elements, block);
    memcpy(given->sums, s.sums, sizeof s.sums);
}

/* --- arguments --------------------------------------------------------------------------------------------------- */

/* Adds an object's buffer to the arguments. Returns 0 with an exception set if it has no contiguous one. */
static int take(Arguments *a, PyObject *object, int flags)
{
    return PyObject_GetBuffer(object, &a->views[a->count], flags | PyBUF_ND) == 0 && ++a->count;
}

/* Makes the mean the first of the arguments. Returns its length, or -1 with an exception set. */
static size take_mean(Arguments *a, PyObject *mean)
{
    if (PyTuple_Check(mean)) {
        if (!PyArg_ParseTuple(mean, "y*ny*", &a->views[0], &a->block, &a->views[1]))
            return -1;
        a->count = 2;
        return holds_scales(a, 1, a->views[0].len) ? a->views[0].len : -1;
    }
    if (PyObject_GetBuffer(mean, &a->views[0], PyBUF_SIMPLE) != 0)
        return -1;
    a->count = 1;
    const size elements = a->views[0].len / (size)sizeof(float);
    return holds(a, 0, elements, sizeof(float)) ? elements : -1;
}

static PyObject *call_step(PyObject *args, enum rule rule, size constant_count)
{
    static const char *const FORMATS[] = {"[I]", "[II]", "[III]"};
    Arguments a = {.block = 128};
    PyObject *mean, *before, *after, *constants;
    if (!PyArg_ParseTuple(args, "OO!O!O", &mean, &PyTuple_Type, &before, &PyTuple_Type, &after, &constants))
        return NULL;
    if (PyTuple_Size(before) != (size)rule || PyTuple_Size(after) != (size)rule)
        return PyErr_Format(PyExc_ValueError, "this rule reads and writes %d vectors", (int)rule);
    const size elements = take_mean(&a, mean);
    const int is_quantised = PyTuple_Check(mean);
    Step s = {.mean = a.views[0].buf, .bits_K = a.views[1].buf};
    int fits = elements >= 0 && take(&a, constants, 0) && holds(&a, a.count - 1, constant_count, sizeof(float));
    if (fits)
        memcpy(s.constants, a.views[a.count - 1].buf, (size_t)constant_count * sizeof(float));
    for (int vector = 0; fits && vector < (int)rule; vector++) {
        const Py_buffer *views = &a.views[a.count];
        fits = take(&a, PyTuple_GetItem(before, vector), 0) && take(&a, PyTuple_GetItem(after, vector), PyBUF_WRITABLE);
        const int is_halved = rule == NESTEROV && vector == 1 && views[0].itemsize == sizeof(uint16_t);
        const size width = is_halved ? sizeof(uint16_t) : sizeof(float);
        fits = fits && holds(&a, a.count - 2, elements, width) && holds(&a, a.count - 1, elements, width);
        if (is_halved)
            s.halves_before = views[0].buf, s.halves_after = views[1].buf;
        else
            s.before[vector] = views[0].buf, s.after[vector] = views[1].buf;
    }
    if (fits) {
        Py_BEGIN_ALLOW_THREADS
        step(&s, rule, is_quantised, elements, a.block);
        Py_END_ALLOW_THREADS
    }
    release(&a);
    return fits ? Py_BuildValue(FORMATS[rule - 1], s.sums[0], s.sums[1], s.sums[2]) : NULL;
}

static PyObject *call_descend(PyObject *Py_UNUSED(module), PyObject *args) { return call_step(args, DESCEND, 1); }

static PyObject *call_nesterov(PyObject *Py_UNUSED(module), PyObject *args) { return call_step(args, NESTEROV, 3); }

static PyObject *call_adamw(PyObject *Py_UNUSED(module), PyObject *args) { return call_step(args, ADAMW, 8); }

static PyMethodDef METHODS[] = {
    {"descend", call_descend, METH_VARARGS, "descend(mean_N, before, after, constants)"},
    {"nesterov", call_nesterov, METH_VARARGS, "nesterov(mean_N, before, after, constants)"},
    {"adamw", call_adamw, METH_VARARGS, "adamw(mean_N, before, after, constants)"},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef MODULE = {PyModuleDef_HEAD_INIT, "_outer", NULL, 0, METHODS, NULL, NULL, NULL, NULL};

PyMODINIT_FUNC PyInit__outer(void)
{
    PyObject *module = PyModule_Create(&MODULE);
    if (module && PyModule_AddIntConstant(module, "HAS_CHECKSUMS", 1) != 0)
        Py_CLEAR(module);
    return module;
}
