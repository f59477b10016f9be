"""Creates the codec that a charter names, which is the format in which updates and means travel.

The codecs are in `floats.py` (`float32`, `bfloat16`), `blocks.py` (`int8`, `int4`) and `few_bit_codecs.py` (`int3`,
`int2`). Their block sizes are a compromise (`tapestry bench blocks`), because short blocks spend bytes on scales,
whereas long ones let an outlier spoil more values.

Try a new codec as a plug-in first (`plugins.py`), which needs no change here. To build one in:

1. Subclass `Codec`, declare its block size and its limits there, and add it to `_FLOATS` or `_BLOCKS`.
2. Add its name to codec_names.py. The option `--codec` and a charter's `needs` follow from that.
3. List it in the tests test_codec.py, test_codec_properties.py and test_bench_quantise.py, and in
   `benchmarks.quantise.contestants`. Then compare it with `tapestry bench quantise`.
"""

from swarm.vector.blocks import Int4Block, Int8Block
from swarm.vector.codec_base import Codec
from swarm.vector.few_bit_codecs import Int2Block, Int3Block
from swarm.vector.floats import Bfloat16Codec, Float32Codec

_FLOATS = {codec.name: codec for codec in (Float32Codec, Bfloat16Codec)}
_BLOCKS = {codec.name: codec for codec in (Int8Block, Int4Block, Int3Block, Int2Block)}
BUILT_IN_CODECS: dict[str, type[Codec]] = {**_FLOATS, **_BLOCKS}
"""The built-in codecs by name."""
BLOCK_ELEMENTS = {
    name: codec.usual_block_elements for name, codec in BUILT_IN_CODECS.items() if codec.usual_block_elements
}
"""The usual block size of each built-in codec that has blocks."""


def make_codec(name: str, block_elements: int) -> Codec:
    """Return the codec with this name. `block_elements` is ignored for `float32` and `bfloat16`, which have no blocks.

    Raises:
        ValueError: The name is unknown, or the codec does not support this block size.
    """
    if name in _FLOATS:
        return _FLOATS[name]()
    if name in _BLOCKS:
        return _BLOCKS[name](block_elements)
    raise ValueError(f"no codec is called {name!r}; choose float32, bfloat16, int8, int4, int3 or int2")
