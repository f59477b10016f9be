"""Counts what the pilot's peers sent, from their ledgers: masked parts of updates, and bytes by kind and destination.

A ledger is its owner's own record. Other peers hold signed heads of it, and `what_left` audits it against them.
Functions here raise StateError if a ledger cannot be read.
"""

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from pathlib import Path
from typing import cast

from peers.demo.peer import Peer
from peers.demo.result import LedgerDuring, Left, MaskedWire
from swarm import events
from swarm.errors import StateError
from swarm.identity.peer_id import parse_peer_id
from swarm.net import wire
from swarm.net.audited import DIRECTORY
from swarm.sovereignty.auditing.audit import audit
from swarm.sovereignty.ledger import DECIDED_BY, Entry, whole
from swarm.sovereignty.permit import Kind
from swarm.vector.grid import Grid

_MASKED_BYTES = 2
"""Bytes of a masked element. The codec of plain updates takes a little more than half of that."""


class Place(StrEnum):
    """Destination of a frame, seen from the sender's region."""

    ABROAD = "to other regions"
    HOME = "inside the region"
    BOOTSTRAP = "to the bootstrap node"
    DIRECTORY = "to the directory"
    ELSEWHERE = "elsewhere"


def masked_wire(
    ledgers: Mapping[str, Path],
    regions: Mapping[str, str],
    grid: Grid,
    circles: Mapping[str, tuple[int, ...]],
    ended: Iterable[events.SecureSumEnded],
    kinds: Collection[Kind] = (Kind.UPDATE,),
) -> MaskedWire:
    """Counts the frames that a run of secure sums sent. `ledgers` and `regions` are by peer.

    `kinds` are those that must be masked. Where all regions mask together, a region's sum is one of them.
    """
    sizes: set[int] = set()
    for chunk in range(grid.chunks):
        content = cast(memoryview, bytes(_MASKED_BYTES * grid.length(chunk)))  # encodes as a memoryview does
        sizes |= {len(wire.encode(frame)) for frame in (wire.Part(chunk, content), wire.Sum(chunk, b"\0", content))}
    sent = [(peer, entry) for peer, ledger in ledgers.items() for entry in _sent(ledger)]
    parts = [(peer, entry) for peer, entry in sent if entry.kind in kinds]
    masked = [entry.bytes for _, entry in parts if entry.bytes in sizes]
    return MaskedWire(
        masked_parts=len(masked),
        masked_bytes=sum(masked),
        other_parts=len(parts) - len(masked),
        parts_abroad=sum(regions.get(entry.peer) != regions[peer] for peer, entry in parts),
        self_masks=sum(entry.kind == Kind.MASK for _, entry in sent),
        circles=dict(circles),
        ended=dict(Counter(event.code for event in ended)),
    )


def ledger_digests(peers: Sequence[Peer]) -> dict[str, str]:
    """Hex SHA-256 of each peer's ledger file."""
    return {peer.id: hashlib.sha256(_read(peer.ledger)).hexdigest() for peer in peers}


def what_left(peers: Sequence[Peer], bootstrap_id: str, before: Mapping[str, str]) -> dict[str, Left]:
    """By region, the bytes that its peers sent, and their ledgers now beside the `ledger_digests` of `before`."""
    after, found = ledger_digests(peers), dict[str, Left]()
    for peer in peers:
        places = {other.id: Place.HOME if other.region == peer.region else Place.ABROAD for other in peers}
        places |= {bootstrap_id: Place.BOOTSTRAP, DIRECTORY: Place.DIRECTORY}
        left = found.setdefault(peer.region, Left(by_kind=Counter(), by_place=Counter(), ledgers={}))
        for entry in _sent(peer.ledger):
            left.by_kind[entry.kind] += entry.bytes
            left.by_place[places.get(entry.peer, Place.ELSEWHERE)] += entry.bytes
        seen = audit(peer.ledger, [other.state for other in peers if other is not peer], parse_peer_id(peer.id))
        left.ledgers[peer.id] = LedgerDuring(
            entries=seen.entries, root=seen.root, verdict=seen.verdict, before=before[peer.id], after=after[peer.id]
        )
    return found


def _sent(ledger: Path) -> Iterator[Entry]:
    """The entries of frames. A line that a kill has torn belongs to a frame that did not leave."""
    return (entry for entry in map(whole, _read(ledger).splitlines()) if entry and entry.peer != DECIDED_BY)


def _read(ledger: Path) -> bytes:
    try:
        return ledger.read_bytes()
    except OSError as error:
        raise StateError(f"cannot read the ledger {ledger}: {error.strerror}") from None
