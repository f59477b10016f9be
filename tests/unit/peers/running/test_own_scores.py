"""A peer's own scores, from the trainer's message to the state folder, the screen and `tapestry status`."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import numpy as np
import pytest

from peers.running.own_scores import HeldOutReport, read_held_out
from swarm import events
from swarm.errors import ModelError
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.reporting.score_release import ScoreRelease
from swarm.node.training.messages import Measured, read_report
from swarm.node.training.own_scores import OwnScores
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.labels import Label
from swarm.sovereignty.policy import DpRules
from swarm.sovereignty.score_rules import ScoreRules
from swarm.sovereignty.uses import Privacy
from swarm.storage.scores import MAX_POINTS, SCORES_NAME, read_scores
from swarm.telemetry.paired import paired_interval
from swarm.telemetry.scores import MAX_SERIES
from tests.unit.peers.running.recorded_screen import RecordedScreen

PIECES = np.array([2.0, 3.0, 4.0, 7.0])


def dataset(name: str, privacy: Privacy = Privacy.LICENCE) -> DataUsed:
    return DataUsed(name=name, label=Label.SOVEREIGN, residency="DE", licence="MIT", uses=(), privacy=privacy)


class ScoringNode:
    """The part of a node that keeps scores, with the events that it has emitted."""

    def __init__(self, state: Path, **settings: Any) -> None:
        self.emitted: list[Any] = []
        self.config = NodeConfig(join=(), state=str(state), **settings)
        self.scores = OwnScores(self.config, self.emitted.append)

    def follow_charter(self, **settings: Any) -> None:
        self.scores.follow_corpora(msgspec.structs.replace(self.config, **settings))

    def record(self, round_number: int, pieces: Sequence[float], **fields: Any) -> None:
        fields = {"name": "manuals", "kind": "loss", "examples": len(pieces), "weights": (1,) * len(pieces)} | fields
        self.scores.record(Measured(round=round_number, pieces=tuple(map(float, pieces)), **fields))


def test_the_interval_covers_the_true_change_nineteen_times_in_twenty() -> None:
    generator = np.random.default_rng(0)
    covered = 0
    for _ in range(1000):
        weights = generator.integers(50, 250, 16)
        before = generator.normal(3, 1, 16)
        after = before + generator.normal(-0.1, 0.5 / np.sqrt(weights))
        low, high = paired_interval(before.tolist(), after.tolist(), weights.tolist())
        covered += low < -0.1 < high

    assert 930 < covered < 970


def test_a_restarted_peer_still_compares_with_the_start(tmp_path: Path) -> None:
    ScoringNode(tmp_path).record(0, PIECES, language="de")
    ScoringNode(tmp_path).record(8, PIECES - [0.9, 1.1, 0.9, 1.1], language="de")

    assert read_held_out(tmp_path).lines == [
        "held-out loss on manuals (de): 4.000 at the start, 3.000 after round 8 (-1.000, 95% interval -1.177 to -0.823)"
    ]


def test_other_examples_start_a_new_comparison_and_the_user_is_told(tmp_path: Path) -> None:
    node = ScoringNode(tmp_path)
    node.record(0, PIECES, sample="a")
    node.record(8, PIECES + 1, sample="b")

    *_, note, score = node.emitted
    assert "the examples have changed" in note.text
    assert (score.start_round, score.interval, score.is_worse) == (8, None, False)


@pytest.mark.parametrize(
    ("change", "higher_is_better", "is_worse"),
    [(0.5, False, True), (0.5, True, False), (-0.5, True, True), (0.01, False, False), ([3, -1, 1, -1], False, False)],
)
def test_only_a_clear_decline_is_worse(tmp_path: Path, change: Any, higher_is_better: bool, is_worse: bool) -> None:
    node = ScoringNode(tmp_path)
    node.record(0, PIECES, higher_is_better=higher_is_better)
    node.record(1, PIECES + change, higher_is_better=higher_is_better)

    assert node.emitted[-1].is_worse == is_worse


def test_a_single_number_is_worse_only_the_second_time(tmp_path: Path) -> None:
    node = ScoringNode(tmp_path)
    for round_number, value in enumerate([3.0, 2.0, 2.5, 2.5, 2.0]):
        node.record(round_number, [value])

    assert [score.is_worse for score in node.emitted] == [False, False, False, True, False]


def test_a_switch_of_chains_removes_the_scores_of_abandoned_rounds(tmp_path: Path) -> None:
    node = ScoringNode(tmp_path)
    for round_number in (0, 4, 8):
        node.record(round_number, PIECES - round_number / 8)
    node.record(8, PIECES, name="added later")

    rounds = {"fork_round": 5, "from_round": 9, "to_round": 12, "rounds_lost": 4}
    node.scores.see(events.ChainSwitched(**rounds, weight_lost=0, weight_won=0, reason="longer"))
    node.record(9, PIECES)  # the trainer was still scoring this one

    [series] = read_scores(tmp_path)
    assert series.curve == ((0, 4.0), (4, 3.5))


def test_a_long_series_keeps_its_start_its_best_and_round_numbers(tmp_path: Path) -> None:
    node = ScoringNode(tmp_path)
    for round_number in range(300):
        node.record(round_number, [1.0 if round_number == 13 else 2.0])

    [series] = read_scores(tmp_path)
    assert len(series.points) == MAX_POINTS
    assert dict(series.curve).keys() >= {13, 299, *range(0, 300, 8)}


def test_the_stalest_series_makes_room_for_a_new_one(tmp_path: Path) -> None:
    node = ScoringNode(tmp_path)
    for index in range(MAX_SERIES + 1):
        node.record(index, PIECES, name=str(index))

    assert [series.name for series in read_scores(tmp_path)] == [str(index + 1) for index in range(MAX_SERIES)]


def test_removing_a_dataset_ends_each_series_that_may_rest_on_it(tmp_path: Path) -> None:
    node = ScoringNode(tmp_path, data=(dataset("old"), dataset("kept")))
    for name in ("old", "kept", ""):
        node.record(0, PIECES, name=name or "all", dataset=name)

    ScoringNode(tmp_path, has_trainer=False)
    assert len(read_scores(tmp_path)) == 3

    ScoringNode(tmp_path, data=(dataset("kept"),))
    assert [series.name for series in read_scores(tmp_path)] == ["kept"]


def test_a_corpus_keeps_its_history_through_an_amendment_and_a_restart(tmp_path: Path) -> None:
    node = ScoringNode(tmp_path, corpora_bytes=1)
    node.follow_charter(data=(dataset("first"),))
    node.record(0, PIECES, name="total", sample="a")

    node.follow_charter(data=(dataset("first"), dataset("later")))
    node.record(4, PIECES, name="first", dataset="first", sample="a")
    node.record(4, PIECES, name="later", dataset="later", sample="b")
    node.record(4, PIECES, name="total", sample="ab")
    ScoringNode(tmp_path, corpora_bytes=1).follow_charter(data=(dataset("first"), dataset("later")))
    starts = {score.name: score.start_round for score in read_held_out(tmp_path).scores}
    assert starts == {"first": 0, "later": 4, "total": 4}

    node.follow_charter(data=(dataset("first"),))
    node.record(8, PIECES, name="total", sample="a")
    [series] = read_scores(tmp_path)
    assert [point.round for point in series.points] == [0, 4, 8]


def test_a_private_data_set_does_not_pass_for_a_corpus_of_the_same_name(tmp_path: Path) -> None:
    ScoringNode(tmp_path, data=(dataset("de"),)).record(0, PIECES, dataset="de")

    ScoringNode(tmp_path, corpora_bytes=1).follow_charter(data=(dataset("de"),))

    assert not read_scores(tmp_path)


def test_only_the_total_of_several_corpora_is_put_to_the_gate(tmp_path: Path) -> None:
    node = ScoringNode(tmp_path, corpora_bytes=1)
    node.follow_charter(data=(dataset("de"), dataset("en")))
    for name in ("de", "en", ""):
        node.record(0, PIECES, dataset=name)
    gate = Mock(check_scores=lambda sources, round_number: [ScoreRules().check(source) for source in sources])
    withheld: list[Any] = []

    released = ScoreRelease(node.config, withheld.append).release(gate)

    assert [score.name for score in released] == ["held-out loss"]
    assert not withheld


def test_the_loss_on_replay_lasts_as_long_as_its_corpus_and_is_never_the_summary(tmp_path: Path) -> None:
    own_data = (dataset("manuals"),)
    node = ScoringNode(tmp_path, data=own_data)
    node.follow_charter(replay_data=(dataset("replay:web"),))
    node.record(0, PIECES + 1, name="replay:web", dataset="replay:web")
    node.record(4, PIECES, dataset="manuals")

    restarted = ScoringNode(tmp_path, data=own_data)
    restarted.follow_charter(replay_data=(dataset("replay:web"),))
    report = read_held_out(tmp_path)
    assert (len(report.scores), report.now) == (2, PIECES.mean())

    restarted.follow_charter(replay_data=())
    assert [series.name for series in read_scores(tmp_path)] == ["manuals"]


def test_under_differential_privacy_only_unprotected_data_is_scored(tmp_path: Path) -> None:
    node = ScoringNode(
        tmp_path,
        dp=DpRules(epsilon=8.0, noise_multiplier=1.0, max_grad_norm=1.0),
        data=(dataset("trained", Privacy.DP),),
        held_out_data=(dataset("public"), dataset("protected", Privacy.DP)),
    )
    node.follow_charter(replay_data=(dataset("replay:web"),))
    for name in ("", "trained", "protected", "public", "replay:web"):
        node.record(0, PIECES, dataset=name)

    assert [score.dataset for score in node.emitted] == ["public", "replay:web"]


@pytest.mark.parametrize(
    "fields", [{"pieces": []}, {"pieces": [1, 2]}, {"pieces": [1e300]}, {"weights": [0]}, {"name": "\n"}, {"round": -1}]
)
def test_the_node_refuses_a_malformed_score(fields: dict[str, object]) -> None:
    valid = {"t": "Measured", "round": 0, "name": "f1", "examples": 1, "pieces": [0.123456], "weights": [1]}
    assert read_report(msgspec.json.encode(valid)).pieces == (0.1235,)

    with pytest.raises(ModelError):
        read_report(msgspec.json.encode(valid | fields))


def test_a_file_that_is_damaged_anywhere_raises_nothing(tmp_path: Path) -> None:
    node = ScoringNode(tmp_path)
    node.record(0, PIECES)
    node.record(1, PIECES - 1)
    path = tmp_path / SCORES_NAME
    whole = path.read_bytes()

    for offset in range(len(whole)):
        path.write_bytes(whole[:offset])
        assert read_held_out(tmp_path) == HeldOutReport()
        for byte in (b"0", b"\xff"):
            path.write_bytes(whole[:offset] + byte + whole[offset + 1 :])
            assert len(read_held_out(tmp_path).lines) <= 1


def test_the_summary_is_the_loss_on_all_text(tmp_path: Path) -> None:
    node = ScoringNode(tmp_path)
    for name, gain in (("de", 1.0), ("", 0.75), ("fr", 0.5)):
        node.record(0, PIECES, name=name or "all", dataset=name)
        node.record(8, PIECES - gain, name=name or "all", dataset=name)
    node.record(0, [0.25], name="law", kind="exam")

    report = read_held_out(tmp_path)

    assert (report.start, report.now, report.interval) == (4.0, 3.25, (-0.75, -0.75))
    assert report.lines[-1] == "exam law: 25.0% at the start"


def test_the_live_display_shows_a_decline_first_and_markup_as_text(tmp_path: Path) -> None:
    node = ScoringNode(tmp_path)
    for index in range(6):
        node.record(0, PIECES, name=f"[/red]{index}", kind="metric")
    node.record(1, PIECES + 1, name="[/red]5", kind="metric")
    screen = RecordedScreen(tmp_path, is_terminal=True)

    for event in node.emitted:
        screen.see(event)

    lines = [str(line) for line in screen.live_display]
    assert lines[2].startswith("[/red]5: 4.000 at the start, 5.000 after round 1")
    assert lines[2].endswith("worse than 4.000 at the start")
    assert "`tapestry status` shows all 6 scores" in lines
