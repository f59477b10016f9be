"""Tests evaluation tasks in the quality check of a build, in which a member fine-tunes the Shared Base.

The build's *recipe* lists its training stages, and under `[[gate.tasks]]` the tasks with limits on their scores. A task
is a file of questions, or a YAML file of lm-evaluation-harness. Its data is subject to the member's data policy.
"""

import json
from pathlib import Path

import msgspec
import pytest
from typer.testing import CliRunner

from peers.cli.app import app
from peers.tools.build.card import model_card
from peers.tools.build.manifest import read_manifest
from peers.tools.build.quality_check import refusal_reasons
from peers.tools.build.recipe import read_recipe
from peers.tools.build.scores import Evaluation, TaskScore
from peers.tools.build.settings import Limits, TaskLimits
from swarm.errors import DataError
from swarm.sandbox.levels import NONE
from tests.long import LAB
from tests.unit.peers.tools.build.command_line import create_build, expect_build_error, tapestry_build
from tests.unit.peers.tools.build.inputs import PRIVATE_NOTES, MemberData
from tests.unit.peers.tools.build.manifests import make_manifest, make_stage
from tests.unit.peers.tools.build.recipes import ONE_STAGE_RECIPE
from tests.unit.peers.tools.export.adopted_run import tapestry_json
from tests.unit.peers.tools.export.quiz import EXAM_ROWS, write_quiz_task

SCORE = TaskScore(
    number=1,
    name="exam",
    is_open=False,
    metric="acc",
    higher_is_better=True,
    base=0.8,
    before=0.8,
    after=0.7,
    stderr=0.05,
    examples=90,
)
"""On a private exam, a stage has lowered the Shared Base's accuracy of 0.8 to 0.7."""


def write_recipe(folder: Path, task: str, task_settings: str = "") -> Path:
    """Write a recipe of one stage and one task. `task_settings` holds further lines of TOML."""
    recipe = folder / "recipe.toml"
    recipe.write_text(f'{ONE_STAGE_RECIPE}[[gate.tasks]]\ntask = "{task}"\n{task_settings}')
    return recipe


def explain_refusal(scores: tuple[TaskScore, ...], **task_limits: float) -> str:
    """Return why the quality check refuses these scores, or an empty string if it accepts them."""
    evaluation = Evaluation(languages=(), canaries=(), tasks=scores)
    limits = Limits(tasks=(TaskLimits(task="exam.jsonl", **task_limits),))
    return "; ".join(refusal_reasons(evaluation, languages=(), canaries=0, limits=limits))


def test_a_score_passes_without_limits_and_exactly_at_them() -> None:
    assert explain_refusal((SCORE,)) == ""
    assert explain_refusal((SCORE,), at_least=0.7, at_most=0.7, max_worsening=0.1) == ""


@pytest.mark.parametrize(("key", "limit"), [("at_least", 0.71), ("at_most", 0.69), ("max_worsening", 0.09)])
def test_a_score_just_beyond_a_limit_is_refused_with_that_limits_key(key: str, limit: float) -> None:
    assert explain_refusal((SCORE,), **{key: limit}).endswith(f"({key})")


def test_a_negative_worsening_demands_an_improvement() -> None:
    improved_by_a_tenth = msgspec.structs.replace(SCORE, higher_is_better=False)

    assert explain_refusal((improved_by_a_tenth,), max_worsening=-0.1) == ""
    assert explain_refusal((improved_by_a_tenth,), max_worsening=-0.11) != ""


def test_a_task_without_a_score_is_refused() -> None:
    assert explain_refusal(scores=()) == "no result on the task exam.jsonl"


def test_the_card_names_open_tasks_alone() -> None:
    open_score = msgspec.structs.replace(SCORE, name="quiz", is_open=True)
    evaluation = msgspec.structs.replace(make_stage().evaluation, tasks=(SCORE, open_score))

    card = model_card(make_manifest(make_stage(evaluation=evaluation)), "acme-1")

    assert "exam " not in card
    assert "| quiz | acc, higher is better | 90 | 0.800 | 0.700 ± 0.050 |" in card


def test_task_paths_are_relative_to_the_recipe(tmp_path: Path) -> None:
    (tmp_path / "exam.jsonl").touch()

    (stage,) = read_recipe(write_recipe(tmp_path, "exam.jsonl", "max_worsening = -0.1"))

    assert stage.limits.tasks == (TaskLimits(task=str(tmp_path / "exam.jsonl"), max_worsening=-0.1),)


@pytest.mark.parametrize(
    ("task", "task_settings", "message"),
    [
        ("hellaswag", "", "no network"),  # This task would have to be downloaded.
        ("exam.jsonl", "limit = 0", "limit is 0"),
        ("exam.jsonl", "at_least = nan", "at_least is nan"),
    ],
)
def test_an_invalid_task_in_a_recipe_is_refused(task: str, task_settings: str, message: str, tmp_path: Path) -> None:
    (tmp_path / "exam.jsonl").touch()

    with pytest.raises(DataError, match=message):
        read_recipe(write_recipe(tmp_path, task, task_settings))


