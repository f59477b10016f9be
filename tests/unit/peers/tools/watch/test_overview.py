"""Tests that `tapestry watch` and the dashboard show the same overview of a run as its public page.

`Figures` is what the page computes from the run's records. A `Scene` combines it with live observations into the view
that is shown, whose *remarks* include alarms. In *spot checks*, peers recompute each other's updates.
"""

import asyncio
import re
from pathlib import Path

import pytest
from msgspec.structs import replace
from textual.widgets import DataTable, Sparkline, Static

from peers.tools.page.figures import Figures
from peers.tools.page.markup import INDEX, render_files
from peers.tools.watch.app import WatchApp, as_text
from peers.tools.watch.chart import evenly_spaced
from peers.tools.watch.source import Scene, Source
from swarm.telemetry.seen import Announced, RecordSeen, Remark
from tests.unit.peers.tools.page.sample_runs import FAILING_PEER, HOSTILE_NAMES, UNCHECKED_PEER, make_figures


def make_scene(figures: Figures) -> Scene:
    """Return a scene with these figures, in which all their peers have just announced themselves."""
    scene = Scene(lambda: 2.0)
    scene.figures = figures
    for credit in figures.credit:
        announcement = Announced(
            peer=credit.peer,
            at=1.0,
            round=figures.round,
            tokens_per_s=1.0,
            region="world",
            member="open",
            phase="training",
            reach="direct",
        )
        scene.add(announcement)
    return scene


@pytest.mark.parametrize(
    ("rounds", "label", "explanation"),
    # In both runs, the last round that was scored is round 8.
    [(9, "Held-out", "in round 8, from"), (12, "Old held-out", "in round 8; the run is")],
)
def test_loss_is_labelled_with_its_round_and_age_as_on_the_page(rounds: int, label: str, explanation: str) -> None:
    figures = make_figures(peers=2, rounds=rounds)

    text = as_text(make_scene(figures).view, "run")
    page = render_files(figures)[INDEX].decode()

    assert f"{label} loss {figures.loss:.3f} ({explanation}" in text
    assert label in page
    assert explanation in page
    # The text also has the sample run's planned tokens and days.
    assert "of 120\N{NO-BREAK SPACE}B" in text
    assert "Day 38 (of 90" in text


def test_the_alarm_is_that_of_the_newest_records() -> None:
    # The figures' alarm replaces the live observer's remark on the same subject. Round 888 had the last good loss.
    scene = make_scene(make_figures(peers=2, rounds=900, is_damaged=True))
    scene.add(Remark(subject="held-out loss", at=1.0, text="the observer's"))
    (alarm,) = scene.view.remarks
    assert alarm.startswith("alarm: the held-out loss has jumped")
    assert "--before 889" in alarm

    # Healthy figures silence that remark too.
    healthy = make_figures(peers=2, rounds=900)
    scene.figures = healthy
    assert scene.view.remarks == ()

    # A finished run says if an earlier model was better.
    point_of_round_4 = healthy.curve[1]
    scene.figures = replace(healthy, state="finished", better=point_of_round_4)
    assert "round 4 was better" in as_text(scene.view, "run")

    # Once the observer has seen a later round than the figures, its remark counts again.
    scene.add(RecordSeen(round=901, attempt=1, leader="", participants=(), votes=(), voters=1, state_digest=""))
    assert scene.view.remarks == ("the observer's",)


def test_the_tokens_include_a_round_that_the_page_has_not_read_yet() -> None:
    scene = make_scene(make_figures(peers=2, rounds=9))  # 18 million tokens
    record = RecordSeen(round=10, attempt=1, leader="", participants=(), votes=(), voters=1, state_digest="")

    scene.add(replace(record, counted_tokens=3_000_000))

    assert "Tokens 21\N{NO-BREAK SPACE}M" in as_text(scene.view, "run")


def test_the_page_labels_each_peer_with_the_result_of_its_spot_checks() -> None:
    page = render_files(make_figures(peers=8, rounds=900, is_damaged=True))[INDEX].decode()

    labels = re.findall(r"<small>([^<]*)</small><td class=share>", page)
    assert labels[UNCHECKED_PEER] == "unchecked"
    assert labels[FAILING_PEER] == "fails spot checks"
    assert labels[0] in ("94 % checked", "95 % checked"), "95 % of its tokens, rounded down"


def test_a_peer_that_fails_spot_checks_raises_an_alarm() -> None:
    figures = make_figures(peers=8, rounds=900, is_damaged=True)

    (alarm,) = [remark for remark in make_scene(figures).view.remarks if "spot checks" in remark]

    assert alarm.startswith("alarm:")
    assert figures.credit[FAILING_PEER].peer[-8:] in alarm


def test_the_terminal_shows_names_as_text_and_hides_what_the_run_does_not_use(tmp_path: Path) -> None:
    terminal_markup = "[red]x[/]"
    names = (*HOSTILE_NAMES, terminal_markup, "[/]")
    figures = make_figures(peers=len(names), rounds=40, names=names)
    source = Source(None, tmp_path, run_id=None, passport=None, identity=None)
    source.scene = make_scene(figures)

    async def inspect_app() -> None:
        app = WatchApp(source)
        async with app.run_test() as pilot, asyncio.timeout(60):
            while terminal_markup not in app.export_screenshot():
                await pilot.pause(0.05)

            (peer_table,) = [table for table in app.query(DataTable) if table.display]
            headings = [str(column.label) for column in peer_table.columns.values()]
            assert headings == ["peer", "name", "state", "round", "tok/s", "heard"]
            assert {str(cell) for cell in peer_table.get_column_at(headings.index("name"))} == set(names)
            losses = [point.loss for point in figures.curve]
            assert list(app.query_one("#loss Sparkline", Sparkline).data or ())[::4] == losses  # every fourth round
            scale = str(app.query_one("#loss .scale", Static).render())
            assert scale.split() == [f"{max(losses):.3f}", f"{min(losses):.3f}"]
            assert str(app.query_one("#loss .caption", Static).render()).endswith("rounds 0 to 36")

    asyncio.run(inspect_app())


def test_a_terminal_curve_gives_every_round_the_same_width() -> None:
    assert evenly_spaced([(1, 5.0), (4, 3.0), (5, 2.0)]) == [5.0, 5.0, 5.0, 3.0, 2.0]
    assert evenly_spaced([(7, 5.0)]) == [5.0]
