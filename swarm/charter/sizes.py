"""Derives sizes from a charter: its fragments, and the bytes per parameter of its codecs and its outer optimizer.

A fragment is the part of the model that one round averages, and a codec is the format in which updates travel.
Whatever needs numpy is imported inside the functions, because `tapestry --help` loads this module.
"""

from typing import TYPE_CHECKING

from swarm.charter.manifest import Charter, Outer, Reduce, SecureSum

if TYPE_CHECKING:
    from swarm.vector.codec_base import Codec
    from swarm.vector.grid import Fragments

FLOAT_BYTES = 4
GROUP_MASKED_BYTES = 1
"""The size of an element of a secure sum in groups (`aggregation.group_size`)."""
_MASKED_BYTES = 2
CHECKED_SHARE = 0.2
"""The share of the chunks that all voters together recompute (`swarm.reduce.sampling`)."""


def fragments_of(charter: Charter) -> "Fragments":
    """Return the division of the charter's model into chunks and fragments."""
    from swarm.vector.grid import Fragments, Grid

    grid = Grid(charter.model.parameters, charter.reduce.chunk_elements)
    return Fragments(grid, charter.training.fragments, charter.training.fragment_layout)


def part_bytes(reduce: Reduce) -> float:
    """Return the bytes per parameter of an update on the wire."""
    from swarm.charter.components import update_codec

    return _bytes_per_element(update_codec(reduce), reduce.block_elements)


def update_bytes(charter: Charter) -> float:
    """Return the bytes per parameter of an update on the wire, which may be masked."""
    if charter.masks_in_groups:
        return GROUP_MASKED_BYTES
    return _MASKED_BYTES if isinstance(charter.aggregation, SecureSum) else part_bytes(charter.reduce)


def result_bytes(reduce: Reduce) -> float:
    """Return the bytes per parameter of an averaged result on the wire."""
    from swarm.charter.components import result_codec

    if not reduce.result_codec:
        return part_bytes(reduce)
    codec = result_codec(reduce)
    return _bytes_per_element(codec, codec.usual_block_elements or 1)


def _bytes_per_element(codec: "Codec", block_elements: int) -> float:
    """Return the bytes per element, including its share of the scale and other data that each block carries."""
    elements = 8 * block_elements  # Codes of any number of bits then fill whole bytes.
    return codec.encoded_bytes(elements) / elements


def state_bytes(outer: Outer) -> int:
    """Return the bytes per parameter of the Shared Base together with the outer optimizer's state."""
    from swarm.charter.components import outer_rule

    return sum(dtype.itemsize for dtype in outer_rule(outer).dtypes)
