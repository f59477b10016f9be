"""Passes a peer's stored scores through the gate, and tells the owner which of them stay at home."""

from collections import Counter
from pathlib import Path

from swarm import events
from swarm.governance.scoreboard import find_score_fault
from swarm.node.lifecycle.config import NodeConfig
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.permit import Denied
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.score_rules import ScoreSource, ScoreTitle
from swarm.sovereignty.sessions import read_sessions
from swarm.sovereignty.withdrawn import count_withdrawals
from swarm.storage.scores import Series, read_scores


class ScoreRelease:
    """The source of one peer's score reports. Pass every event of its node to `see`."""

    def __init__(self, config: NodeConfig, sink: events.Sink) -> None:
        """Read the state folder, before the node has recorded its new session there."""
        self._state = Path(config.state)
        self._sink = sink
        self._withdrawals = count_withdrawals(self._state)
        self._measured: set[ScoreSource] = set()
        """The scores that the trainer has measured since this node started."""
        self._first_round: int | None = None
        self._has_measured_all = False
        self._withheld: set[events.ScoreWithheld] = set()
        self._is_trainer_ready = False
        self.has_changed = False
        """Whether `release` may have a new result."""

        sessions = read_sessions(self._state)
        has_new_policy = config.has_trainer and bool(sessions) and sessions[-1].policy != config.policy
        has_new_withdrawal = self._withdrawals > 0 and not self._current_series()
        self.is_earlier_report_void = has_new_policy or has_new_withdrawal
        """Whether the last start's scores must be taken back at once, even if the trainer never gets ready."""

    def see(self, event: events.AnyEvent) -> None:
        match event:
            # The gate knows the trainer's isolation only from here on, and would deny everything before.
            case events.TrainerReady():
                self._is_trainer_ready = True
                self.has_changed = True
            case events.BaseScored():
                self._measured.add(_source_of(event))
                if self._first_round is None:
                    self._first_round = event.round
                # A trainer makes all its scores for its first base, before any for a second one.
                self._has_measured_all |= event.round != self._first_round
                self.has_changed = True
            case events.ChainSwitched():
                self.review()
            case _:
                pass

    def review(self) -> None:
        """Have the scores released anew, unless that must wait for the trainer."""
        if self._is_trainer_ready:
            self.has_changed = True

    def release(self, gate: Gate) -> tuple[events.SharedScore, ...]:
        """Return the scores that may leave, once the gate has recorded its decision. Raises `StateError`."""
        self.has_changed = False
        stored = self._current_series()
        # The loss over all data sets comes first, so that it gets the title without a number.
        stored.sort(key=lambda series: bool(series.dataset))
        newest_round = max((series.latest.round for series in stored), default=0)
        answers = gate.check_scores([_source_of(series.latest) for series in stored], round_number=newest_round)

        released: list[events.SharedScore] = []
        titles = Counter[ScoreTitle]()
        for series, answer in zip(stored, answers, strict=True):
            if isinstance(answer, Denied):
                self._report_withheld(series.latest, answer)
                continue
            titles[answer] += 1
            score = _to_shared(series, answer, titles[answer])
            fault = find_score_fault(score)
            if fault:  # The other peers would refuse the whole report.
                self._report_withheld(series.latest, Denied(Reason.OUT_OF_RANGE, fault))
            else:
                released.append(score)
        return tuple(released)

    def _current_series(self) -> list[Series]:
        """Return the stored series, except those that end before a withdrawal or that are no longer measured."""
        stored = [series for series in read_scores(self._state) if series.withdrawals == self._withdrawals]
        # Every member scores the run's corpora for itself, and a rise on one does not mean that this member loses out.
        stored = [series for series in stored if not series.is_corpus]
        if self._has_measured_all:
            return [series for series in stored if _source_of(series.latest) in self._measured]
        return stored

    def _report_withheld(self, score: events.BaseScored, denied: Denied) -> None:
        event = events.ScoreWithheld(name=score.name, dataset=score.dataset, code=denied.code, reason=denied.reason)
        if event not in self._withheld:
            self._withheld.add(event)
            self._sink(event)


def _source_of(score: events.BaseScored) -> ScoreSource:
    return ScoreSource(score.name, score.kind, score.dataset)


def _to_shared(series: Series, title: ScoreTitle, number: int) -> events.SharedScore:
    """Combine a score's numbers with the gate's texts. `number` tells apart the scores that have the same title."""
    latest = series.latest
    return events.SharedScore(
        name=title.name if number == 1 else f"{title.name} {number}",
        kind=title.kind,
        language=title.language,
        higher_is_better=latest.higher_is_better,
        curve=series.curve,
        interval=latest.interval,
        best=latest.best,
        best_round=latest.best_round,
        is_worse=latest.is_worse,
    )
