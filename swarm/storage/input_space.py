"""Sizes the memory and the file in which an owner keeps the inputs of its means for the voters (`reduce.verified`).

With equal shares, these inputs add up to one encoded update. An owner of half of the chunks of 50 trainers has 25,
however, and no charter says how many peers will come. So memory holds only a fixed amount, and the rest goes to a file.
"""

from swarm.charter.manifest import Charter
from swarm.charter.sizes import result_bytes, update_bytes

_MEMORY_BYTES = 256 * 10**6
"""Memory holds this much, or one update if that is more. It spares the disks of PCs that own a usual share."""
_OPEN_RUN_PEERS = 64
"""The updates that a server is assumed to receive if volunteers may join: all those of the largest group."""
_TRAINER_UPDATES = 5
"""The updates that a trainer is assumed to receive at most, which is its share if one peer in five is dialable."""


def input_memory_bytes(charter: Charter) -> int:
    """Return how many bytes of inputs a node keeps in memory, if its state is in memory too."""
    limit_bytes = max(_MEMORY_BYTES, _stored_update_bytes(charter))
    return min(limit_bytes, peak_input_bytes(charter, has_trainer=False))


def peak_input_bytes(charter: Charter, *, has_trainer: bool) -> int:
    """Return how many bytes of inputs a node should have room for, in memory and on disk together."""
    if not charter.reduce.verified:
        return 0
    updates = max(2, len(charter.members), len(charter.genesis.peers))
    if charter.admits_volunteers:
        updates = max(updates, _OPEN_RUN_PEERS)
    if has_trainer:
        updates = min(updates, _TRAINER_UPDATES)
    return updates * _stored_update_bytes(charter)


def _stored_update_bytes(charter: Charter) -> int:
    """Return the space for one round's update, whose chunks take slots that have room for a result too."""
    slot_bytes_per_element = max(update_bytes(charter), result_bytes(charter.reduce))
    return round(slot_bytes_per_element * charter.model.parameters / charter.training.fragments)
