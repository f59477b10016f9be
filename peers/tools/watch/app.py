"""The terminal interface of `tapestry watch`, a Textual app with a swarm's scores, peers, regions, links and rounds.

It redraws whenever the *scene* changes, which is all that is known about the swarm (`source.py`). `as_text` renders the
same view for logs and pipes, without the links and the older rounds.

A peer *tells* if it reports its own figures to this observer. Traffic is *inside* if it stays within a region, and
*across* if it crosses a border.
"""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from itertools import compress
from statistics import fmean
from typing import ClassVar

from rich.text import Text
from textual.app import App, ComposeResult
from textual.binding import Binding
from textual.containers import Horizontal, VerticalScroll
from textual.widgets import DataTable, Footer, Static

from peers.terminal.figures import format_count, format_duration, format_size
from peers.tools.watch.chart import Chart
from peers.tools.watch.losses import HELD_OUT
from peers.tools.watch.overview import Overview
from peers.tools.watch.scores import SCORE_COLUMNS, score_table
from peers.tools.watch.source import Source
from peers.tools.watch.status import STALLED, TRAINING
from swarm.charter import countries
from swarm.errors import TapestryError
from swarm.telemetry.view import UNPLACED, Links, PeerRow, RegionRow, RoundRow, Totals
from swarm.telemetry.warnings import ALARM
from swarm.text.escaping import printable

MAX_REDRAW_INTERVAL_S = 5.0
"""The longest time between two drawings, since the view shows how long ago each peer was heard."""
MIN_REDRAW_INTERVAL_S = 0.25
_MAX_COUNTRY_NAMES = 2
"""A region with more countries shows their codes, because names would push the figures out of the terminal."""
_MAX_COUNTRY_CODES = 8
"""A region with even more shows only their number."""
_JUST_NOW_S = 8
_STATE_STYLES = {
    "training": "green",
    "ready": "green",
    "auxiliary": "green",
    "joining": "yellow",
    "leaving": "yellow",
    "halted": "red",
    "silent": "bold red",
}
_STATUS_STYLES = {TRAINING: "green", STALLED: "bold white on red"}

_IDENTITY_COLUMNS = ("peer", "name", "member", "region", "state")
PEER_COLUMNS = (*_IDENTITY_COLUMNS, "round", "tok/s", "loss", "isolation", "sent", "refused", "ε", "heard")
REGION_COLUMNS = ("region", "peers", "tok/s", "loss", "inside", "across")
ROUND_COLUMNS = ("round", "record", "votes", "counted", "form", "average", "all", "inside", "across", "base")
SHOWN_ROUNDS = 10
UNKNOWN = "-"


class WatchApp(App[None]):
    """Draws a source's scene until the user leaves or the source fails."""

    CSS = """
    Screen { background: $background; }
    #head { height: auto; padding: 0 1; text-style: bold; }
    #remarks { height: auto; padding: 0 1; color: $text-muted; }
    #charts { height: auto; margin-bottom: 1; }
    DataTable { max-height: 999; margin: 0 1; background: $background; }
    .title { padding: 0 1; color: $text-muted; }
    """
    BINDINGS: ClassVar = [Binding("q", "quit", "Leave"), Binding("ctrl+c", "quit", "Leave", show=False)]
    ENABLE_COMMAND_PALETTE = False

    def __init__(self, source: Source) -> None:
        super().__init__()
        self._source = source
        self._failure: BaseException | None = None

    def raise_failure(self) -> None:
        """Raise the error that ended the source, if any."""
        if self._failure is not None:
            raise self._failure

    def compose(self) -> ComposeResult:
        yield Static(id="head")
        yield Static(id="remarks")
        with Horizontal(id="charts"):
            yield Chart(id="loss")
            yield Chart(id="seconds")
        with VerticalScroll():
            for name in ("scores", "peers", "regions", "links", "rounds"):
                yield Static(name, classes=f"title {name}")
                yield DataTable[Text](id=name, classes=name, cursor_type="none", zebra_stripes=True)
        yield Footer()

    def on_mount(self) -> None:
        self.run_worker(self._watch(), exit_on_error=False)
        self.run_worker(self._keep_drawing())

    async def _watch(self) -> None:
        try:
            await self._source.watch()
        except TapestryError as error:
            self._failure = error
            self.exit()

    async def _keep_drawing(self) -> None:
        scene = self._source.scene
        while True:
            changed = scene.changed.wait_within(MAX_REDRAW_INTERVAL_S)
            self.draw(scene.view)
            await changed
            await asyncio.sleep(MIN_REDRAW_INTERVAL_S)

    def draw(self, view: Overview) -> None:
        """Update every widget from one view."""
        self.query_one("#head", Static).update(headline(view, self._source.name))
        remarks = [Text(text, "bold red" if text.startswith(ALARM) else "") for text in view.remarks]
        self.query_one("#remarks", Static).update(Text("\n").join(remarks))

        self.query_one("#loss", Chart).draw(*_main_loss(view), format_number)
        seconds = [(row.round, row.seconds) for row in view.rounds if row.committed and row.seconds is not None]
        self.query_one("#seconds", Chart).draw("time to average", seconds, format_seconds)

        for name, (columns, rows) in tables(view).items():
            table = self.query_one(f"#{name}", DataTable).clear(columns=True)
            table.add_columns(*map(Text, columns))
            table.add_rows(rows)
            table.styles.height = len(rows) + 2  # with heading and scroll bar; an automatic height can stay at 0
            self.query(f".{name}").set(display=bool(rows))


