"""Reports a jump of the held-out loss on this peer's chain, and its end (`swarm.chain.held_out`)."""

from collections.abc import Callable

from swarm import events
from swarm.chain.held_out import Curve, curve_at
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.storage.archive import Archive
from swarm.storage.head import Head


class LossAlarm:
    def __init__(self, run: Run, archive: Archive, sink: Callable[[events.AnyEvent], None]) -> None:
        self._run = run
        self._archive = archive
        self._sink = sink
        self._curve = Curve()
        self._digest = b""
        """Of the last record in the curve."""

    def look(self, head: Head) -> None:
        """Call it whenever the head has moved, also backwards."""
        charter = self._run.charter
        if not (charter.is_clocked and charter.data.corpora) or head.record_digest == self._digest:
            return
        before, last = self._curve.jump, self._archive.committed(head.round)
        if last is not None and last.value.previous == self._digest:
            self._curve = self._curve.after(last.roster)
        else:
            self._curve = curve_at(self._roster, head.round)
        self._digest, jump = head.record_digest, self._curve.jump
        if jump is not None and (before is None or before.good_round != jump.good_round):
            self._sink(
                events.LossJumped(
                    round=jump.round, loss=jump.loss, good_round=jump.good_round, good_loss=jump.good_loss
                )
            )
        elif jump is None and before is not None:
            self._sink(events.LossRecovered(round=head.round))

    def _roster(self, round_number: int) -> Roster | None:
        decided = self._archive.committed(round_number)
        return None if decided is None else decided.roster
