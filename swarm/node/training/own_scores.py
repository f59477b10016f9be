"""Adds the trainer's scores to the series in the state folder, and reports each as an event. Nothing is sent here."""

from contextlib import suppress
from pathlib import Path

from swarm import events
from swarm.errors import StateError
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.training.messages import Measured
from swarm.sovereignty.uses import Privacy
from swarm.sovereignty.withdrawn import count_withdrawals
from swarm.storage.scores import Point, Series, read_scores, write_scores
from swarm.telemetry.scores import MAX_SERIES, title_of


def _key_of(series: Series) -> tuple[str, str, str]:
    return series.kind, series.name, series.dataset


class OwnScores:
    """This peer's series of scores. Pass every event of its node to `see`."""

    def __init__(self, config: NodeConfig, sink: events.Sink) -> None:
        self._config = config
        self._state = Path(config.state)
        self._sink = sink
        self._datasets = frozenset(data.name for data in (*config.data, *config.held_out_data))
        self._corpora: frozenset[str] | None = None
        """The names of the run's corpora that this peer trains on, or None until the charter is known."""
        self._withdrawals = count_withdrawals(self._state)
        self._skipped_rounds = range(0)
        """Rounds that the last switch of chains has jumped over. A late score of one is of the abandoned chain."""

        self._series = {_key_of(series): series for series in read_scores(self._state)}
        self._forget_removed_data()

    def follow_corpora(self, config: NodeConfig) -> None:
        """Take note of the run's corpora in a config that the charter has completed, and forget all others."""
        corpora = config.data if config.corpora_bytes else config.replay_data
        self._corpora = frozenset(corpus.name for corpus in corpora)
        self._forget_removed_data()

    def record(self, message: Measured) -> None:
        """Store and report a score of the trainer."""
        if message.round in self._skipped_rounds or not self._is_acceptable(message):
            return
        series = Series(
            name=message.name,
            kind=message.kind,
            language=message.language,
            dataset=message.dataset,
            is_corpus=message.dataset in (self._corpora or ()),
            higher_is_better=message.higher_is_better,
            sample=message.sample,
            possible_datasets=frozenset() if message.dataset else self._datasets,
            withdrawals=self._withdrawals,
            examples=message.examples,
            weights=message.weights,
            points=(Point(message.round, message.pieces),),
        )
        key = _key_of(series)
        if self._config.corpora_bytes:
            self._rename_predecessor(series)
        earlier = self._series.get(key)
        if earlier is not None and series.has_same_sample(earlier):
            series = series.after(earlier)
        elif earlier is not None:
            text = f"{title_of(series.latest)}: the examples have changed, so the comparison starts again from here"
            self._sink(events.Note(text=text, is_warning=True))

        if key not in self._series and len(self._series) >= MAX_SERIES:
            stalest = min(self._series, key=lambda other: self._series[other].points[-1].round)
            del self._series[stalest]
        self._series[key] = series
        self._save()
        self._sink(series.latest)

    def see(self, event: events.AnyEvent) -> None:
        """Forget the scores of rounds that the run has abandoned."""
        if not isinstance(event, events.ChainSwitched):
            return
        self._skipped_rounds = range(event.fork_round + 1, event.to_round)
        if self._series:
            shortened = {key: series.up_to(event.fork_round) for key, series in self._series.items()}
            self._series = {key: series for key, series in shortened.items() if series is not None}
            self._save()

    def _rename_predecessor(self, series: Series) -> None:
        """Keep a corpus's history when others come or go. While it is the only one, it is scored as the total."""
        for key, other in list(self._series.items()):
            if series.sample and series.has_same_sample(other) and bool(series.dataset) != bool(other.dataset):
                self._series[_key_of(series)] = self._series.pop(key)

    def _forget_removed_data(self) -> None:
        kept = {key: series for key, series in self._series.items() if not self._is_of_removed_data(series)}
        if len(kept) < len(self._series):
            self._series = kept
            self._save()

    def _is_acceptable(self, message: Measured) -> bool:
        """Return whether the node may know a score. No privacy budget accounts for one on protected examples."""
        if self._config.dp is None:
            return True
        unprotected = {data.name for data in self._config.held_out_data if data.privacy is not Privacy.DP}
        return message.dataset in unprotected.union(self._corpora or ())

    def _is_of_removed_data(self, series: Series) -> bool:
        """Return whether a series may rest on data that is gone, so that today's policy cannot decide about it."""
        if not series.dataset and series.withdrawals != self._withdrawals:
            return True
        if not self._config.has_trainer:  # Such a start names no data, although its owner has removed none.
            return False
        if series.is_corpus:
            return self._corpora is not None and series.dataset not in self._corpora
        needed = {series.dataset} if series.dataset else series.possible_datasets
        return not needed <= self._datasets

    def _save(self) -> None:
        with suppress(StateError):  # The rounds report a full disk, and the next score saves all series again.
            write_scores(self._state, list(self._series.values()))
