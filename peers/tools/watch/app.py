"""The terminal view of a swarm: figures, peers, regions, links and rounds. Draws again when the scene changes.

`as_text` is the same view for logs and pipes, without its links and older rounds.
"""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from itertools import compress
from typing import ClassVar

from rich.text import Text
from textual.app import App, ComposeResult
from textual.binding import Binding
from textual.containers import Horizontal, VerticalScroll
from textual.widgets import DataTable, Footer, Sparkline, Static

from peers.terminal.figures import format_duration, format_size
from peers.tools.watch.overview import Overview
from peers.tools.watch.source import Source
from swarm.charter import countries
from swarm.errors import TapestryError
from swarm.telemetry.view import UNPLACED, Links, PeerRow, RegionRow, RoundRow
from swarm.telemetry.warnings import ALARM
from swarm.text.escaping import printable

DRAWN_EVERY_S = 5.0
"""Longest time between two drawings: the view shows how long ago each peer was heard."""
MIN_BETWEEN_S = 0.25
_MAX_NAMED = 2
"""More countries' names would push the figures out of a terminal."""
_MAX_CODES = 8
"""A region with more jurisdictions shows only their number."""
_STYLES = {
    "training": "green",
    "ready": "green",
    "auxiliary": "green",
    "joining": "yellow",
    "leaving": "yellow",
    "silent": "bold red",
}

_WHO = ("peer", "name", "member", "region", "state")
PEER_COLUMNS = (*_WHO, "round", "tok/s", "loss", "isolation", "sent", "refused", "ε", "heard")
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
    #charts { height: 3; }
    #charts Static { width: auto; padding: 0 1; height: 1; }
    Sparkline { width: 1fr; height: 2; margin: 0 1; }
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
        """Raises the error that ended the source, if any."""
        if self._failure is not None:
            raise self._failure

    def compose(self) -> ComposeResult:
        yield Static(id="head")
        yield Static(id="remarks")
        with Horizontal(id="charts"):
            yield Static(id="loss-title", classes="title")
            yield Sparkline([], id="loss")
            yield Static("seconds per round", classes="title")
            yield Sparkline([], id="seconds")
        with VerticalScroll():
            for name in ("peers", "regions", "links", "rounds"):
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
            changed = scene.changed.wait_within(DRAWN_EVERY_S)
            self.draw(scene.view)
            await changed
            await asyncio.sleep(MIN_BETWEEN_S)

    def draw(self, view: Overview) -> None:
        """Shows one view."""
        self.query_one("#head", Static).update(headline(view, self._source.name))
        self.query_one("#remarks", Static).update(
            Text("\n").join(Text(text, "bold red" if text.startswith(ALARM) else "") for text in view.remarks)
        )
        rounds = [row for row in view.rounds if row.committed]
        losses = [sum(row.loss.values()) / len(row.loss) for row in rounds if row.loss]
        self.query_one("#loss-title", Static).update("held-out loss" if view.curve else "training loss")
        self.query_one("#loss", Sparkline).data = [point.loss for point in view.curve] or losses
        self.query_one("#charts").display = bool(rounds or view.curve)
        self.query_one("#seconds", Sparkline).data = [row.seconds for row in rounds if row.seconds is not None]
        for name, (columns, rows) in tables(view).items():
            table = self.query_one(f"#{name}", DataTable).clear(columns=True)
            table.add_columns(*map(Text, columns))
            table.add_rows(rows)
            table.styles.height = len(rows) + 2  # with head and scroll bar; an automatic height can stay at 0
            self.query(f".{name}").set(display=bool(rows))


def tables(view: Overview) -> dict[str, tuple[list[str], list[list[Text]]]]:
    """The columns and rows of each table, as far as the run uses them."""

    def used(columns: Sequence[str], rows: Iterable[list[Text]]) -> tuple[list[str], list[list[Text]]]:
        kept = [column not in view.unused for column in columns]
        return [*compress(columns, kept)], [[*compress(row, kept)] for row in rows]

    return {
        "peers": used(PEER_COLUMNS, (peer_cells(row, view.names.get(row.peer, UNKNOWN)) for row in view.peers)),
        "regions": used(REGION_COLUMNS, () if "regions" in view.unused else map(region_cells, view.regions)),
        "links": (["from \\ to", *view.links.names], link_cells(view.links)),
        "rounds": used(ROUND_COLUMNS, map(round_cells, reversed(view.rounds))),
    }


def headline(view: Overview, name: str) -> Text:
    """The figures of the whole swarm in one line, and those of the page in a second."""
    totals = view.totals
    title = name if view.run is None else view.run.name
    parts = [
        printable(title),
        f"round {view.head}",
        f"{totals.live} of {totals.peers} peers live",
        f"{totals.tokens_per_s:,.0f} tokens/s",
    ]
    if totals.telling and "across" not in view.unused:
        parts += [
            f"{format_bytes(totals.inside_bytes)} inside regions",
            f"{format_bytes(totals.across_bytes)} across borders",
        ]
    if totals.refused:
        parts.append(f"{totals.refused} frames refused")
    if totals.lost:
        parts.append(f"peers lost: {totals.lost}")
    if totals.denied:
        parts.append(f"{totals.denied} updates kept back")
    if totals.epsilon is not None:
        parts.append(f"ε {totals.epsilon:.2f} spent at most")
    progress = view.state.title() + "".join(f" · {label} {value} ({more})" for label, value, more, _ in view.tiles)
    return Text(f"{' · '.join(parts)}\n{progress}".rstrip())


