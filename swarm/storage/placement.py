"""Chooses which of a node's large vectors lie in memory, and which in files. Pure, and without numpy.

Files wear a disk, so vectors stay in memory where they fit. The state goes first: it is the largest, and a round
rewrites only one fragment of it. The update goes last, since a file holds it in bfloat16.
"""

from dataclasses import dataclass
from typing import Literal

import msgspec

from swarm.charter.manifest import Charter, SecureSum
from swarm.charter.sizes import FLOAT_BYTES, result_bytes, state_bytes

Medium = Literal["memory", "files"]
_CODE_BYTES = 1
"""Of an element that a round leaves for the next, in int8."""
_HALVED_BYTES = 2
"""Of an element of an update in a file."""
_UPDATE_WRITES = 2
"""The trainer writes the update, and the node adds the residual to it."""


class Placement(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A peer's own choice; other peers never see it."""

    state: Medium = "memory"
    """The Shared Base and the outer optimiser's vectors, and an attempt's results."""
    residual: Medium = "memory"
    """In int8. An auxiliary peer's losses from quantising lie there too."""
    update: Medium = "memory"
    """The update of a round's fragment: float32 in memory, bfloat16 in a file."""


IN_MEMORY = Placement()
IN_FILES = Placement(state="files", residual="files", update="files")
PLACEMENTS = (IN_MEMORY, Placement(state="files"), Placement(state="files", residual="files"), IN_FILES)
"""Each takes less memory than the one before it."""


@dataclass(frozen=True, kw_only=True)
class Footprint:
    """The bytes of a node's vectors, at their peak."""

    own_bytes: int
    """Memory that only the node holds."""
    shared_bytes: int
    """Memory that a trainer maps too."""
    file_bytes: int
    written_bytes: int
    """To the files, in each round."""

    @property
    def memory_bytes(self) -> int:
        return self.own_bytes + self.shared_bytes


def footprint(charter: Charter, placement: Placement, *, has_trainer: bool) -> Footprint:
    whole = charter.model.parameters
    fragment = whole / charter.training.fragments
    state = state_bytes(charter.outer)
    results = result_bytes(charter.reduce) * fragment
    own = shared = files = written = 0.0
    # An outer step writes its fragment beside the old one, which readers may have pinned.
    if placement.state == "memory":
        own += (state - FLOAT_BYTES) * (whole + fragment) + results
        shared += FLOAT_BYTES * (whole + fragment)
    else:
        files += state * (whole + fragment) + results
        written += state * fragment + results
    # The losses from a round's parts or sums lie beside those of earlier rounds, in which any chunk may have one.
    # In a secure sum an owner rounds its own part too, so a chunk may have both.
    residual = _CODE_BYTES * (whole + fragment * (1 + (has_trainer and isinstance(charter.aggregation, SecureSum))))
    if placement.residual == "memory":
        own += residual
    else:
        files += residual
        written += _CODE_BYTES * fragment
    if has_trainer and placement.update == "memory":
        shared += FLOAT_BYTES * fragment
    elif has_trainer:
        files += _HALVED_BYTES * fragment
        written += _UPDATE_WRITES * _HALVED_BYTES * fragment
    return Footprint(
        own_bytes=round(own), shared_bytes=round(shared), file_bytes=round(files), written_bytes=round(written)
    )


def choose_placement(charter: Charter, memory_bytes: int | None, *, has_trainer: bool) -> Placement:
    """The placement with the fewest files whose vectors take at most so much memory; None is no limit."""

    for placement in PLACEMENTS:
        if memory_bytes is None or footprint(charter, placement, has_trainer=has_trainer).memory_bytes <= memory_bytes:
            return placement
    return IN_FILES