def expect_task_error(build: Path, task: str) -> str:
    """Run a recipe with this task, which must be refused before its stage begins, and return the message."""
    message = expect_build_error("run", build, "--recipe", write_recipe(build.parent, task))
    assert not list((build / "work").glob("1-*"))
    return " ".join(message.split())


def test_the_policy_decides_on_a_task_before_anything_trains(
    state_folder: Path, member_data: MemberData, tmp_path: Path
) -> None:
    exam = member_data.add_rows("exam", "exam.jsonl", EXAM_ROWS, uses=["sovereign-build"])
    build = create_build(tmp_path / "build", state_folder, member_data.folder)
    assert "exam is not for evaluation" in expect_task_error(build, "data/exam.jsonl")

    # The exam is bound to another country.
    member_data.change("exam", uses=["evaluation"], label="sovereign", residency="FR")
    assert "[outside_residency]" in expect_task_error(build, "data/exam.jsonl")

    # The exam is part of the training data.
    del member_data.policy["exam"]
    member_data.change(PRIVATE_NOTES, files=["notes.txt", "exam.jsonl"], uses=["sovereign-build", "evaluation"])
    assert "a stage trains on" in expect_task_error(build, "data/exam.jsonl")

    # The exam is outside the data folder.
    unlabelled_exam = tmp_path / "exam.jsonl"
    unlabelled_exam.write_bytes(exam.read_bytes())
    assert "has no label" in expect_task_error(build, "exam.jsonl")

    # A YAML task needs its own code, or a download.
    task_with_code = write_quiz_task(unlabelled_exam, "doc_to_text: !function own.text\n")
    assert "runs no code" in expect_task_error(build, task_with_code.name)
    task_on_the_hub = write_quiz_task(unlabelled_exam, "dataset_path: acme/exam\n")
    assert "no network" in expect_task_error(build, task_on_the_hub.name)


@pytest.fixture
def build(state_folder: Path, member_data: MemberData, tmp_path: Path) -> Path:
    """A new build whose data has the private questions `exam.jsonl`, and a task `quiz.yaml` that asks them."""
    exam = member_data.add_rows("exam", "exam.jsonl", EXAM_ROWS, uses=["evaluation"], label="private")
    write_quiz_task(exam)
    return create_build(tmp_path / "build", state_folder, member_data.folder)


@LAB  # test_end_to_end.py covers a plain file of questions on every run.
def test_a_stage_is_scored_on_a_task_in_the_sandbox(build: Path, member_data: MemberData) -> None:
    recipe = write_recipe(build.parent, "data/quiz.yaml", 'metric = "acc_norm"\nnum_fewshot = 1\nmax_worsening = 1.0')

    report = json.loads(tapestry_build("run", build, "--recipe", recipe, "--json"))

    (stage,) = report["stages"]
    (score,) = read_manifest(build).stages[0].evaluation.tasks
    assert stage["isolation"] != NONE
    assert score.metric == "acc_norm"
    assert score.examples == len(EXAM_ROWS)
    assert "| (not named) | acc_norm" in (build / "model" / "README.md").read_text()
    assert f"quiz acc_norm {score.after:.3f}" in tapestry_build("show", build)

    # `tapestry eval` gives the same scores. Its second row is that of acc_norm.
    eval_options = ("--tasks", member_data.folder, "--num-fewshot", 1, "--jurisdiction", "DE")
    assert tapestry_json("eval", build / "base", *eval_options)["tasks"][1]["value"] == score.base
    assert tapestry_json("eval", build / "model", *eval_options)["tasks"][1]["value"] == score.after


def run_with_exam(build: Path, task_settings: str, *, exit_code: int) -> str:
    """Run a recipe that is scored on the exam, and return its progress and errors as one line."""
    recipe = write_recipe(build.parent, "data/exam.jsonl", task_settings)
    result = CliRunner().invoke(app, ["build", "run", str(build), "--recipe", str(recipe)])
    assert result.exit_code == exit_code, result.output
    return " ".join(result.stderr.split())


@LAB
def test_failed_task_refuses_a_stage_and_later_stages_are_scored_on_it(build: Path) -> None:
    # An unknown metric is noticed before the first step.
    output = run_with_exam(build, 'metric = "f1"', exit_code=1)
    assert "take acc or acc_norm" in output
    assert "step" not in output

    # No accuracy can reach 1.5.
    assert "at least 1.5 is needed" in run_with_exam(build, "at_least = 1.5", exit_code=1)
    assert read_manifest(build).result is None

    # Every accuracy is at most 1. The table of tasks has a column for the standard error.
    assert "standard" in run_with_exam(build, "at_most = 1.0", exit_code=0)
    evaluation = json.loads(tapestry_build("evaluate", build, "--json"))["evaluation"]
    assert evaluation["tasks"][0]["name"] == "exam"

    # A stage that is added without a recipe is scored on the same task.
    tapestry_build("cpt", build, "--data", PRIVATE_NOTES, "--steps", 2, "--sequence-length", 64)
    first_stage, second_stage = read_manifest(build).stages
    assert second_stage.evaluation.tasks[0].before == first_stage.evaluation.tasks[0].after
