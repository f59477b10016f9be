"""Shows the demo in a terminal: a live table of the peers, a line for each notable event, and tables of the result."""

from collections.abc import Iterable, Mapping, Sequence
from math import isfinite
from typing import Any

import msgspec
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Column, Table

from peers.demo.findings import average_score, peer_suffix
from peers.demo.peer import PilotPeer
from peers.demo.result import Result
from peers.running.messages import describe_event
from peers.terminal.wrapping import print_line
from swarm import events

_PHASE_AFTER_EVENT: dict[type, str] = {
    events.StateReady: "starting the trainer",
    events.TrainingProgress: "training",
    events.UpdateReady: "meeting the others",
    events.RosterReady: "averaging",
    events.RoundCommitted: "training",
    events.NodeStopped: "done",
}
_PEER_EVENTS = (events.TrainerReady, events.StateReady, events.UpdateDenied, events.PrivacyBudgetSpent)
"""Notable events that concern only the peer that logs them."""
_RUN_EVENTS = (events.RulesInForce, events.RoundAborted, events.RoundEmpty, events.QuorumMissing)
"""Notable events that concern the whole run, and that every peer logs."""
_MAIN_KINDS = ("update", "sum", "result", "state")
"""The kinds of messages that have a column of their own in the traffic table."""


class Screen:
    """The pilot's progress display: lines of text and, on a terminal, a live table of the peers."""

    def __init__(self, console: Console, rounds: int) -> None:
        self._console = console
        self._rounds = rounds
        self._live = Live(console=console, refresh_per_second=4, transient=True)

    def __enter__(self) -> Screen:
        if self._console.is_terminal:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._live.stop()

    def log(self, text: str) -> None:
        """Print a progress message."""
        print_line(self._console, text)

    def log_event(self, peer: PilotPeer, event: events.AnyEvent, *, include_run_events: bool) -> None:
        """Print an event as `tapestry peer` would, if it is a notable one.

        Args:
            include_run_events: Also print events that concern the whole run. All peers report those, so the caller
                sets this for only one of them.
        """
        if isinstance(event, _PEER_EVENTS):
            for text, _ in describe_event(event):
                self.log(f"{peer.region}: {text}")
        elif include_run_events and isinstance(event, _RUN_EVENTS):
            for text, _ in describe_event(event):
                self.log(text)

    def draw(self, peers: Sequence[PilotPeer]) -> None:
        """Update the live table of the peers, if the output is a terminal."""
        if not self._console.is_terminal:
            return

        columns = ["region", "peer", "doing", "round", "loss", "tokens/s", "MB out"]
        if any(peer.find_last_event(events.PrivacySpent) for peer in peers):
            columns.append("ε spent")
        rows = [self._format_row(peer)[: len(columns)] for peer in peers]

        table = _make_table("", columns, rows, text_columns=3)
        table.box = None
        table.pad_edge = False
        table.header_style = "dim"
        self._live.update(table)

    def _format_row(self, peer: PilotPeer) -> list[str]:
        """Return a peer's cells in the live table. The last one is for the optional epsilon column."""
        progress = peer.find_last_event(events.TrainingProgress)
        sent = peer.find_last_event(events.BytesOut)
        spent = peer.find_last_event(events.PrivacySpent)
        return [
            peer.region,
            f"…{peer.id[-6:]}",
            _describe_phase(peer),
            f"{peer.round}/{self._rounds}",
            f"{progress.loss:.3f}" if progress and isfinite(progress.loss) else "-",
            f"{progress.tokens_per_s:,.0f}" if progress else "-",
            f"{sum(sent.by_kind.values()) / 1e6:.2f}" if sent else "-",
            f"{spent.epsilon:.2f}" if spent else "-",
        ]


def result_tables(document: Mapping[str, Any]) -> Group:
    """Return the tables that present the document of `demo --json` to a person. Empty tables are left out."""
    result = msgspec.convert(document, Result)
    tables = (
        _tabulate_scores(result),
        _tabulate_own_models(result),
        _tabulate_traffic(result),
        _tabulate_digests(result),
        _tabulate_privacy_spending(result),
    )
    parts: list[RenderableType] = []
    for table in tables:
        if table.row_count:
            parts += [table, ""]
    return Group(*parts)


