"""Tests which exams and evaluation data sets a peer accepts, and what its node and its trainer are told of them."""

import re
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import Mock

import pytest
from rich.console import Console

from peers.cli.service import _service_arguments
from peers.data.evaluation import MAX_EXAM_QUESTIONS, MAX_EXAMS, MAX_SETS
from peers.data.handover import TrainerData
from peers.data.shards.encoding import ByteEncoding
from peers.data.shards.manifest import read_manifest
from peers.data.shards.own import create_copy_folder, packed_text
from peers.running.checks import check_ready
from peers.running.evaluation_plan import NO_SCORE_UNDER_DP
from peers.running.local_text import OwnText
from peers.running.options import PeerOptions
from peers.running.screen import Screen
from peers.running.trainer_launch import TrainerLaunch
from swarm.errors import DataError, PolicyError, TapestryError, UsageError
from swarm.node.lifecycle.config import NodeConfig
from tests.unit.peers.data.policies import DataSet, write_policy

DATA = Path("data")
EXAM = DATA / "held/merger.csv"
HEADER = "question,A,B,answer\n"
ROW = "Who buys the bank?,we,they,B\n"
TRAINED = DataSet("docs", "open", "shared-base", ["*.txt"])


class Started(NamedTuple):
    node: NodeConfig
    data: TrainerData
    shown: str


