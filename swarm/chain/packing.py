"""The short forms of a value's long fields, for rounds by the clock. Pure.

Most chunks have the same contributors, and most peers with service have a seat. So a value names each bitmap once, and
gives service in the order of its roster's peers.
"""

from collections.abc import Sequence

from swarm.chain.committee import Service
from swarm.chain.short_seats import peers_in
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire


def packed_bitmaps(contributors: Sequence[bytes]) -> tuple[tuple[bytes, ...], tuple[int, ...]]:
    """The different bitmaps, and each chunk's place among them."""
    places = {bitmap: place for place, bitmap in enumerate(dict.fromkeys(contributors))}
    return tuple(places), tuple(places[bitmap] for bitmap in contributors)


def unpacked_bitmaps(bitmaps: Sequence[bytes], places: Sequence[int]) -> tuple[bytes, ...] | None:
    """Each chunk's bitmap; None if a place has none."""
    if min(places) < 0 or max(places) >= len(bitmaps):
        return None
    return tuple(bitmaps[place] for place in places)


def packed_service(service: Service, roster: wire.Sealed) -> tuple[Service, tuple[int, ...]]:
    """The service of peers without a seat, and that of each seat."""
    absent = dict(service)
    seated = tuple(absent.pop(peer, 0) for peer in _peers(roster))
    return tuple(absent.items()), seated


def unpacked_service(absent: Service, seated: Sequence[int], roster: wire.Sealed) -> Service | None:
    """The service of all peers; None if `seated` is not for this roster."""
    try:
        peers = _peers(roster)
    except ProtocolError:
        return None
    if len(peers) != len(seated):
        return None
    return tuple(sorted((*absent, *(pair for pair in zip(peers, seated, strict=True) if pair[1]))))


def _peers(sealed: wire.Sealed) -> list[PeerId]:
    roster = wire.decode(sealed.payload, wire.Roster)
    return [*(join.author for join in roster.joins), *peers_in(roster.short_seats)]
