"""The page's figures in `watch` and the dashboard."""

import asyncio
import re
from pathlib import Path

from msgspec.structs import replace
from textual.widgets import DataTable, Sparkline

from peers.tools.page.figures import Figures
from peers.tools.page.markup import INDEX, render_files
from peers.tools.watch.app import WatchApp, as_text
from peers.tools.watch.source import Scene, Source
from swarm.telemetry.seen import Announced, RecordSeen, Remark
from tests.unit.peers.tools.page.sample_runs import HOSTILE_NAMES, make_figures


def scene_of(shown: Figures) -> Scene:
    scene = Scene(lambda: 2.0)
    words = {"region": "world", "member": "open", "phase": "training", "reach": "direct"}
    scene.figures = shown
    for each in shown.credit:
        scene.add(Announced(peer=each.peer, at=1.0, round=shown.round, tokens_per_s=1.0, **words))
    return scene


def test_loss_is_labelled_with_its_round_and_age_as_on_the_page() -> None:
    for rounds, label, words in ((9, "Held-out", "in round 8, from"), (12, "Old held-out", "in round 8; the run is")):
        shown = make_figures(2, rounds)
        text = as_text(scene_of(shown).view, "run")
        page = render_files(shown)[INDEX].decode()
        assert f"{label} loss {shown.loss:.3f} ({words}" in text
        assert label in page
        assert words in page
        assert "of 120\N{NO-BREAK SPACE}B" in text
        assert "Day 38 (of 90" in text


def test_the_alarm_is_that_of_the_newest_records() -> None:
    scene = scene_of(make_figures(2, 900, is_damaged=True))
    scene.add(Remark(subject="held-out loss", at=1.0, text="the observer's"))
    (alarm,) = scene.view.remarks
    assert alarm.startswith("alarm: the held-out loss has jumped")
    assert "--before 889" in alarm
    scene.figures = sound = make_figures(2, 900)
    assert scene.view.remarks == ()
    scene.figures = replace(sound, state="finished", better=sound.curve[1])
    assert "round 4 was better" in as_text(scene.view, "run")
    scene.add(RecordSeen(round=901, attempt=1, leader="", participants=(), votes=(), voters=1, state_digest=""))
    assert scene.view.remarks == ("the observer's",)


def test_checked_credit_and_failed_spot_checks_are_shown() -> None:
    shown = make_figures(8, 900, is_damaged=True)
    labels = re.findall(r"<small>([^<]*)</small><td class=share>", render_files(shown)[INDEX].decode())
    assert (labels[3], labels[6]) == ("unchecked", "fails spot checks")
    assert labels[0] in (
        "94 % checked",
        "95 % checked",
    )
    (alarm,) = (each for each in scene_of(shown).view.remarks if "spot checks" in each)
    assert alarm.startswith("alarm:")
    assert shown.credit[6].peer[-8:] in alarm


def test_the_terminal_shows_names_as_text_and_hides_what_the_run_does_not_use(tmp_path: Path) -> None:
    names = (*HOSTILE_NAMES, "[red]x[/]", "[/]")
    source = Source(None, tmp_path, run_id=None, passport=None, identity=None)
    shown = make_figures(13, 40, names=names)
    source.scene = scene_of(shown)

    async def main() -> None:
        app = WatchApp(source)
        async with app.run_test() as pilot, asyncio.timeout(60):
            while "[red]x[/]" not in app.export_screenshot():
                await pilot.pause(0.05)
            (peers,) = (table for table in app.query(DataTable) if table.display)
            assert " ".join(str(each.label) for each in peers.columns.values()) == "peer name state round tok/s heard"
            assert {*map(str, peers.get_column_at(1))} == {*names}
            assert app.query_one("#loss", Sparkline).data == [point.loss for point in shown.curve]

    asyncio.run(main())
