"""Tells the user when the run's held-out loss jumps, stalls or recovers, and what it is at the end.

Trainers score each Shared Base on text that nobody trains on, and their scores are part of the commit records.
`swarm.chain.held_out` turns the records into a `Curve`, which has the recent losses and any *alarm*: a jump or a stall,
with the last good round before it. This file follows that curve as the head moves, and emits an event for each change.

A curve that is rebuilt from a sample of the records has forgotten how noisy the loss is and which stalls were
temporary, and so raises false alarms. The curve is therefore saved, and continued after a restart.
"""

from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

import msgspec

from swarm import events
from swarm.chain.held_out import Curve, extend_curve
from swarm.chain.loss_alarms import StallDetector
from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.storage.disk import read_file, replace_file
from swarm.storage.head import Head
from swarm.storage.stored_chain import Archive

CURVE_NAME = "loss-curve"
_SAVE_EVERY_ROUNDS = 16
_EVEN_SAMPLES = 48
"""A gap of fewer rounds is read in full, so a restart loses nothing although not every round is saved."""


class _History(msgspec.Struct, frozen=True):
    """The curve up to one record. Its file is only a cache, which is ignored if it cannot be read."""

    round: int = 0
    digest: bytes = b""
    curve: Curve = msgspec.field(default_factory=Curve)


class LossAlarm:
    """One peer's copy of the loss curve, which it keeps in `file` if there is one."""

    def __init__(self, run: Run, archive: Archive, sink: events.Sink, file: Path | None) -> None:
        self._run = run
        self._archive = archive
        self._sink = sink
        self._file = file
        self._history = self._load()
        self._saved_round = self._history.round
        self._curve = Curve()
        """The curve whose alarms have been reported. It begins empty, so that a restart repeats a current alarm."""
        self._last_digest = b""
        """The digest of the last record in that curve."""

    def update(self, head: Head) -> None:
        """Bring the curve up to the head and report what has changed. Call this whenever the head moves either way."""
        if not self._run.charter.data.main_corpora or head.record_digest == self._last_digest:
            return

        previous = self._curve
        self._curve = self._curve_at(head)
        self._last_digest = head.record_digest
        self._history = _History(head.round, head.record_digest, self._curve)
        if not 0 <= head.round - self._saved_round < _SAVE_EVERY_ROUNDS:
            self._save()

        self._report_alarms(previous, head.round)
        is_finished = 0 < head.rules.last_round <= head.round
        if is_finished and self._curve.recent:
            self._report_final_loss(head)

    def _curve_at(self, head: Head) -> Curve:
        history = self._history
        last = self._archive.committed(head.round)
        if last is not None and last.value.previous == history.digest:
            return history.curve.after(last.roster)

        known = self._archive.committed(history.round) if history.round <= head.round else None
        if known is None or known.digest != history.digest:
            # The head has moved to another chain. Its losses are others, but the swarm's habits are the same.
            patient = StallDetector(patience_rounds=history.curve.stall_detector.patience_rounds)
            history = _History(curve=Curve(stall_detector=patient))
        return extend_curve(history.curve, history.round, self._archive.roster, head.round, _EVEN_SAMPLES)

    def _load(self) -> _History:
        if self._file is not None:
            with suppress(StateError, msgspec.DecodeError, UnicodeDecodeError):
                return msgspec.msgpack.decode(read_file(self._file) or b"", type=_History)
        return _History()

    def _save(self) -> None:
        self._saved_round = self._history.round
        if self._file is not None:
            with suppress(StateError):  # A full disk is reported elsewhere, and the alarms work without the file.
                replace_file(self._file, [msgspec.msgpack.encode(self._history)])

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
