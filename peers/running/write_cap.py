"""Keeps a shared PC that stores its vectors in files from wearing out its disk.

Every round rewrites part of those files (`swarm.storage.placement`), and only more memory could avoid that. So the peer
rests once it has used up a month's writes. The limit is for a month and not for a day, because each return fills the
files anew, which may itself take a day's share.
"""

from pathlib import Path

from peers.machine import wear
from peers.machine.fit import PlannedPeer
from peers.running.pausing import IdleCause
from peers.terminal.figures import format_size
from swarm import events
from swarm.charter.manifest import Charter
from swarm.errors import StateError
from swarm.node.lifecycle.data_cap import DataCap
from swarm.storage.placement import footprint

_WRITES_FILE = "writes.json"


class WriteCap:
    """Adds up the predicted writes to the files of vectors. It does nothing until `plan` has found them too heavy."""

    def __init__(self, state: Path) -> None:
        self._cap = DataCap(state, wear.MAX_MONTHLY_BYTES, names=(_WRITES_FILE,), overhead=1.0)
        self._round_bytes = 0
        self._start_bytes = 0

    def plan(self, charter: Charter, planned: PlannedPeer) -> None:
        """Take the sizes of the writes from a charter, if the cap applies to this peer."""
        self._round_bytes = self._start_bytes = 0
        if planned.has_write_cap(charter):
            vectors = footprint(charter, planned.needs(charter).placement, has_trainer=planned.setup.has_trainer)
            self._round_bytes = vectors.written_bytes
            self._start_bytes = vectors.file_bytes

    def see(self, event: events.AnyEvent) -> None:
        """Count the writes that an event of the peer stands for."""
        match event:
            case events.RoundCommitted():
                size_bytes = self._round_bytes
            case events.CaughtUp() if event.replayed:
                size_bytes = self._round_bytes * (event.to_round - event.from_round)
            case events.CaughtUp() | events.StateReady():
                size_bytes = self._start_bytes
            case _:
                return
        if size_bytes:
            with self._cap.counting(_WRITES_FILE) as add:
                add(size_bytes)

    def cause(self) -> IdleCause | None:
        """Return the reason to idle, if the writes are used up."""
        if not self._round_bytes:
            return None
        try:
            day = self._cap.resume_date()
        except StateError as error:
            return IdleCause(f"resting: {error}")
        if day is None:
            return None
        size = format_size(self._cap.monthly_bytes)
        reason = f"resting until {day}: a month's {size} of disk writes are used up; add memory, or pass --anyway"
        return IdleCause(reason, until=str(day))
