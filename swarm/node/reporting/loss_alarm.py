"""Tells the user when the run's held-out loss jumps, stalls or recovers, and what it is at the end.

Trainers score each Shared Base on text that nobody trains on, and their scores are part of the commit records.
`swarm.chain.held_out` turns the records into a `Curve`, which has the recent losses and any *alarm*: a jump or a stall,
with the last good round before it. This file follows that curve as the head moves, and emits an event for each change.
"""

from dataclasses import asdict

from swarm import events
from swarm.chain.held_out import Curve, curve_at
from swarm.chain.run import Run
from swarm.storage.head import Head
from swarm.storage.stored_chain import Archive


class LossAlarm:
    """One peer's copy of the loss curve."""

    def __init__(self, run: Run, archive: Archive, sink: events.Sink) -> None:
        self._run = run
        self._archive = archive
        self._sink = sink
        self._curve = Curve()
        self._last_digest = b""
        """The digest of the last record in the curve."""

    def update(self, head: Head) -> None:
        """Bring the curve up to the head and report what has changed. Call this whenever the head moves either way."""
        if not self._run.charter.data.corpora or head.record_digest == self._last_digest:
            return

        previous = self._curve
        last = self._archive.committed(head.round)
        if last is not None and last.value.previous == self._last_digest:
            self._curve = previous.after(last.roster)
        else:
            # The head has skipped rounds or moved to another chain, so the curve has to be rebuilt.
            self._curve = curve_at(self._archive.roster, head.round)
        self._last_digest = head.record_digest

        self._report_alarms(previous, head.round)
        is_finished = 0 < head.rules.last_round <= head.round
        if is_finished and self._curve.recent:
            self._report_final_loss(head)

    def _report_alarms(self, previous: Curve, round_number: int) -> None:
        curve = self._curve
        has_stall_ended = previous.stall and not curve.stall
        if curve.jump is None and (previous.jump or has_stall_ended):
            self._sink(events.LossRecovered(round=round_number))

        for event_type, old_alarm, alarm in (
            (events.LossJumped, previous.jump, curve.jump),
            (events.LossStalled, previous.stall, curve.stall),
        ):
            if alarm is not None and (old_alarm is None or old_alarm.good_round != alarm.good_round):
                self._sink(event_type(**asdict(alarm)))

    def _report_final_loss(self, head: Head) -> None:
        curve = self._curve
        # The last score is the final model's only if the state has not changed since the round that was scored.
        following = self._archive.committed(curve.round + 1)
        is_final = following is not None and following.value.base_digest == head.state_digest
        _, loss = curve.recent[-1]
        self._sink(events.FinalLoss(round=curve.round, loss=loss, is_final=is_final, better=curve.better))
