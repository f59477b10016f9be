"""Makes the codec that a charter names. They are in `floats.py`, `blocks.py` (`int8`, `int4`) and `topped.py`."""

from swarm.vector.blocks import Int4Block, Int8Block
from swarm.vector.codec_base import Codec
from swarm.vector.floats import Bfloat16Codec, Float32Codec
from swarm.vector.topped import Int2Block, Int3Block

_FLOATS = {codec.name: codec for codec in (Float32Codec, Bfloat16Codec)}
_BLOCKS = {codec.name: codec for codec in (Int8Block, Int4Block, Int3Block, Int2Block)}


def make_codec(name: str, block_elements: int) -> Codec:
    """The codec the charter names: `float32`, `bfloat16` (these have no blocks), `int8`, `int4`, `int3` or `int2`.

    Raises:
        ValueError: an unknown name, or a block size that the codec does not support.
    """
    if name in _FLOATS:
        return _FLOATS[name]()
    if name in _BLOCKS:
        return _BLOCKS[name](block_elements)
    raise ValueError(f"no codec is called {name!r}; choose float32, bfloat16, int8, int4, int3 or int2")
