"""Warns a user whose loop has begun with the same batches as another peer's (`swarm.diloco.first_batches`)."""

from swarm import events
from swarm.chain.roster import Roster
from swarm.identity.peer_id import PeerId


class BatchAlarm:
    """Watches the committed rounds on behalf of the peer `me`, and warns once."""

    def __init__(self, me: PeerId, sink: events.Sink) -> None:
        self._me = me
        self._sink = sink
        self._has_warned = False

    def observe(self, roster: Roster, own_checksum: int) -> None:
        """Compare this peer's checksum with those in a roster."""
        if self._has_warned or not own_checksum:
            return
        others = [
            entry for entry in roster.participants if entry.first_batches == own_checksum and entry.peer != self._me
        ]
        if not others:
            return

        self._has_warned = True
        who = "another peer" if len(others) == 1 else f"{len(others)} other peers"
        text = (
            f"this loop began with the same batches as {who}, so they gain little from each other. Give each peer its "
            "own seed for shuffling and sampling, or its own data"
        )
        self._sink(events.Note(text=text, is_warning=True))
