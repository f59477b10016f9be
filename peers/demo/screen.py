"""The pilot in a terminal: a live table of the peers, a line for each notable event, and the result's tables."""

from collections.abc import Iterable, Mapping, Sequence
from math import isfinite
from typing import Any

import msgspec
from rich.console import Console, Group
from rich.live import Live
from rich.table import Column, Table

from peers.demo.findings import average_score, peer_suffix
from peers.demo.peer import PilotPeer
from peers.demo.result import Result
from peers.running.messages import describe_event
from peers.terminal.wrapping import print_line
from swarm import events

_PHASES: dict[type, str] = {
    events.StateReady: "starting the trainer",
    events.TrainingProgress: "training",
    events.UpdateReady: "meeting the others",
    events.RosterReady: "averaging",
    events.RoundCommitted: "training",
    events.NodeStopped: "done",
}
_OF_ONE_PEER = (events.TrainerReady, events.StateReady, events.UpdateDenied, events.PrivacyBudgetSpent)
_OF_THE_RUN = (events.RulesInForce, events.RoundAborted, events.RoundEmpty, events.QuorumMissing)
_MAIN_KINDS = ("update", "sum", "result", "state")


class Screen:
    """A live table on a terminal; plain lines elsewhere."""

    def __init__(self, console: Console, rounds: int) -> None:
        self._console, self._rounds = console, rounds
        self._live = Live(console=console, refresh_per_second=4, transient=True)

    def __enter__(self) -> "Screen":
        if self._console.is_terminal:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._live.stop()

    def say(self, text: str) -> None:
        print_line(self._console, text)

    def tell(self, peer: PilotPeer, event: events.AnyEvent, *, speaks_for_all: bool) -> None:
        """Says a notable event in the words of `tapestry peer`. All peers report those of the run: one is enough."""
        is_own = isinstance(event, _OF_ONE_PEER)
        if is_own or (speaks_for_all and isinstance(event, _OF_THE_RUN)):
            for text, _ in describe_event(event):
                self.say(f"{peer.region}: {text}" if is_own else text)

    def draw(self, peers: Sequence[PilotPeer]) -> None:
        if self._console.is_terminal:
            has_epsilon = any(peer.last(events.PrivacySpent) for peer in peers)
            columns = ["region", "peer", "doing", "round", "loss", "tokens/s", "MB out", *["ε spent"] * has_epsilon]
            table = _table("", columns, (self._row(peer)[: len(columns)] for peer in peers), text_columns=3)
            table.box, table.pad_edge, table.header_style = None, False, "dim"
            self._live.update(table)

    def _row(self, peer: PilotPeer) -> list[str]:
        phases = (_PHASES.get(type(stamped.event)) for stamped in reversed(peer.seen))
        progress = peer.last(events.TrainingProgress)
        out, spent = peer.last(events.BytesOut), peer.last(events.PrivacySpent)
        return [
            peer.region,
            f"…{peer.id[-6:]}",
            "killed" if peer.is_killed else next(filter(None, phases), "starting"),
            f"{peer.round}/{self._rounds}",
            f"{progress.loss:.3f}" if progress and isfinite(progress.loss) else "-",
            f"{progress.tokens_per_s:,.0f}" if progress else "-",
            f"{sum(out.by_kind.values()) / 1e6:.2f}" if out else "-",
            f"{spent.epsilon:.2f}" if spent else "-",
        ]


def result_tables(document: Mapping[str, Any]) -> Group:
    """Tables for people, from the document of `demo --json`."""
    result = msgspec.convert(document, Result)
    tables = (_scores(result), _own_models(result), _bytes(result), _bases(result), _epsilons(result))
    return Group(*(part for table in tables if table.row_count for part in (table, "")))


def _table(title: str, columns: Sequence[str], rows: Iterable[Sequence[str]], text_columns: int = 1) -> Table:
    heads = (Column(name, justify="left" if place < text_columns else "right") for place, name in enumerate(columns))
    table = Table(*heads, title=title, title_justify="left")
    for row in rows:
        table.add_row(*row)
    return table


def _scores(result: Result) -> Table:
    mean = average_score(result)
    assert mean is not None, "a run that prints its result was scored"
    rows: list[list[str]] = []
    for name, score in (*result.bits_per_byte.items(), ("average", mean)):
        values = (score.untrained, *score.alone.values(), score.clear, score.shared)
        rows.append([name, *(f"{value:.3f}" for value in values if value is not None)])
    models = [*(f"{region}\nalone" for region in mean.alone), *["in the\nclear"] * (mean.clear is not None)]
    table = _table("held-out bits per byte (lower is better)", ["language", "untrained", *models, "Shared\nBase"], rows)
    table.rows[-2].end_section, table.rows[-1].style = True, "bold"
    return table


def _own_models(result: Result) -> Table:
    if (own := result.sovereign) is None:
        return Table()
    models = {region: model for region, model in own.models.items() if model.accepted}
    rows = [
        [language, f"{score.base:.3f}", f"{score.shared:.3f}"]
        + [f"{score.sovereign[region]:.3f}{'*' if language in each.own else ' '}" for region, each in models.items()]
        for language, score in own.bits_per_byte.items()
    ]
    columns = ["language", "base", "Shared\nBase", *(f"{region}'s\nown" for region in models)]
    return _table("own models, held-out bits per byte (*: of its own languages)", columns, rows)


def _bytes(result: Result) -> Table:
    rows: list[list[str]] = []
    for peer, by_kind in result.bytes_sent.items():
        main, total = [by_kind.get(kind, 0) for kind in _MAIN_KINDS], sum(by_kind.values())
        sizes = (f"{count / 1e6:.2f}" for count in (*main, total - sum(main), total))
        rows.append([f"…{peer[-8:]}{peer_suffix(result, peer)}", result.regions[peer], *sizes])
    table = _table("MB sent, from each peer's own ledger", ["peer", "region", *_MAIN_KINDS, "rest", "total"], rows, 2)
    table.columns[1].no_wrap = True
    return table


def _bases(result: Result) -> Table:
    equal = "all equal" if len(set(result.base_digests.values())) == 1 else "[red]DIFFERENT[/]"
    rows = ([f"…{peer[-8:]}", digest] for peer, digest in result.base_digests.items())
    return _table(f"Shared Base after {result.rounds_committed} rounds: {equal}", ["peer", "state digest"], rows, 2)


def _epsilons(result: Result) -> Table:
    rows: list[list[str]] = []
    for peer, each in result.privacy.peers.items() if result.privacy else ():
        if (spent := each.spent) is not None:
            figures = (f"{spent.epsilon:.3f}", f"{spent.budget:g}", f"{spent.delta:g}", f"{spent.steps:,}")
            rows.append([f"…{peer[-8:]}", each.member, spent.unit, *figures])
    columns = ["peer", "member", "for every", "epsilon", "of", "delta", "steps"]
    return _table("differential privacy spent, as each peer says", columns, rows, 3)
