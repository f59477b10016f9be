"""The base classes of a researcher's own codec or outer optimizer, which implement `Codec` and `OuterRule`.

A plug-in supplies only its arithmetic. The classes here add padding, validation and checksums, and turn every failure
of its code into a `PluginError`. That stops this peer, whereas a `ValueError` or `ProtocolError` would blame another.

Shapes: N elements of a chunk, K blocks, B elements of a block, Q bytes of an encoded block, V state vectors.
"""

from abc import abstractmethod
from collections.abc import Generator
from contextlib import contextmanager

import numpy as np
import numpy.typing as npt

from swarm.errors import PluginError, ProtocolError, first_line
from swarm.vector.codec_base import Codec
from swarm.vector.digest import checksum
from swarm.vector.fallback.outer import Mean, Vectors, dequantised
from swarm.vector.grid import Buffer, Vector, check_size, describe_unencodable, is_encodable, sum_of_squares
from swarm.vector.outer import OuterRule, OuterStep


@contextmanager
def calling_plugin(name: str) -> Generator[None]:
    """Run a plug-in's code, and raise a `PluginError` that names it if that fails."""
    try:
        with np.errstate(all="ignore"):  # The results are checked instead, whatever the process's settings.
            yield
    except PluginError:
        raise
    except Exception as error:
        cause = f"{type(error).__name__}: {first_line(error)}"
        raise PluginError(f"the plug-in {name} failed ({cause}): reinstall it, or tell its author") from error


class CodecPlugin(Codec):
    """The base class of your own codec, which encodes each block of values in a fixed number of bytes.

    A subclass sets `name`, `version`, `block_elements`, `block_bytes` and its [limits](../guides/plugins.md). Both
    methods must give the same bits on every machine and keep no state, since several threads call them at once.
    """

    version: str
    """The version that a charter pins. Change it whenever the codec gives other bits."""
    block_elements: int
    block_bytes: int

    @abstractmethod
    def encode_blocks(self, values_KB: npt.NDArray[np.float32]) -> npt.NDArray[np.uint8]:
        """Return a row of `block_bytes` bytes for each row of finite values. A short block is padded with zeros."""

    @abstractmethod
    def decode_blocks(self, data_KQ: npt.NDArray[np.uint8]) -> npt.NDArray[np.float32]:
        """Return a row of values for each row of bytes.

        The bytes come from other peers, so this must not raise for any of them. Return NaN to refuse a message.
        """

    def encoded_bytes(self, elements: int) -> int:
        return self._blocks(elements) * self.block_bytes

    def encode(self, values_N: Vector, lost_N: Vector | None = None) -> bytes:
        if not is_encodable(values_N):
            raise ValueError(describe_unencodable(values_N))
        blocks = self._blocks(values_N.size)
        padded_N = np.zeros(blocks * self.block_elements, np.float32)
        padded_N[: values_N.size] = values_N

        with calling_plugin(self.name):
            data_KQ = self.encode_blocks(padded_N.reshape(blocks, self.block_elements))
            _check_array("encode_blocks", data_KQ, np.dtype(np.uint8), (blocks, self.block_bytes))
            data = data_KQ.tobytes()
            decoded_N = self._decode(data, values_N.size)
            if not is_encodable(decoded_N):
                raise ValueError("its own encoding decodes to values that are not finite or out of range")

        if lost_N is not None:
            np.subtract(values_N, decoded_N, out=lost_N)
        return data

    def check(self, data: Buffer, elements: int) -> None:
        check_size(data, self.encoded_bytes(elements))
        if not is_encodable(self._decode(data, elements)):
            raise ProtocolError(f"a {self.name} chunk has a value that is not finite or out of range")

    def is_within(self, data: Buffer, elements: int, max_rms: float) -> bool:
        with np.errstate(over="ignore"):  # An infinite sum is above every limit.
            return sum_of_squares(self._decode(data, elements)) <= max_rms * max_rms * elements

    def _accumulate(self, data: Buffer, weight: float, sum_N: Vector, is_first: bool) -> None:
        weighted_N = self._decode(data, sum_N.size) * np.float32(weight)
        if is_first:
            sum_N[:] = weighted_N
        else:
            sum_N += weighted_N

    def _decode(self, data: Buffer, elements: int) -> Vector:
        blocks = self._blocks(elements)
        # The copy is aligned, and keeps the plug-in from changing or holding on to a borrowed buffer.
        data_KQ = np.frombuffer(data, np.uint8).reshape(blocks, self.block_bytes).copy()
        with calling_plugin(self.name):
            values_KB = self.decode_blocks(data_KQ)
            _check_array("decode_blocks", values_KB, np.dtype(np.float32), (blocks, self.block_elements))
        return values_KB.reshape(-1)[:elements]

    def _blocks(self, elements: int) -> int:
        return -(-elements // self.block_elements)


class OuterPlugin(OuterRule):
    """The base class of your own outer optimizer, which sees one chunk of the flattened model at a time.

    A subclass sets `name`, `version`, `default_lr` and `vectors`, which is the number of its float32 state vectors.
    These begin as zeros, and Tapestry stores, hashes and sends them with the Shared Base.
    """

    name: str
    version: str
    """The version that a charter pins. Change it whenever the optimizer gives other bits."""
    default_lr: float

    def __init__(self, lr: float | None = None) -> None:
        self.lr = np.float32(self.default_lr if lr is None else lr)
        """The outer learning rate, as a float32."""

    @abstractmethod
    def update(self, base_N: Vector, state_VN: tuple[Vector, ...], mean_N: Vector, step: int) -> None:
        """Change a chunk of the base and of each state vector in place, with the same bits on every machine.

        Args:
            mean_N: The mean of the peers' starting weights minus their trained weights, which serves as the gradient.
            step: The number of this chunk's outer step, counted from 1.
        """

    def _apply(
        self,
        mean_N: Mean,
        before: Vectors,
        after: Vectors,
        round_number: int,
        peers: float,
        scheduled: OuterStep | None,
    ) -> list[int]:
        # The plug-in works on copies, because the outputs may share memory with the inputs, and it may fail halfway.
        base_N, *state_VN = (vector_N.copy() for vector_N in before)
        results = (base_N, *state_VN)
        with calling_plugin(self.name):
            self.update(base_N, tuple(state_VN), dequantised(mean_N).copy(), round_number)
            if not all(np.isfinite(vector_N).all() for vector_N in results):
                raise ValueError("its step gave values that are not finite")

        for output_N, result_N in zip(after, results, strict=True):
            output_N[:] = result_N
        return [checksum(vector_N) for vector_N in after]


def _check_array(
    method: str, array: npt.NDArray[np.generic], dtype: np.dtype[np.generic], shape: tuple[int, int]
) -> None:
    if (array.dtype, array.shape) != (dtype, shape):
        raise TypeError(f"{method} returned {array.dtype} of shape {array.shape} instead of {dtype} of shape {shape}")