@pytest.fixture(autouse=True)
def data_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Training text, and a private data set for evaluation with some text and an exam."""
    monkeypatch.chdir(tmp_path)
    Path("state").mkdir()
    EXAM.parent.mkdir(parents=True)
    EXAM.write_text(HEADER + ROW)
    (DATA / "a.txt").write_text("for training")
    (DATA / "held/notes.txt").write_text("for scores")
    label_held_data("private")


def label_held_data(label: str, use: str = "evaluation") -> None:
    write_policy(DATA, TRAINED, DataSet("law", label, use, ["held/*"]))


def start(*exams: Path, country: str = "DE") -> Started:
    text = OwnText(PeerOptions(state=Path("state"), exam=list(exams)), DATA)
    screen = Mock(Screen, console=Console(quiet=True))
    config = NodeConfig(join=(), state="state", jurisdiction=country)
    node, training = text.add_to(config, TrainerLaunch(data_files=TrainerData(trained=()), data=DATA), screen)
    return Started(node, training.data_files, str(screen.mock_calls))


def test_private_data_is_scored_without_votes_or_file_names() -> None:
    second_exam = EXAM.with_name("layoffs.csv")
    second_exam.write_text(HEADER + ROW)

    node, data, _ = start(EXAM, second_exam, EXAM.absolute())

    _, second = data.evaluation.exams
    assert re.fullmatch("law [0-9a-f]{4}", second.name)
    assert start(second_exam).data.evaluation.exams == (second,)
    assert [Path(file.name).name for file in data.evaluation.sets[0].files] == ["notes.txt"]
    assert not data.held_out
    assert node.held_out is None
    assert [(used.name, used.files) for used in node.held_out_data] == [("law", 3)]
    assert "merger" not in repr(node)


def test_open_exam_has_its_files_name_and_is_no_text_for_votes() -> None:
    label_held_data("open")

    data = start(EXAM).data

    assert data.evaluation.exams[0].name == "merger"
    assert [Path(file.name).name for file in data.held_out] == ["notes.txt"]


def test_copies_of_private_text_and_of_an_unnamed_exam_are_not_trained_on() -> None:
    (DATA / "copy.txt").write_text("for scores")
    (DATA / "copy.csv").write_text(HEADER + ROW)
    write_policy(DATA, TRAINED._replace(patterns=["*.txt", "*.csv"]), ("law", "private", "evaluation", ["held/*"]))

    folder = packed_text(start().data, create_copy_folder(Path("state"), DATA), ByteEncoding(), "", print, print)

    assert read_manifest(folder).documents == 1


def test_unnamed_exam_is_left_out_with_a_hint() -> None:
    label_held_data("open")

    _, data, shown = start()

    assert "merger" not in repr((data.held_out, data.evaluation))
    assert "only if `join --exam` names it" in shown


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (HEADER, "has no questions"),
        (HEADER + ROW + ROW.replace("B", "C"), '"answer" must be'),
        (HEADER + ROW * (MAX_EXAM_QUESTIONS + 1), "more than 5,000 questions"),
        (HEADER + ("bank " * 10_000 + ROW) * 100, "may have 10,000,000"),
    ],
    ids=["empty", "wrong answer", "too many", "too long"],
)
def test_bad_exam_is_refused_without_quoting_it(content: str, cause: str) -> None:
    EXAM.write_text(content)

    with pytest.raises(DataError, match=cause) as refusal:
        start(EXAM)

    assert "bank" not in str(refusal.value)


@pytest.mark.parametrize(
    ("paths", "cause"),
    [
        (["held/merger.csv"], "did you mean data/held/merger.csv"),
        (["data/held"], "give a file of questions"),
        (["data/held/notes.txt"], "give a file of questions"),
        (["outside.csv"], "has no label: put it into data"),
        ([f"{number}.csv" for number in range(MAX_EXAMS + 1)], "at most 8"),
    ],
)
def test_wrong_path_is_refused(paths: list[str], cause: str) -> None:
    Path("outside.csv").write_text(HEADER + ROW)

    with pytest.raises(TapestryError, match=cause):
        start(*map(Path, paths))


def test_exam_that_would_be_trained_on_is_refused() -> None:
    label_held_data("open", "shared-base")

    with pytest.raises(PolicyError, match="move the exam"):
        start(EXAM)


def test_data_of_another_country_is_not_scored() -> None:
    _, data, shown = start(country="France")

    assert not data.evaluation.sets
    assert "stays in DE, and this peer is in FR" in shown
    with pytest.raises(PolicyError, match="stays in DE"):
        start(EXAM, country="France")


def test_data_under_differential_privacy_is_not_scored() -> None:
    policy = DATA / "policy.toml"
    tables = policy.read_text().replace("uses =", 'privacy = "dp"\nuses =')
    policy.write_text(f"{tables}[dp]\nepsilon = 8.0\nnoise_multiplier = 1.0\nmax_grad_norm = 1.0\n")

    _, data, shown = start()

    assert not data.evaluation.sets
    assert NO_SCORE_UNDER_DP in shown
    with pytest.raises(PolicyError, match='privacy = "dp"'):
        start(EXAM)


def test_data_sets_beyond_the_limit_are_named() -> None:
    names = ["notes", *(f"set{number}" for number in range(MAX_SETS))]
    for name in names:
        (DATA / f"held/{name}.txt").write_text(name)
    write_policy(DATA, TRAINED, *(DataSet(name, "open", "evaluation", [f"held/{name}.txt"]) for name in names))

    _, data, shown = start()

    assert [scored.name for scored in data.evaluation.sets] == names[:MAX_SETS]
    assert f"get a score, and not {names[-1]}" in shown


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ({"trainer": "python train.py", "data": DATA}, "add_metrics"),
        ({"cluster": Path("job")}, "With --cluster, .*tapestry eval"),
        ({"no_trainer": True}, "With --no-trainer, .*tapestry eval"),
        ({}, "Without text of your own, .*tapestry eval"),
        ({"exam": None, "exam_every": 2}, "name one with --exam"),
    ],
)
def test_peer_that_cannot_run_exams_names_a_remedy(options: dict[str, Any], remedy: str) -> None:
    with pytest.raises(UsageError, match=remedy):
        check_ready(PeerOptions(**{"exam": [EXAM]} | options))


def test_service_keeps_the_exams() -> None:
    arguments = set(_service_arguments(PeerOptions(state=Path("state"), exam=[EXAM], exam_every=3)))

    assert {f"--exam={EXAM.absolute()}", "--exam-every=3"} <= arguments
