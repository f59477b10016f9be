"""Makes hivemind 1.1.12, our baseline, work with current PyTorch and NumPy. Import this module before hivemind.

Neither patch changes what hivemind computes or sends. Tapestry's own nodes need neither, because they import only
hivemind's networking (`swarm.net.lean_hivemind`).
"""

import numpy as np
import torch


def _unchanged[F](function: F) -> F:
    return function


# PyTorch has removed this decorator, which hivemind puts on two small functions. They also run without it.
if not hasattr(torch.jit, "script"):
    setattr(torch.jit, "script", _unchanged)  # noqa: B010

from hivemind.compression import quantization  # noqa: E402


class _NumpyWithScalars:
    """NumPy, except that reading a length from a buffer returns a scalar.

    hivemind's 8-bit codecs pass that result to `int`, which no longer accepts an array with one element.
    """

    def __getattr__(self, name: str) -> object:
        return getattr(np, name)

    def frombuffer(self, buffer: bytes, dtype: type[np.generic], count: int = -1, offset: int = 0) -> object:
        values = np.frombuffer(buffer, dtype=dtype, count=count, offset=offset)
        return values[0] if dtype is np.int64 and count == 1 else values


quantization.np = _NumpyWithScalars()
