"""Reads a peer's own statements from its joins on record. Other peers hold them, so it cannot take them back."""

from contextlib import suppress

from swarm.chain.records import LoadRecord, value_in
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.sovereignty.privacy import Spent


def newest_spending(load_record: LoadRecord, head: int, peer: PeerId) -> Spent | None:
    """The privacy spending that `peer` stated last, up to round `head`; None if it never stated any.

    Missing and damaged records are skipped.
    """
    for round_number in range(head, 0, -1):
        with suppress(ProtocolError):
            joins = wire.decode(value_in(load_record(round_number) or b"").roster.payload, wire.Roster).joins
            mine = next((sealed for sealed in joins if sealed.author == peer), None)
            if mine is not None and (stated := wire.decode(mine.payload, wire.Join).privacy) is not None:
                return stated
    return None
