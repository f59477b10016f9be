"""The loops over all values for blockwise quantisation: compiled C if the build had a compiler, torch and numpy if not.

The extension module `_kernels` (`_kernels.c`) goes through memory once per call. `fallback/kernels.py` does the same
work in several passes. Both give the same bits, except for the codes of values half-way between two codes.

Shapes: N values or codes, K blocks of `block` values each; the last block may be short. Every array is contiguous. A
scale is the bits of a bfloat16: zero, or a positive normal number.

`fallback/kernels.py` documents the functions. They accept any content, and raise ValueError for wrong sizes.

numba would be as fast as C, but adds over 100 MiB to every process.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from swarm.vector.fallback import kernels as _found
else:
    try:
        from swarm.vector import _kernels as _found

        _ = _found.encode_twice  # a module from before the last `git pull` may lack it
    except (ImportError, AttributeError):
        from swarm.vector.fallback import kernels as _found

kernels = _found
ARE_COMPILED = _found.__name__.endswith("._kernels")
