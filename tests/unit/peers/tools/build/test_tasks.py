"""Evaluation tasks in a build's quality check: their limits, the policy for their data, and a sandboxed stage."""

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
from tests.unit.peers.tools.build.command_line import tapestry_build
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


def recipe_with(folder: Path, task: str, more: str = "") -> Path:
    (folder / "recipe.toml").write_text(f'{ONE_STAGE_RECIPE}[[gate.tasks]]\ntask = "{task}"\n{more}')
    return folder / "recipe.toml"


def test_every_limit_is_judged_and_a_missing_result_blocks() -> None:
    def reasons(*scores: TaskScore, **limits: float) -> str:
        evaluation = Evaluation(languages=(), canaries=(), tasks=scores)
        return "; ".join(refusal_reasons(evaluation, (), 0, Limits(tasks=(TaskLimits(task="exam.jsonl", **limits),))))

    assert reasons(SCORE) == reasons(SCORE, at_least=0.7, at_most=0.7, max_worsening=0.1) == ""
    for key, limit in (("at_least", 0.71), ("at_most", 0.69), ("max_worsening", 0.09)):
        assert reasons(SCORE, **{key: limit}).endswith(f"({key})")
    lower = msgspec.structs.replace(SCORE, higher_is_better=False)
    assert not reasons(lower, max_worsening=-0.1)
    assert reasons(lower, max_worsening=-0.11)
    assert reasons() == "no result on the task exam.jsonl"


def test_the_card_names_open_tasks_alone() -> None:
    scores = (SCORE, msgspec.structs.replace(SCORE, name="quiz", is_open=True))
    card = model_card(
        make_manifest(make_stage(evaluation=msgspec.structs.replace(make_stage().evaluation, tasks=scores))), "m"
    )
    assert "exam " not in card
    assert "| quiz | acc, higher is better | 90 | 0.800 | 0.700 ± 0.050 |" in card


def test_task_paths_are_relative_to_the_recipe_and_validated(tmp_path: Path) -> None:
    (tmp_path / "exam.jsonl").touch()
    (asked,) = read_recipe(recipe_with(tmp_path, "exam.jsonl", "max_worsening = -0.1"))
    assert asked.limits.tasks == (TaskLimits(task=str(tmp_path / "exam.jsonl"), max_worsening=-0.1),)
    for task, more, said in (
        ("hellaswag", "", "no network"),
        ("exam.jsonl", "limit = 0", "limit is 0"),
        ("exam.jsonl", "at_least = nan", "at_least is nan"),
    ):
        with pytest.raises(DataError, match=said):
            read_recipe(recipe_with(tmp_path, task, more))


def test_the_policy_decides_on_a_task_before_anything_trains(state: Path, member: MemberData, tmp_path: Path) -> None:
    def refusal(task: str) -> str:
        return " ".join(tapestry_build("run", tmp_path / "b", "--recipe", recipe_with(tmp_path, task), code=1).split())

    exam = member.add_rows("exam", "exam.jsonl", EXAM_ROWS)
    tapestry_build("new", tmp_path / "b", "--base", state, "--data", member.folder, "--jurisdiction", "DE")
    assert "exam is not for evaluation" in refusal("data/exam.jsonl")
    member.change("exam", uses=["evaluation"], label="sovereign", residency="FR")
    assert "[outside_residency]" in refusal("data/exam.jsonl")
    member.change(PRIVATE_NOTES, files=["notes.txt", "exam.jsonl"], uses=["sovereign-build", "evaluation"])
    member.policy.pop("exam")
    member.write_policy()
    assert "a stage trains on" in refusal("data/exam.jsonl")
    (tmp_path / "exam.jsonl").write_bytes(exam.read_bytes())
    assert "has no label" in refusal("exam.jsonl")
    for more, said in (
        ("doc_to_text: !function own.text\n", "runs no code"),
        ("dataset_path: acme/exam\n", "no network"),
    ):
        assert said in refusal(write_quiz_task(tmp_path / "exam.jsonl", more).name)
    assert not list((tmp_path / "b" / "work").glob("1-*"))


@pytest.fixture
def build(state: Path, member: MemberData, tmp_path: Path) -> Path:
    write_quiz_task(member.add_rows("exam", "exam.jsonl", EXAM_ROWS, uses=["evaluation"], label="private"))
    tapestry_build("new", tmp_path / "b", "--base", state, "--data", member.folder, "--jurisdiction", "DE")
    return tmp_path / "b"


@LAB  # test_end_to_end.py has a file of questions
def test_a_stage_is_scored_on_a_task_in_the_sandbox(build: Path, member: MemberData) -> None:
    recipe = recipe_with(build.parent, "data/quiz.yaml", 'metric = "acc_norm"\nnum_fewshot = 1\nmax_worsening = 1.0')
    (shown,) = json.loads(tapestry_build("run", build, "--recipe", recipe, "--json"))["stages"]
    (score,) = read_manifest(build).stages[0].evaluation.tasks
    assert shown["isolation"] != NONE
    assert (score.metric, score.examples) == ("acc_norm", len(EXAM_ROWS))
    for folder, value in (("base", score.base), ("model", score.after)):
        alone = tapestry_json(
            "eval", build / folder, "--tasks", member.folder, "--num-fewshot", 1, "--jurisdiction", "DE"
        )
        assert alone["tasks"][1]["value"] == value
    assert "| (not named) | acc_norm" in (build / "model" / "README.md").read_text()
    assert f"quiz acc_norm {score.after:.3f}" in tapestry_build("show", build)


@LAB
def test_failed_task_refuses_a_stage_and_later_stages_are_scored_on_it(build: Path) -> None:
    def run(more: str, code: int) -> str:
        recipe = recipe_with(build.parent, "data/exam.jsonl", more)
        result = CliRunner().invoke(app, ["build", "run", str(build), "--recipe", str(recipe)])
        assert result.exit_code == code, result.output
        return " ".join(result.stderr.split())

    said = run('metric = "f1"', 1)
    assert "take acc or acc_norm" in said
    assert "step" not in said
    assert "at least 1.5 is needed" in run("at_least = 1.5", 1)
    assert read_manifest(build).result is None
    assert "standard" in run("at_most = 1.0", 0), "the table of tasks"
    assert json.loads(tapestry_build("evaluate", build, "--json"))["evaluation"]["tasks"][0]["name"] == "exam"
    tapestry_build("cpt", build, "--data", PRIVATE_NOTES, "--steps", 2, "--sequence-length", 64)
    first, second = (each.evaluation.tasks[0] for each in read_manifest(build).stages)
    assert second.before == first.after