def peer_cells(row: PeerRow, name: str) -> list[Text]:
    """A row of the table of peers."""
    words = [row.name, name, row.member or UNKNOWN, row.region]
    numbers = [str(row.round), f"{row.tokens_per_s:,.0f}", format_number(row.loss)]
    told = [format_bytes(row.sent_bytes), str(row.refused)] if row.tells else [UNKNOWN, UNKNOWN]
    rest = [*told, format_number(row.epsilon, 2), format_age(row.seen_s_ago)]
    state = Text(row.state, _STYLES.get(row.state, ""))
    return [*map(Text, words), state, *map(_right, numbers), Text(row.isolation or UNKNOWN), *map(_right, rest)]


def region_cells(row: RegionRow) -> list[Text]:
    """A row of the table of regions."""
    codes = row.jurisdictions
    listed = ", ".join(codes) if len(codes) <= _MAX_CODES else f"{len(codes)} jurisdictions"
    where = f"{row.name} ({listed})" if codes else row.name
    if 0 < len(codes) <= _MAX_NAMED:
        where = f"{row.name}: {countries.listed(codes)}"
    numbers = [f"{row.live} of {row.peers}", f"{row.tokens_per_s:,.0f}", format_number(row.loss)]
    return [Text(where), *map(_right, [*numbers, format_bytes(row.inside_bytes), format_bytes(row.across_bytes)])]


def link_cells(links: Links) -> list[list[Text]]:
    """The matrix of links, with a row for each peer that has sent something."""
    return [
        [Text(links.names[source]), *(_link(links, source, target) for target in range(len(row)))]
        for source, row in enumerate(links.bytes)
        if any(row)
    ]


def _link(links: Links, source: int, target: int) -> Text:
    count = links.bytes[source][target]
    regions = links.regions[source], links.regions[target]
    is_across = count > 0 and regions[0] != regions[1] and regions[1] != UNPLACED
    return Text(format_bytes(count) if count else "", "yellow" if is_across else "", justify="right")


def round_cells(row: RoundRow) -> list[Text]:
    """A row of the table of rounds."""
    record = Text("verified", "green")
    if row.apart:
        record = Text("bases differ", "bold red")
    elif row.rejecting is not None:
        record = Text(f"rejected, {row.rejecting:g} to {row.accepting or 0:g}", "yellow")
    elif row.is_empty:
        record = Text("no updates", "green" if row.verified else "dim")
    elif not row.verified:
        record = Text("reported" if row.committed else "open", "dim")
    votes = UNKNOWN if row.votes is None else f"{row.votes} of {row.voters}"
    counted = f"{row.counted} of {row.peers}" if row.peers else UNKNOWN
    numbers = [votes, counted, format_seconds(row.form_s), format_seconds(row.reduce_s), format_seconds(row.seconds)]
    traffic = [format_bytes(row.inside_bytes), format_bytes(row.across_bytes)]
    return [Text(str(row.round)), record, *map(_right, numbers + traffic), Text(row.state_digest[:12])]


def _right(text: str) -> Text:
    return Text(text, justify="right")


def as_text(view: Overview, name: str) -> str:
    """The view in lines without control characters. `name` stands in for the run's, if that is unknown."""
    lines = [*headline(view, name).plain.splitlines(), *view.remarks]
    for title, (columns, rows) in tables(view).items():
        if rows and title != "links":
            lines += ["", *_table(columns, rows[:SHOWN_ROUNDS] if title == "rounds" else rows)]
    return "\n".join(map(printable, lines))


def _table(columns: Sequence[str], rows: Sequence[Sequence[Text]]) -> Iterator[str]:
    """The rows below their heads, which are aligned like the cells."""
    heads = [Text(name, justify=cell.justify) for name, cell in zip(columns, rows[0], strict=True)]
    widths = [max(cell.cell_len for cell in column) for column in zip(heads, *rows, strict=True)]
    for row in (heads, *rows):
        for cell, width in zip(row, widths, strict=True):
            cell.align("right" if cell.justify == "right" else "left", width)
        yield Text("  ").join(row).plain.rstrip()


def format_bytes(count: int | None) -> str:
    return UNKNOWN if count is None else format_size(count)


def format_number(value: float | None, digits: int = 3) -> str:
    return UNKNOWN if value is None else f"{value:.{digits}f}"


def format_seconds(value: float | None) -> str:
    return UNKNOWN if value is None else f"{value:.2f} s" if value < 10 else f"{value:.0f} s"


def format_age(value: float | None) -> str:
    """Rough time since an event."""
    return UNKNOWN if value is None else "now" if value < 8 else format_duration(value)
