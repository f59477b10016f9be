"""Lists the names of the built-in codecs, for charters and options, which must be readable without numpy."""

from typing import Literal, TypeGuard, get_args

CodecName = Literal["float32", "bfloat16", "int8", "int4", "int3", "int2"]


def is_built_in(name: str) -> TypeGuard[CodecName]:
    """Return whether a codec comes with Tapestry. Any other name is that of a plug-in."""
    return name in get_args(CodecName)
