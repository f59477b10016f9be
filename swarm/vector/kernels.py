"""The loops over all values for blockwise quantisation: compiled C if the build had a compiler, torch and numpy if not.

The extension module `_kernels` (`_kernels.c`) goes through memory once per call. `fallback/kernels.py` does the same
work in several passes. Both give the same bits, except for the codes of values half-way between two codes.

Shapes: N values or codes, K blocks of `block` values each; the last block may be short. Every array is contiguous. A
scale is the bits of a bfloat16: zero, or a positive normal number.
"""

from typing import Literal, Protocol, cast

from swarm.vector.grid import Codes, ScaleBits, Vector


class Kernels(Protocol):
    """The functions of both modules. They accept any content, and raise ValueError for sizes that do not match."""

    def encode(
        self, values_N: Vector, block: int, limit: int, bits_K: ScaleBits, codes_N: Codes, lost_N: Vector | None
    ) -> float:
        """Writes the scales, the codes, and the error to `lost_N`. Returns the largest magnitude, or NaN if any.

        A block's scale is its largest magnitude / limit. A code is value / scale rounded half to even, and 0 at scale
        0. Codes and errors mean nothing if a value is not finite.
        """
        ...

    def check(
        self, codes_N: Codes, block: int, bits_K: ScaleBits, max_bits: int, limit: int
    ) -> Literal["", "scale", "code", "zero scale"]:
        """Names the first error that no encoder makes, or returns "".

        Errors are a scale that is neither zero nor normal, a scale above `max_bits`, a code below -limit, and a code
        other than 0 in a block of scale zero.
        """
        ...

    def dequantise(self, codes_N: Codes, block: int, bits_K: ScaleBits, weight: float, out_N: Vector) -> None:
        """Writes code * (scale * weight)."""
        ...

    def accumulate(self, codes_N: Codes, block: int, bits_K: ScaleBits, weight: float, sum_N: Vector) -> None:
        """Adds code * (scale * weight)."""
        ...

    def squares(self, codes_N: Codes, block: int, bits_K: ScaleBits) -> float:
        """The sum of all (code * scale)**2, in float64. The modules may differ in its last bits."""
        ...

    def squared_norm(self, values_N: Vector) -> float:
        """The sum of all value**2, in float32. The modules add in different orders."""
        ...

    def checksum(self, values_N: Vector) -> int:
        """The sum of the values' bits as unsigned integers, modulo 2**32."""
        ...


try:
    from swarm.vector import _kernels as _found  # pyright: ignore[reportAttributeAccessIssue]

    _ = _found.checksum  # a module from before the last `git pull` may lack it
except (ImportError, AttributeError):
    from swarm.vector.fallback import kernels as _found

kernels = cast(Kernels, _found)
ARE_COMPILED = cast(str, _found.__name__).endswith("._kernels")
