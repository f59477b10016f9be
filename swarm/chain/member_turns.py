"""Chooses which of a member's peers bring their updates to a secure sum, under `aggregation.peers_per_member`.

Every peer in a masking group costs the others a mask and adds its rounding noise, so a member may fill only a limited
number of places. If more of its peers have updates, they take turns. The choice follows from the roster alone, so the
next peer moves up as soon as one is missing from it.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace

from swarm.chain.participant import Participant
from swarm.charter.manifest import Charter


def take_turns(charter: Charter, round_number: int, participants: Sequence[Participant]) -> tuple[Participant, ...]:
    """Return a roster's participants, with those whose turn it is not marked as bringing no update."""
    places = charter.peers_per_member
    contributors = defaultdict[str, list[int]](list)
    for index, participant in enumerate(participants):
        if participant.contributes:
            contributors[participant.member].append(index)

    # Turns move on once for each pass over the fragments, so that every peer gets to train all of them.
    passes = round_number // charter.training.fragments
    entries = list(participants)
    for indices in contributors.values():
        start = passes * places % len(indices)
        queue = indices[start:] + indices[:start]
        for index in queue[places:]:
            entries[index] = replace(entries[index], contributes=False, is_surplus=True)
    return tuple(entries)
