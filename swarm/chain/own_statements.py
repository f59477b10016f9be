"""Reads a peer's own statements from its joins on record. Other peers hold them, so it cannot take them back."""

from collections.abc import Callable

from swarm.chain.records import Record, Value
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.sovereignty.privacy import Spent


def newest_spending(load_record: Callable[[int], bytes | None], head: int, peer: PeerId) -> Spent | None:
    """The privacy spending that `peer` stated last, up to round `head`; None if it never stated any.

    Missing and damaged records are skipped.
    """
    for round_number in range(head, 0, -1):
        data = load_record(round_number)
        stated = None if data is None else _stated(data, peer)
        if stated is not None:
            return stated
    return None


def _stated(record: bytes, peer: PeerId) -> Spent | None:
    try:
        value = wire.decode(wire.decode(record, Record).value, Value)
        joins = wire.decode(value.roster.payload, wire.Roster).joins
        mine = next((sealed for sealed in joins if sealed.author == peer), None)
        return None if mine is None else wire.decode(mine.payload, wire.Join).privacy
    except ProtocolError:
        return None