def _main_loss(view: Overview) -> tuple[str, list[tuple[int, float]]]:
    """Return the title and the points of the one loss curve for which the terminal has room."""
    training = [curve for curve in view.losses if curve.kind != HELD_OUT]
    if not training:
        return "held-out loss", [point for curve in view.losses for point in curve.points]
    losses_by_round: dict[int, list[float]] = {}
    for curve in training:
        for number, loss in curve.points:
            losses_by_round.setdefault(number, []).append(loss)
    return "training loss", [(number, fmean(losses)) for number, losses in sorted(losses_by_round.items())]


def tables(view: Overview) -> dict[str, tuple[list[str], list[list[Text]]]]:
    """Return the columns and rows of each table by its title, without the columns that the run has no use for."""

    def drop_unused(columns: Sequence[str], rows: Iterable[list[Text]]) -> tuple[list[str], list[list[Text]]]:
        is_used = [column not in view.unused for column in columns]
        return list(compress(columns, is_used)), [list(compress(row, is_used)) for row in rows]

    state_styles = _STATE_STYLES
    if view.status.label != TRAINING:  # nothing may look healthy
        state_styles = {state: style for state, style in _STATE_STYLES.items() if style != "green"}
    peer_rows = [peer_cells(row, view.names.get(row.peer, UNKNOWN), state_styles) for row in view.peers]
    region_rows = [] if "regions" in view.unused else [region_cells(row) for row in view.regions]
    round_rows = [round_cells(row) for row in reversed(view.rounds)]
    return {
        "scores": (list(SCORE_COLUMNS), score_table(view.scores)),
        "peers": drop_unused(PEER_COLUMNS, peer_rows),
        "regions": drop_unused(REGION_COLUMNS, region_rows),
        "links": (["from \\ to", *view.link_labels], link_cells(view.links, view.link_labels)),
        "rounds": drop_unused(ROUND_COLUMNS, round_rows),
    }


def headline(view: Overview, name: str) -> Text:
    """Return the figures of the whole swarm in one line, and those of the public page in a second."""
    totals = view.totals
    title = name if view.run is None else view.run.name
    parts = [
        printable(title),
        f"round {view.head}",
        *_count_peers(totals),
        f"{totals.tokens_per_s:,.0f} tokens/s",
    ]
    if totals.reporting_peers and "across" not in view.unused:
        parts.append(f"{format_bytes(totals.inside_bytes)} inside regions")
        parts.append(f"{format_bytes(totals.across_bytes)} across borders")
    if totals.refused:
        parts.append(f"{totals.refused} frames refused")
    if totals.denied:
        parts.append(f"{totals.denied} updates kept back")
    if totals.epsilon is not None:
        parts.append(f"ε {totals.epsilon:.2f} spent at most")

    label, reason = view.status
    progress = [Text(f"{tile.label} {tile.value} ({tile.remark})") for tile in view.tiles]
    if label:
        progress.insert(0, Text(f"{label}: {reason}" if reason else label, _STATUS_STYLES.get(label, "yellow")))
    lines = [Text(" · ".join(parts)), Text(" · ").join(progress)]
    return Text("\n").join(line for line in lines if line)


def _count_peers(totals: Totals) -> list[str]:
    """Return the parts of the headline that count machines. Only those that train are called peers."""
    parts = [f"{totals.live_trainers} of {totals.trainers} peers live"]
    if totals.lost_trainers:
        parts.append(f"peers lost: {totals.lost_trainers}")
    if totals.left_trainers:
        parts.append(f"paused or stopped: {totals.left_trainers}")
    if totals.live_servers:
        parts.append(format_count(totals.live_servers, "server"))
    return parts


def peer_cells(row: PeerRow, name: str, state_styles: dict[str, str]) -> list[Text]:
    """Return a row of the table of peers, in the order of `PEER_COLUMNS`."""
    return [
        Text(row.name),
        Text(name),
        Text(row.member or UNKNOWN),
        Text(row.region),
        Text(row.state, state_styles.get(row.state, "")),
        _right(str(row.round)),
        _right(f"{row.tokens_per_s:,.0f}"),
        _right(format_number(row.loss)),
        Text(row.isolation or UNKNOWN),
        _right(format_bytes(row.sent_bytes) if row.reports_figures else UNKNOWN),
        _right(str(row.refused) if row.reports_figures else UNKNOWN),
        _right(format_number(row.epsilon, 2)),
        _right(format_age(row.seen_s_ago)),
    ]


