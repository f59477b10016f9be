"""Lists the names of the built-in codecs, for charters and options, which must be readable without numpy."""

from typing import Literal

CodecName = Literal["float32", "bfloat16", "int8", "int4", "int3", "int2"]
