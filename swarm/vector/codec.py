"""Makes the codec that a charter names. They are in `floats.py`, `blocks.py` (`int8`, `int4`) and `topped.py`.

Block sizes are a compromise (`tapestry bench blocks`): short blocks spend bytes on scales, and long ones let an outlier
spoil more values. To add a codec:

1. Subclass `BlockCodec`, or `ToppedCodec` for two or three bits, and add it to `_BLOCKS`.
2. In `swarm.charter`, extend `Codec`, `Reduce.result_codec` and `BLOCK_ELEMENTS` (manifest.py), `_encoded_bytes`
   (sizes.py), and any limits on block sizes (rules.py). The option `--codec` and a charter's `needs` follow from these.
3. If it lengthens Gaussian vectors by more than 5 %, add it to `_GAINS` in `swarm.chain.run`.
4. List it in the tests test_codec.py, test_vector_codec.py and test_bench_quantise.py, and in
   `benchmarks.quantise.contestants`. Then compare it with `tapestry bench quantise`.
"""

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