def region_cells(row: RegionRow) -> list[Text]:
    """Return a row of the table of regions, in the order of `REGION_COLUMNS`."""
    return [
        Text(_region_label(row)),
        _right(f"{row.live_trainers} of {row.trainers}"),
        _right(f"{row.tokens_per_s:,.0f}"),
        _right(format_number(row.loss)),
        _right(format_bytes(row.inside_bytes)),
        _right(format_bytes(row.across_bytes)),
    ]


def _region_label(row: RegionRow) -> str:
    codes = row.jurisdictions
    if not codes:
        return row.name
    if len(codes) <= _MAX_COUNTRY_NAMES:
        return f"{row.name}: {countries.format_countries(codes)}"
    if len(codes) <= _MAX_COUNTRY_CODES:
        return f"{row.name} ({', '.join(codes)})"
    return f"{row.name} ({len(codes)} jurisdictions)"


def link_cells(links: Links, labels: Sequence[str]) -> list[list[Text]]:
    """Return the matrix of traffic between peers, with a row for each peer that has sent something."""
    rows: list[list[Text]] = []
    for sender, sent_bytes in enumerate(links.bytes):
        if any(sent_bytes):
            cells = [_link_cell(links, sender, receiver) for receiver in range(len(sent_bytes))]
            rows.append([Text(labels[sender]), *cells])
    return rows


def _link_cell(links: Links, sender: int, receiver: int) -> Text:
    sent_bytes = links.bytes[sender][receiver]
    if not sent_bytes:
        return _right("")
    crosses_border = links.regions[receiver] not in (links.regions[sender], UNPLACED)
    return Text(format_bytes(sent_bytes), "yellow" if crosses_border else "", justify="right")


def round_cells(row: RoundRow) -> list[Text]:
    """Return a row of the table of rounds, in the order of `ROUND_COLUMNS`."""
    return [
        Text(str(row.round)),
        _record_cell(row),
        _right(UNKNOWN if row.votes is None else f"{row.votes} of {row.voters}"),
        _right(f"{row.counted} of {row.trainers}" if row.peers else UNKNOWN),
        _right(format_seconds(row.form_s)),
        _right(format_seconds(row.reduce_s)),
        _right(format_seconds(row.seconds)),
        _right(format_bytes(row.inside_bytes)),
        _right(format_bytes(row.across_bytes)),
        Text(row.state_digest[:12]),
    ]


def _record_cell(row: RoundRow) -> Text:
    if row.states_differ:
        return Text("bases differ", "bold red")
    if row.rejecting is not None:
        return Text(f"rejected, {row.rejecting:g} to {row.accepting or 0:g}", "yellow")
    if row.is_empty:
        return Text("no updates", "green" if row.verified else "dim")
    if not row.verified:
        return Text("reported" if row.committed else "open", "dim")
    return Text("verified", "green")


def _right(text: str) -> Text:
    return Text(text, justify="right")


def as_text(view: Overview, name: str) -> str:
    """Render the view as plain lines without control characters. `name` is the title until the run's name is known."""
    lines = [*headline(view, name).plain.splitlines(), *view.remarks]
    for title, (columns, rows) in tables(view).items():
        if not rows or title == "links":
            continue
        shown_rows = rows[:SHOWN_ROUNDS] if title == "rounds" else rows
        lines += ["", *_plain_table(columns, shown_rows)]
    return "\n".join(map(printable, lines))


def _plain_table(columns: Sequence[str], rows: Sequence[Sequence[Text]]) -> Iterator[str]:
    """Yield the lines of a table, with each heading aligned like the cells below it."""
    headings = [Text(name, justify=cell.justify) for name, cell in zip(columns, rows[0], strict=True)]
    widths = [max(cell.cell_len for cell in column) for column in zip(headings, *rows, strict=True)]
    for row in (headings, *rows):
        for cell, width in zip(row, widths, strict=True):
            cell.align("right" if cell.justify == "right" else "left", width)
        yield Text("  ").join(row).plain.rstrip()


def format_bytes(count: int | None) -> str:
    """Format a number of bytes that may be unknown."""
    return UNKNOWN if count is None else format_size(count)


def format_number(value: float | None, digits: int = 3) -> str:
    """Format a figure that may be unknown."""
    return UNKNOWN if value is None else f"{value:.{digits}f}"


def format_seconds(value: float | None) -> str:
    """Format a duration that may be unknown, with decimals only if it is short."""
    if value is None:
        return UNKNOWN
    return f"{value:.2f} s" if value < 10 else f"{value:.0f} s"


def format_age(age_s: float | None) -> str:
    """Format the rough time since an event."""
    if age_s is None:
        return UNKNOWN
    return "now" if age_s < _JUST_NOW_S else format_duration(age_s)
