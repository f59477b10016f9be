"""Makes the codec that a charter names. They are in `floats.py`, `blocks.py` (`int8`, `int4`) and `topped.py`."""

from swarm.vector.blocks import Int4Block, Int8Block
from swarm.vector.codec_base import Codec
from swarm.vector.floats import Bfloat16Codec, Float32Codec
from swarm.vector.topped import Int2Block, Int3Block


def make_codec(name: str, block_elements: int) -> Codec:
    """The codec the charter names: `float32`, `bfloat16` (these have no blocks), `int8`, `int4`, `int3` or `int2`.

    Raises:
        ValueError: an unknown name, or a block size that the codec does not support.
    """
    match name:
        case "float32":
            return Float32Codec()
        case "bfloat16":
            return Bfloat16Codec()
        case "int8":
            return Int8Block(block_elements)
        case "int4":
            return Int4Block(block_elements)
        case "int3":
            return Int3Block(block_elements)
        case "int2":
            return Int2Block(block_elements)
        case _:
            raise ValueError(f"no codec is called {name!r}; choose float32, bfloat16, int8, int4, int3 or int2")
