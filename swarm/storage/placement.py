"""Chooses which of a node's large vectors are kept in memory and which in files, and estimates their sizes.

Files wear out a disk, so vectors stay in memory as long as they fit. The state moves to files first, because it is the
largest, and a round rewrites only one fragment of it. The update moves last, because a file holds it only in bfloat16.
The functions are pure, and this module does not import numpy.
"""

from dataclasses import dataclass
from typing import Literal

import msgspec

from swarm.charter.manifest import Charter, SecureSum
from swarm.charter.sizes import FLOAT_BYTES, result_bytes, state_bytes, update_bytes
from swarm.storage import write_budget
from swarm.storage.input_space import input_memory_bytes, peak_input_bytes

Medium = Literal["memory", "files"]
_INT8_BYTES = 1
_BFLOAT16_BYTES = 2
_UPDATE_WRITES = 2
"""An update is written twice: by the trainer, and by the node when it adds the residual."""


class Placement(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Where a node keeps each kind of vector. This is the peer's own choice, which other peers never see."""

    state: Medium = "memory"
    """The Shared Base, the outer optimizer's vectors, an attempt's results, and some inputs (`input_space.py`)."""
    residual: Medium = "memory"
    """The residual in int8, or an auxiliary peer's quantisation errors."""
    update: Medium = "memory"
    """The update of a round's fragment, which is float32 in memory and bfloat16 in a file."""


IN_MEMORY = Placement()
IN_FILES = Placement(state="files", residual="files", update="files")
PLACEMENTS = (IN_MEMORY, Placement(state="files"), Placement(state="files", residual="files"), IN_FILES)
"""The placements to choose from, each of which takes less memory than the one before."""


@dataclass(frozen=True, kw_only=True)
class Footprint:
    """The peak size of a node's vectors."""

    own_bytes: int
    """Memory that only the node uses."""
    shared_bytes: int
    """Memory that the trainer maps too."""
    file_bytes: int
    """Space in temporary files."""
    written_bytes: int
    """The bytes that each round writes to those files."""

    @property
    def memory_bytes(self) -> int:
        """The memory of both kinds together."""
        return self.own_bytes + self.shared_bytes


def footprint(charter: Charter, placement: Placement, *, has_trainer: bool) -> Footprint:
    """Estimate the memory, disk space and writes that a node's vectors need under a placement."""
    model_elements = charter.model.parameters
    fragment_elements = model_elements / charter.training.fragments
    own_bytes = 0.0
    shared_bytes = 0.0
    file_bytes = 0.0
    written_bytes = 0.0

    # An outer step writes its fragment beside the old one, which readers may have pinned.
    state_elements = model_elements + fragment_elements
    bytes_per_state_element = state_bytes(charter.outer)
    results_bytes = result_bytes(charter.reduce) * fragment_elements
    if placement.state == "memory":
        own_bytes += (bytes_per_state_element - FLOAT_BYTES) * state_elements + results_bytes
        shared_bytes += FLOAT_BYTES * state_elements  # the base
        if has_trainer and write_budget.allows_deferring(charter):
            own_bytes += write_budget.RESULTS_IN_MEMORY * results_bytes
    else:
        file_bytes += bytes_per_state_element * state_elements + results_bytes
        written_bytes += bytes_per_state_element * fragment_elements + results_bytes

    # An owner keeps the inputs of its means for the voters. In a usual round, they add up to one update.
    in_memory_bytes = input_memory_bytes(charter) if placement.state == "memory" else 0
    own_bytes += in_memory_bytes
    file_bytes += max(0, peak_input_bytes(charter, has_trainer=has_trainer) - in_memory_bytes)
    if charter.reduce.verified and placement.state == "files":
        written_bytes += update_bytes(charter) * fragment_elements

    # A round's quantisation errors are held beside those of earlier rounds, which may cover the whole model. In a
    # secure sum an owner rounds its own part too, so a chunk may have an error both from its part and from its mean.
    is_masking = has_trainer and isinstance(charter.aggregation, SecureSum)
    errors_per_chunk = 2 if is_masking else 1
    residual_bytes = _INT8_BYTES * (model_elements + fragment_elements * errors_per_chunk)
    if placement.residual == "memory":
        own_bytes += residual_bytes
    else:
        file_bytes += residual_bytes
        written_bytes += _INT8_BYTES * fragment_elements

    if has_trainer and placement.update == "memory":
        shared_bytes += FLOAT_BYTES * fragment_elements
    elif has_trainer:
        file_bytes += _BFLOAT16_BYTES * fragment_elements
        written_bytes += _UPDATE_WRITES * _BFLOAT16_BYTES * fragment_elements

    return Footprint(
        own_bytes=round(own_bytes),
        shared_bytes=round(shared_bytes),
        file_bytes=round(file_bytes),
        written_bytes=round(written_bytes),
    )


def choose_placement(charter: Charter, memory_bytes: int | None, *, has_trainer: bool) -> Placement:
    """Return the placement with the fewest files that fits a memory limit, or `IN_FILES` if none does."""
    if memory_bytes is None:
        return IN_MEMORY
    for placement in PLACEMENTS:
        if footprint(charter, placement, has_trainer=has_trainer).memory_bytes <= memory_bytes:
            return placement
    return IN_FILES
