/* The entry point of an extension module in the Windows wheel. It chooses between two builds of the module, because
 * GCC's target_clones, which does that on Linux, needs ELF. windows_wheel.py defines the three names. */
#define Py_LIMITED_API 0x030E0000
#include <Python.h>

PyObject *INIT_AVX2(void);
PyObject *INIT_BASELINE(void);

PyMODINIT_FUNC INIT(void)
{
    __builtin_cpu_init();
    return __builtin_cpu_supports("avx2") ? INIT_AVX2() : INIT_BASELINE();
}
