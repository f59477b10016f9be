"""Tests the scoreboard in `tapestry watch`."""

import json
from pathlib import Path

import pytest
from msgspec.structs import replace
from typer.testing import CliRunner

from peers.cli.app import app
from swarm.events.tail import LOG_NAME
from tests.scoreboards import shared_loss, write_scoreboard

MARKUP = "[/red]<script>"


@pytest.fixture
def state(tmp_path: Path) -> Path:
    (tmp_path / LOG_NAME).touch()
    accuracy = replace(shared_loss({0: 0.2, 8: 0.6}, name=MARKUP), higher_is_better=True, is_worse=False)
    scores = {
        "berlin": [shared_loss({0: 3.0, 8: 2.0}), accuracy],
        "madrid": [shared_loss({0: 3.0, 4: 2.0, 8: 2.5}, "es"), shared_loss({0: 3.0, 8: 4.0}, "ca")],
        "paris": [replace(shared_loss({8: 3.0}, "fr"), interval=None)],
    }
    write_scoreboard(tmp_path, scores)
    return tmp_path


def watch(state: Path, *options: str) -> str:
    result = CliRunner().invoke(app, ["watch", "--events", str(state), *options], catch_exceptions=False)
    return result.stdout


def test_text_has_curves_and_one_alarm_for_the_member_who_loses(state: Path) -> None:
    text = watch(state)

    assert text.count("alarm:") == 1
    assert "worse for madrid: its held-out loss (es) went from 2.000 in round 4 to 2.500 in round 8" in text
    assert "██████▁▁▁▁▁▅" in text
    assert MARKUP in text


def test_json_has_each_curve_with_its_trend(state: Path) -> None:
    rows = json.loads(watch(state, "--json"))["scores"]

    assert [row["trend"] for row in rows] == ["better", "better", "past its best", "worse", "unclear"]
    assert rows[0]["curve"] == [[0, 3.0], [8, 2.0]]
