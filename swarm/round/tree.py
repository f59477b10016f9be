"""Chooses the peers from which each guest fetches a leader's long frame. Pure.

Only dialable peers can be asked. They form a tree below the leader, and the other peers are spread evenly over them.
A guest that gets nothing from its parent asks other forwarders, and the leader last. These differ from guest to guest,
so the children of a bad forwarder do not all turn to one peer.
"""

import hashlib
from collections.abc import Sequence

from swarm.identity.peer_id import PeerId

FAN_OUT = 8
"""Forwarders below the leader, and below each forwarder."""
_OTHERS, _ROOTS = 3, 2
"""After its parent a guest asks so many of all forwarders, then so many of those right below the leader."""
MOST_HOLDERS = 1 + _OTHERS + _ROOTS + 1


def holders(leader: PeerId, forwarders: Sequence[PeerId], leaves: Sequence[PeerId]) -> dict[PeerId, list[PeerId]]:
    """The peers that each guest asks, in order. The guests that are left out get the frame from the leader.

    `forwarders` has the most trusted first.
    """
    roots, found = forwarders[:FAN_OUT], dict[PeerId, list[PeerId]]()

    def below(parent: PeerId, peer: PeerId, above: Sequence[PeerId]) -> None:
        if parent != leader:
            others = (*drawn(above, _OTHERS, peer), *drawn(roots, _ROOTS, peer))
            found[peer] = list(dict.fromkeys((parent, *others, leader)))

    for place, peer in enumerate(forwarders[FAN_OUT:], FAN_OUT):
        below(forwarders[place // FAN_OUT - 1], peer, forwarders[:place])
    parents = forwarders if len(roots) == FAN_OUT else [*forwarders, leader]
    for place, peer in enumerate(leaves):
        below(parents[place % len(parents)], peer, forwarders)
    return found


def drawn(peers: Sequence[PeerId], most: int, salt: str) -> list[PeerId]:
    """`most` different peers, or all, in an order that depends on `salt`."""
    left, number = list(peers), int.from_bytes(hashlib.sha256(f"{salt}/{most}".encode()).digest())
    found: list[PeerId] = []
    while left and len(found) < most:
        number, place = divmod(number, len(left))
        found.append(left.pop(place))
    return found
