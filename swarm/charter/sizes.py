"""A charter's fragments, and the bytes that its codecs and outer optimiser take for a parameter. Pure."""

from typing import TYPE_CHECKING

from swarm.charter.manifest import BLOCK_ELEMENTS, AdamW, Charter, Codec, Outer, Reduce

if TYPE_CHECKING:
    from swarm.vector.grid import Fragments

FLOAT_BYTES = 4


def fragments_of(charter: Charter) -> "Fragments":
    from swarm.vector.grid import Fragments, Grid  # numpy, which the rest of this file does without

    whole = Grid(charter.model.parameters, charter.reduce.chunk_elements)
    return Fragments(whole, charter.training.fragments, charter.training.fragment_layout)


def part_bytes(reduce: Reduce) -> float:
    """Bytes a parameter of an update on its way between peers."""
    return _encoded_bytes(reduce.codec, reduce.block_elements)


def result_bytes(reduce: Reduce) -> float:
    """Bytes a parameter of results."""
    if not reduce.result_codec:
        return part_bytes(reduce)
    return _encoded_bytes(reduce.result_codec, BLOCK_ELEMENTS.get(reduce.result_codec, 1))


def _encoded_bytes(codec: Codec, block_elements: int) -> float:
    match codec:
        case "float32":
            return 4.0
        case "bfloat16":
            return 2.0
        case "int8":
            return 1.0 + 2 / block_elements
        case "int4":
            return 0.5 + 2 / block_elements
        case "int3":
            return 0.375 + 5 / block_elements
        case "int2":
            return 0.25 + 5 / block_elements


def state_bytes(outer: Outer) -> int:
    """Bytes a parameter of the Shared Base with the outer optimiser's vectors."""
    if isinstance(outer, AdamW):
        return 3 * FLOAT_BYTES
    return FLOAT_BYTES + bool(outer.momentum) * round(_encoded_bytes(outer.state_dtype, 1))
