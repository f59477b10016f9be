"""Derives sizes from a charter: its fragments, and the bytes per parameter of its codecs and its outer optimizer.

A fragment is the part of the model that one round averages, and a codec is the format in which updates travel.
"""

from typing import TYPE_CHECKING

from swarm.charter.manifest import BLOCK_ELEMENTS, AdamW, Charter, Codec, Outer, Reduce, SecureSum

if TYPE_CHECKING:
    from swarm.vector.grid import Fragments

FLOAT_BYTES = 4
GROUP_MASKED_BYTES = 1
"""The size of an element of a secure sum in groups (`aggregation.group_size`)."""
_MASKED_BYTES = 2
CHECKED_SHARE = 0.2
"""The share of the chunks that all voters together recompute (`swarm.reduce.sampling`)."""


def fragments_of(charter: Charter) -> "Fragments":
    """Return the division of the charter's model into chunks and fragments."""
    from swarm.vector.grid import Fragments, Grid  # This imports numpy, which the rest of this module does not need.

    grid = Grid(charter.model.parameters, charter.reduce.chunk_elements)
    return Fragments(grid, charter.training.fragments, charter.training.fragment_layout)


def part_bytes(reduce: Reduce) -> float:
    """Return the bytes per parameter of an update on the wire."""
    return _encoded_bytes(reduce.codec, reduce.block_elements)


def update_bytes(charter: Charter) -> float:
    """Return the bytes per parameter of an update on the wire, which may be masked."""
    if charter.masks_in_groups:
        return GROUP_MASKED_BYTES
    return _MASKED_BYTES if isinstance(charter.aggregation, SecureSum) else part_bytes(charter.reduce)


def result_bytes(reduce: Reduce) -> float:
    """Return the bytes per parameter of an averaged result on the wire."""
    if not reduce.result_codec:
        return part_bytes(reduce)
    return _encoded_bytes(reduce.result_codec, BLOCK_ELEMENTS.get(reduce.result_codec, 1))


def _encoded_bytes(codec: Codec, block_elements: int) -> float:
    """Return the bytes per element, including its share of the scale and other data that each block carries.

    A block carries 2 such bytes in `int8` and `int4`, and 5 in `int3` and `int2`.
    """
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
    """Return the bytes per parameter of the Shared Base together with the outer optimizer's state."""
    if isinstance(outer, AdamW):
        return 3 * FLOAT_BYTES  # The weights and two moments.
    if not outer.momentum:
        return FLOAT_BYTES
    return FLOAT_BYTES + round(_encoded_bytes(outer.state_dtype, 1))
