"""Selects the loops of blockwise quantisation: compiled C if the build had a compiler, and torch and numpy otherwise.

The extension module (`_kernels.c`) passes through memory once per call, whereas `fallback/kernels.py` needs several
passes. Both give the same bits, except for the code of a value that is halfway between two codes. numba would be as
fast as C, but adds over 100 MiB to every process.

`fallback/kernels.py` documents the functions, which accept any content and raise ValueError for wrong sizes. Their
arrays are contiguous, and hold N values or codes in K blocks of `block` elements, of which the last may be short. A
scale is given as the bits of a bfloat16, and is either zero or a positive normal number.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from swarm.vector.fallback import kernels as _implementation
else:
    try:
        from swarm.vector import _kernels as _implementation

        _ = _implementation.checksum_of_halves  # a module that was compiled from older sources may lack this
    except ImportError, AttributeError:
        from swarm.vector.fallback import kernels as _implementation

kernels = _implementation
ARE_COMPILED = _implementation.__name__.endswith("._kernels")