def _describe_phase(peer: PilotPeer) -> str:
    """Return what the peer is doing, judging by its latest events."""
    if peer.is_killed:
        return "killed"
    for stamped in reversed(peer.history):
        phase = _PHASE_AFTER_EVENT.get(type(stamped.event))
        if phase is not None:
            return phase
    return "starting"


def _make_table(title: str, columns: Sequence[str], rows: Iterable[Sequence[str]], text_columns: int = 1) -> Table:
    """Return a table whose first `text_columns` columns are aligned left, and whose others are aligned right."""
    headers = [Column(name, justify="left" if index < text_columns else "right") for index, name in enumerate(columns)]
    table = Table(*headers, title=title, title_justify="left")
    for row in rows:
        table.add_row(*row)
    return table


def _tabulate_scores(result: Result) -> Table:
    mean = average_score(result)
    assert mean is not None, "a run that prints its result was scored"

    columns = ["language", "untrained"]
    columns += [f"{region}\nalone" for region in mean.alone]
    if mean.clear is not None:
        columns.append("in the\nclear")
    columns.append("Shared\nBase")

    rows: list[list[str]] = []
    for name, score in (*result.bits_per_byte.items(), ("average", mean)):
        values = (score.untrained, *score.alone.values(), score.clear, score.shared)
        cells = [f"{value:.3f}" for value in values if value is not None]
        rows.append([name, *cells])

    table = _make_table("held-out bits per byte (lower is better)", columns, rows)
    # Set the average, which is the last row, apart from the languages.
    table.rows[-2].end_section = True
    table.rows[-1].style = "bold"
    return table


def _tabulate_own_models(result: Result) -> Table:
    sovereign = result.sovereign
    if sovereign is None:
        return Table()

    models = {region: model for region, model in sovereign.models.items() if model.accepted}
    rows: list[list[str]] = []
    for language, score in sovereign.bits_per_byte.items():
        row = [language, f"{score.base:.3f}", f"{score.shared:.3f}"]
        for region, model in models.items():
            marker = "*" if language in model.own else " "
            row.append(f"{score.sovereign[region]:.3f}{marker}")
        rows.append(row)

    columns = ["language", "base", "Shared\nBase"]
    columns += [f"{region}'s\nown" for region in models]
    return _make_table("own models, held-out bits per byte (*: of its own languages)", columns, rows)


def _tabulate_traffic(result: Result) -> Table:
    rows: list[list[str]] = []
    for peer, bytes_by_kind in result.bytes_sent.items():
        main_bytes = [bytes_by_kind.get(kind, 0) for kind in _MAIN_KINDS]
        total_bytes = sum(bytes_by_kind.values())
        other_bytes = total_bytes - sum(main_bytes)
        megabytes = [f"{size_bytes / 1e6:.2f}" for size_bytes in (*main_bytes, other_bytes, total_bytes)]
        rows.append([f"…{peer[-8:]}{peer_suffix(result, peer)}", result.regions[peer], *megabytes])

    columns = ["peer", "region", *_MAIN_KINDS, "rest", "total"]
    table = _make_table("MB sent, from each peer's own ledger", columns, rows, text_columns=2)
    table.columns[1].no_wrap = True
    return table


def _tabulate_digests(result: Result) -> Table:
    verdict = "all equal" if len(set(result.base_digests.values())) == 1 else "[red]DIFFERENT[/]"
    title = f"Shared Base after {result.rounds_committed} rounds: {verdict}"
    rows = [[f"…{peer[-8:]}", digest] for peer, digest in result.base_digests.items()]
    return _make_table(title, ["peer", "state digest"], rows, text_columns=2)


def _tabulate_privacy_spending(result: Result) -> Table:
    rows: list[list[str]] = []
    if result.privacy is not None:
        for peer, privacy in result.privacy.peers.items():
            spent = privacy.spent
            if spent is not None:
                figures = (f"{spent.epsilon:.3f}", f"{spent.budget:g}", f"{spent.delta:g}", f"{spent.steps:,}")
                rows.append([f"…{peer[-8:]}", privacy.member, spent.unit, *figures])

    columns = ["peer", "member", "for every", "epsilon", "of", "delta", "steps"]
    return _make_table("differential privacy spent, as each peer says", columns, rows, text_columns=3)
