"""Tests `--round best` and the model card's table, on a run of two rounds whose first has the best scores."""

import shutil
from pathlib import Path

import pytest

from peers.provenance.withdrawn import AFFECTED_NOTICE
from peers.tools.export.write import export_final
from swarm.storage.scores import Point, Series, write_scores
from tests.command_line import tapestry
from tests.scoreboards import shared_loss, write_scoreboard
from tests.unit.peers.tools.export.adopted_run import tapestry_json
from tests.unit.peers.tools.lineage.state_folders import OWN_IDENTITY
from tests.unit.peers.tools.lineage.withdrawn_run import LAST_ROUND, OWNER, ROUND_BEFORE_WITHDRAWAL, WithdrawnRun

WRONG_USAGE = 2


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def state(adopted_state: Path, tmp_path: Path) -> Path:
    state = shutil.copytree(adopted_state, tmp_path / "state")
    german = shared_loss({0: 3.0, 1: 2.0, 2: 2.5})
    french = shared_loss({0: 4.0, 1: 3.0, 2: 2.97}, "fr")
    write_scoreboard(state, {"berlin": [german], "bonn": [german], "paris": [french]})
    return state


def read_files(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def score_rows(folder: Path) -> list[str]:
    return [line for line in (folder / "README.md").read_text().splitlines() if line.startswith("| `")]


def test_best_round_is_exported_with_its_reason(state: Path) -> None:
    report = tapestry_json("export", state, "--out", "best", "--round", "best")
    tapestry("export", state, "--out", "first", "--round", 1)

    assert read_files(Path("best")) == read_files(Path("first"))
    assert report["best"]["by"] == "scoreboard"
    assert "20.00% better than round 2" in report["best"]["reason"]
    assert "paris 1.00% worse" in report["best"]["reason"]


def test_sample_takes_the_best_round(state: Path) -> None:
    assert tapestry_json("sample", state, "a", "--max-tokens", 1, "--round", "best")["round"] == 1


@pytest.mark.parametrize(("last_loss", "is_mentioned"), [(2.5, True), (2.01, False)])
def test_plain_export_mentions_only_a_clearly_better_round(state: Path, last_loss: float, is_mentioned: bool) -> None:
    write_scoreboard(state, {"berlin": [shared_loss({0: 3.0, 1: 2.0, 2: last_loss})]})

    report = tapestry_json("export", state, "--out", "model")

    assert report["round"] == 2
    assert ("--round best" in " ".join(report["warnings"])) == is_mentioned


def test_better_round_that_is_gone_is_named(state: Path) -> None:
    shutil.rmtree(state / "results")

    assert "Round 1 was 33.33% better still" in tapestry("export", state, "--out", "model", "--round", "best")


def test_best_round_needs_scores(adopted_state: Path) -> None:
    assert "has no scores" in tapestry("export", adopted_state, "--out", "model", "--round", "best", code=1)


@pytest.mark.parametrize("text", ["worst", "-1", ""])
def test_other_words_for_a_round_are_refused(text: str) -> None:
    assert "neither" in tapestry("export", "state", "--out", "model", "--round", text, code=WRONG_USAGE)


def test_card_has_the_shared_scores_of_its_round_or_an_earlier_one(state: Path) -> None:
    scores = {
        "berlin": [shared_loss({0: 3.0, 2: 2.5})],
        "paris": [shared_loss({0: 4.0, 1: 3.0, 4: 1.0}, "fr")],
        "rome": [shared_loss({3: 1.0}, "it")],
    }
    write_scoreboard(state, scores)
    write_scores(state, [Series(name="not shared", weights=(1,), points=(Point(2, (7.0,)),))])

    output = tapestry("export", state, "--out", "model")

    assert "ask before you publish" in output
    assert score_rows(Path("model")) == [
        "| `berlin` | held-out loss | `de` | lower | 3.000 | 2.500 | -0.500 | -0.510 to -0.490 |",
        "| `paris` | held-out loss | `fr` | lower | 4.000 | 3.000 (round 1) | -1.000 |  |",
    ]


@pytest.mark.parametrize("name", ["`|<img src=x>\n## Use\\", AFFECTED_NOTICE])
def test_name_of_a_score_stays_inside_its_cell(state: Path, name: str) -> None:
    write_scoreboard(state, {"berlin": [shared_loss({0: 3.0}, name, name)]})

    tapestry("export", state, "--out", "model")

    (row,) = score_rows(Path("model"))
    assert (row.count("|"), row.count("`"), row.count("<")) == (9, 6, 0)
    assert AFFECTED_NOTICE not in row


def test_signed_final_model_keeps_its_table_when_later_scores_arrive(state: Path) -> None:
    final = export_final(state, lambda text: None)
    OWN_IDENTITY.save(Path("key"))
    tapestry("lineage", "sign", final, "--identity", "key", "--state", state)

    write_scoreboard(state, {"rome": [shared_loss({2: 1.0})]})
    export_final(state, lambda text: None)

    assert len(score_rows(final)) == 3
    assert tapestry_json("lineage", "verify", final, "--state", state)["coverage"]["weights"]


@pytest.mark.parametrize(("scored_round", "row_count"), [(ROUND_BEFORE_WITHDRAWAL, 1), (LAST_ROUND, 2)])
def test_card_omits_a_report_from_before_a_withdrawal(
    withdrawn_run: WithdrawnRun, scored_round: int, row_count: int
) -> None:
    state = shutil.copytree(withdrawn_run.refused, Path("state"))
    scores = [shared_loss({0: 3.0, scored_round: 2.0})]
    write_scoreboard(state, {OWNER: scores, "other": scores})

    tapestry("export", state, "--out", "model")

    assert len(score_rows(Path("model"))) == row_count
