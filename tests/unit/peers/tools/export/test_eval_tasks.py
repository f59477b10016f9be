"""Tests `tapestry eval --tasks`, which runs lm-evaluation-harness: its scores, its refusals, and its care for privacy.

A task is a plain file of questions (`exam.jsonl`), a YAML file of the harness (`quiz.yaml`, which `write_quiz_task`
writes with some keys overridden), or the name of a built-in task. Each score is also given for the run's initial
weights, under "round0". `exported_model` was trained from `checkpoint`, and `byte_model_state` is a state folder.
"""

import json
import math
import socket
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from huggingface_hub import constants
from transformers import AutoModelForCausalLM, AutoTokenizer

from peers.models import hub
from peers.models.lora.options import Lora
from peers.models.reading import reading_of
from peers.training.exams import exam_context
from swarm.charter import files
from swarm.errors import DataError
from tests.command_line import tapestry
from tests.long import LAB, LONG
from tests.unit.peers.tools.build.inputs import MemberData
from tests.unit.peers.tools.export.adopted_run import ORIGIN, tapestry_json, write_adopted_state_folder
from tests.unit.peers.tools.export.quiz import EXAM_ROWS, SECRET, write_quiz_task
from tests.unit.peers.training.scored_data import make_questions, run_exam

pytestmark = LONG  # The harness takes seconds to import.
WRONG_USAGE = 2
# These overrides turn the quiz into a task that measures the perplexity of the first choice, or that generates text.
PERPLEXITY_TASK = "output_type: loglikelihood\ndoc_to_choice: null\ndoc_to_target: ' {{choices[0]}}'\n"
GENERATION_TASK = "output_type: generate_until\ngeneration_kwargs: {max_gen_toks: 3}\n"


def write_rows(path: Path, rows: list[Any]) -> Path:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


@pytest.fixture
def exam(tmp_path: Path) -> Path:
    """A file of six questions with three choices each, alone in its folder."""
    (tmp_path / "tasks").mkdir()
    return write_rows(tmp_path / "tasks" / "exam.jsonl", EXAM_ROWS)


@pytest.fixture(autouse=True)
def datasets_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """An empty cache of data sets. The hub is replaced by a local port that refuses connections."""
    import datasets.config

    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        endpoint = f"http://127.0.0.1:{closed_port.getsockname()[1]}"
        monkeypatch.setattr(constants, "ENDPOINT", endpoint)
        monkeypatch.setattr(datasets.config, "HF_ENDPOINT", endpoint)
        monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
        yield tmp_path / "cache"


def expect_task_error(model: Path, task: object, *options: object, exit_code: int = 1) -> str:
    """Evaluate a task that must be refused without quoting a question, and return the message as one line."""
    message = tapestry("eval", model, "--tasks", task, *options, code=exit_code)
    assert SECRET not in message
    return " ".join(message.split())


def compute_choice_losses(folder: Path) -> torch.Tensor:
    """Return the loss of each choice in nats, with a row for each question, computed with transformers alone."""
    tokenizer: Any = AutoTokenizer.from_pretrained(folder)
    model: Any = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)

    def compute_loss(question: str, choice: str) -> float:
        question_tokens = len(tokenizer.encode(question))
        ids = torch.tensor(tokenizer.encode(f"{question} {choice}"))
        choice_logits = model(ids[None]).logits[0, question_tokens - 1 : -1]
        return torch.nn.functional.cross_entropy(choice_logits, ids[question_tokens:], reduction="sum").item()

    losses: list[list[float]] = []
    for row in EXAM_ROWS:
        losses.append([compute_loss(row["question"], choice) for choice in row["choices"]])
    return torch.tensor(losses)


def compute_first_choice_perplexity(choice_losses: torch.Tensor) -> float:
    return choice_losses[:, 0].mean().exp().item()


def assert_scores_match_transformers(model: Path, accuracy: dict[str, float], perplexity: dict[str, float]) -> None:
    losses = compute_choice_losses(model)
    right_answers = torch.tensor([row["answer"] for row in EXAM_ROWS])
    is_right = (losses.argmin(dim=1) == right_answers).float()
    assert accuracy["value"] == pytest.approx(is_right.mean().item())
    assert accuracy["stderr"] == pytest.approx(is_right.std().item() / math.sqrt(len(EXAM_ROWS)))
    assert perplexity["value"] == pytest.approx(compute_first_choice_perplexity(losses), rel=1e-3)


def test_questions_and_yaml_get_the_scores_of_plain_transformers(
    exported_model: Path, checkpoint: Path, exam: Path, datasets_cache: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hub_cache = {ORIGIN: checkpoint}
    monkeypatch.setattr(hub, "find_cached_snapshot", hub_cache.get)
    monkeypatch.setattr(socket.socket, "connect", lambda *_: pytest.fail("a local task has used the network"))
    quiz = write_quiz_task(exam, PERPLEXITY_TASK)

    report = tapestry_json("eval", exported_model, "--tasks", f"{exam}, {quiz}")

    scores = {(score["task"], score["metric"]): score for score in report["tasks"]}
    accuracy = scores["exam", "acc"]
    perplexity = scores["quiz", "perplexity"]
    assert_scores_match_transformers(exported_model, accuracy, perplexity)
    assert_scores_match_transformers(checkpoint, accuracy["round0"], perplexity["round0"])
    assert perplexity["value"] != perplexity["round0"]["value"]
    assert not perplexity["higher_is_better"]

    # No copy of the questions is left anywhere.
    assert not datasets_cache.exists()
    assert sorted(path.name for path in exam.parent.iterdir()) == ["exam.jsonl", "quiz.yaml"]


@pytest.mark.parametrize("run", ["adopted_state", pytest.param("byte_model_state", marks=LAB)])
def test_a_peer_gives_an_exam_the_accuracy_of_eval(run: str, exam: Path, request: pytest.FixtureRequest) -> None:
    state = request.getfixturevalue(run)
    folder = Path(tapestry_json("export", state, "--out", exam.with_name("model"))["folder"])
    model: Any = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    reading = reading_of(folder, model.config)
    context = exam_context(files.read(state / "charter.toml").charter)
    questions = make_questions(30)
    questions[0]["passage"] = "the loom " * context

    def accuracy_of_eval() -> float:
        report = tapestry_json("eval", state, "--tasks", exam)
        return next(score["value"] for score in report["tasks"] if score["metric"] == "acc")

    values = run_exam(write_rows(exam, questions), model, reading, context).values

    assert 0 < sum(values) < len(questions)
    assert accuracy_of_eval() == pytest.approx(sum(values) / len(questions))
    # Equal counts could be chance, so both must also have answered the same questions correctly.
    write_rows(exam, [question for question, is_right in zip(questions, values, strict=True) if is_right])
    assert accuracy_of_eval() == 1


def test_an_adapter_gets_the_scores_of_its_merge_beside_the_frozen_model(
    checkpoint: Path, exam: Path, tmp_path: Path
) -> None:
    state = write_adopted_state_folder(tmp_path / "state", checkpoint, Lora(rank=2))
    merged = tmp_path / "merged"
    adapter = tmp_path / "adapter"
    tapestry("export", state, "--out", merged, "--dtype", "float32")
    tapestry("export", state, "--out", adapter, "--format", "peft")
    config = json.loads((adapter / "adapter_config.json").read_text())
    config["base_model_name_or_path"] = str(checkpoint)
    (adapter / "adapter_config.json").write_text(json.dumps(config))

    trained_perplexity = compute_first_choice_perplexity(compute_choice_losses(merged))
    frozen_perplexity = compute_first_choice_perplexity(compute_choice_losses(checkpoint))
    assert trained_perplexity != pytest.approx(frozen_perplexity, rel=1e-3)

    for source in (state, adapter):
        score = tapestry_json("eval", source, "--tasks", write_quiz_task(exam, PERPLEXITY_TASK))["tasks"][0]
        assert score["value"] == pytest.approx(trained_perplexity, rel=1e-4)
        assert score["round0"]["value"] == pytest.approx(frozen_perplexity, rel=1e-4)

    # Both models can also generate text.
    report = tapestry_json("eval", state, "--tasks", write_quiz_task(exam, GENERATION_TASK), "--chat", "--limit", 1)
    (score,) = report["tasks"]
    assert score["metric"] == "exact_match"
    assert score["round0"]


def test_limit_and_fewshot_reach_the_harness_beside_a_scored_text(byte_model_state: Path, exam: Path) -> None:
    task_options = ("--tasks", exam.parent, "--limit", 4, "--num-fewshot", 5)

    report = tapestry_json("eval", byte_model_state, *task_options, "--text", exam, "--field", "question")

    assert len(report["tasks"]) == 2, "an exam has two metrics"
    for score in report["tasks"]:
        assert score["examples"] == 4
        assert score["fewshot"] == 5
    assert report["loss"] > 0
    assert report["warnings"] == [
        "exam: 12 prompts are longer than the context, and lose their beginnings",  # 4 questions with 3 choices
        "exam.jsonl: fields that are not read: 'choices' in 6 rows, 'answer' in 6 rows",
    ]


def test_fewshot_cannot_show_more_than_the_other_questions(byte_model_state: Path, exam: Path) -> None:
    error = expect_task_error(byte_model_state, exam.parent, "--limit", 4, "--num-fewshot", len(EXAM_ROWS))

    assert "5 examples to show" in error


def test_the_table_compares_the_last_round_with_round_0(byte_model_state: Path, exam: Path) -> None:
    output = tapestry("eval", byte_model_state, "--tasks", exam.parent, "--limit", 4, "--num-fewshot", 0)

    heading, first_row = output.splitlines()[1:3]
    assert " ".join(heading.split()).endswith(" round 0 round 2 change")
    assert first_row.count("±") == 2


def test_a_generation_task_runs_through_the_chat_template(byte_model_state: Path, exam: Path) -> None:
    task = write_quiz_task(exam, GENERATION_TASK)

    (score,) = tapestry_json("eval", byte_model_state, "--tasks", task, "--chat", "--limit", 2)["tasks"]

    assert score["metric"] == "exact_match"
    assert score["examples"] == 2


def test_eval_without_anything_to_score_and_chat_without_tasks_are_wrong_usage(
    byte_model_state: Path, exam: Path
) -> None:
    assert "--tasks" in tapestry("eval", byte_model_state, code=WRONG_USAGE)
    assert "--tasks" in tapestry("eval", byte_model_state, "--text", exam, "--chat", code=WRONG_USAGE)


def test_task_code_runs_only_with_allow_code(byte_model_state: Path, exam: Path) -> None:
    # Importing the task's module creates this file.
    import_marker = exam.with_name("imported")
    module = f"open({str(import_marker)!r}, 'w').close()\ndef text(row): return row['question']\n"
    exam.with_name("own.py").write_text(module)
    exam.with_name("_common").write_text("description: !function own.text\n")

    for overrides in ("include: _common\n", "unsafe_code: true\n"):
        error = expect_task_error(
            byte_model_state, write_quiz_task(exam, overrides), "--limit", 1, exit_code=WRONG_USAGE
        )
        assert "give --allow-code" in error
    assert not import_marker.exists()

    task = write_quiz_task(exam, "doc_to_text: !function own.text\n")
    assert tapestry_json("eval", byte_model_state, "--limit", 1, "--tasks", task, "--allow-code")["tasks"]
    assert import_marker.exists()


@pytest.mark.parametrize("options", [(), ("--allow-code",)], ids=["by default", "even with --allow-code"])
def test_a_metric_whose_code_is_on_the_hub_is_refused(
    options: tuple[str, ...], byte_model_state: Path, exam: Path
) -> None:
    task = write_quiz_task(exam, "metric_list: [{metric: rouge, aggregation: mean, higher_is_better: true}]\n")

    assert "never runs such code" in expect_task_error(byte_model_state, task, "--limit", 1, *options)


def test_a_template_cannot_reach_python_objects(byte_model_state: Path, exam: Path) -> None:
    task = write_quiz_task(exam, "doc_to_text: '{{question.__class__}}'\n")

    assert "SecurityError" in expect_task_error(byte_model_state, task, "--limit", 1)


def test_allowed_code_is_refused_only_if_it_loads_a_metric_from_the_hub(byte_model_state: Path, exam: Path) -> None:
    options = ("--limit", 1, "--allow-code")
    exam.with_name("scores.py").write_text(
        "import evaluate\n"
        "def text(row): return row['question']\n"
        "def rouge(items): return evaluate.load('rouge').compute(items)\n"
    )

    only_imports_the_library = write_quiz_task(exam, "doc_to_text: !function scores.text\n")
    assert tapestry_json("eval", byte_model_state, "--tasks", only_imports_the_library, *options)["tasks"]

    loads_at_the_end = write_quiz_task(exam, "metric_list: [{metric: acc, aggregation: !function scores.rouge}]\n")
    assert "needs a metric for rouge" in expect_task_error(byte_model_state, loads_at_the_end, *options)

    exam.with_name("hiding.py").write_text(
        "from evaluate import load\ntry: judge = load('judge')\nexcept Exception: judge = None\ntext = str\n"
    )
    catches_the_refusal = write_quiz_task(exam, "doc_to_text: !function hiding.text\n")
    assert "needs the metric judge" in expect_task_error(byte_model_state, catches_the_refusal, *options)


def load_builtin_task(name: str, file: str) -> Any:
    """Load one of the harness's own YAML files with its code, under the restrictions of `tapestry eval`."""
    import lm_eval.tasks
    from lm_eval.tasks._yaml_loader import load_yaml

    from peers.tools.eval_tasks.confined import confined

    with confined(name, allows_code=True, is_private=False):
        return load_yaml(Path(lm_eval.tasks.__file__).parent / file, resolve_func=True)


def test_humaneval_is_refused_for_its_metric_and_french_hellaswag_is_not() -> None:
    hellaswag = load_builtin_task("french", "french_bench/french_bench_hellaswag.yaml")
    assert callable(hellaswag["process_docs"])

    with pytest.raises(DataError, match=r"humaneval needs the metric code_eval.*whatever the options.*lm-eval"):
        load_builtin_task("humaneval", "humaneval/humaneval.yaml")


@pytest.mark.parametrize(
    ("overrides", "exit_code", "message"),
    [
        ("doc_to_text: '{{topic}}'\n", 1, "'topic' is undefined"),
        ("test_split: dev\n", 1, "must be among test"),
        ("doc_to_choice: '{{question}}'\n", 1, "in doc_to_choice"),
        (f"\t{SECRET}", 1, "line 9"),  # This is not YAML, and follows the quiz's eight lines.
        ("include: quiz.yaml\n", 1, "includes more than"),  # The file includes itself.
        ("dataset_kwargs: {data_files: gone.jsonl}\n", 1, "neither beside it"),
        ("group: all\n", WRONG_USAGE, "holds no task"),
    ],
)
def test_bad_yaml_tasks_are_named_without_their_text(
    overrides: str, exit_code: int, message: str, byte_model_state: Path, exam: Path
) -> None:
    assert message in expect_task_error(byte_model_state, write_quiz_task(exam, overrides), exit_code=exit_code)


@pytest.mark.parametrize(("field", "bad_value"), [("answer", 3), ("choices", [SECRET]), ("question", 1)])
def test_a_bad_question_is_named_by_line_and_field(
    field: str, bad_value: object, byte_model_state: Path, exam: Path
) -> None:
    answer_as_letter = EXAM_ROWS[0] | {"answer": "C"}
    answer_as_text = EXAM_ROWS[1] | {"answer": "stone"}
    write_rows(exam, [answer_as_letter, answer_as_text, EXAM_ROWS[2] | {field: bad_value}])

    error = expect_task_error(byte_model_state, exam)

    assert "line 3" in error
    assert f'"{field}"' in error


def test_a_line_that_is_not_json_is_named_without_its_text(byte_model_state: Path, exam: Path) -> None:
    exam.write_text(f"{json.dumps(EXAM_ROWS[0])}\n{SECRET}\n")

    assert "line 2" in expect_task_error(byte_model_state, write_quiz_task(exam))


def test_a_missing_task_or_harness_is_wrong_usage(
    byte_model_state: Path, exam: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "does not exist" in expect_task_error(byte_model_state, "gone.yaml", exit_code=WRONG_USAGE)

    monkeypatch.setitem(sys.modules, "lm_eval", None)
    assert 'pip install "tapestry-swarm[tasks]"' in expect_task_error(byte_model_state, exam, exit_code=WRONG_USAGE)


def test_a_policy_decides_on_the_data_of_a_task(byte_model_state: Path, tmp_path: Path) -> None:
    member_data = MemberData(tmp_path / "data")
    exam = member_data.add_rows("exam", "exam.jsonl", EXAM_ROWS, label="sovereign", uses=["sovereign-build"])
    evaluate = ("eval", byte_model_state, "--limit", 1, "--tasks", write_quiz_task(exam))
    assert "[purpose_mismatch]" in tapestry(*evaluate, code=1)

    member_data.change("exam", uses=["evaluation"])
    assert "give --jurisdiction DE" in tapestry(*evaluate, code=1)
    assert tapestry_json(*evaluate, "--jurisdiction", "DE")["tasks"]


def replace_builtin_tasks(monkeypatch: pytest.MonkeyPatch, folder: Path) -> None:
    """Make the tasks in this folder the only ones that the harness knows by name."""
    from peers.tools.eval_tasks import loading

    monkeypatch.setattr(
        loading, "TaskManager", partial(loading.TaskManager, include_path=folder, include_defaults=False)
    )


@pytest.mark.parametrize("known_tasks", ["only arc", pytest.param("all", marks=LAB)])
def test_harness_task_names_are_recognised_and_need_the_hub(
    byte_model_state: Path, known_tasks: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    import lm_eval.tasks

    if known_tasks == "only arc":  # Listing all tasks takes ten seconds.
        replace_builtin_tasks(monkeypatch, Path(lm_eval.tasks.__file__).with_name("arc"))

    assert "did you mean arc_easy" in expect_task_error(byte_model_state, "ARC-easy", exit_code=WRONG_USAGE)
    assert "The hub is out of reach" in expect_task_error(byte_model_state, "arc_easy")


def test_a_named_group_is_scored_with_its_tasks(
    byte_model_state: Path, exam: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_quiz_task(exam, f"dataset_kwargs: {{data_files: {{test: {exam}}}}}\n")
    exam.with_name("all.yaml").write_text("group: all\ntask: [quiz]\naggregate_metric_list: [{metric: acc}]\n")
    replace_builtin_tasks(monkeypatch, exam.parent)

    group_score, quiz_score, _ = tapestry_json("eval", byte_model_state, "--tasks", "al*")["tasks"]

    # A group of one task has that task's scores.
    assert group_score == {
        **quiz_score,
        "task": "all",
        "stderr": pytest.approx(quiz_score["stderr"]),
        "round0": pytest.approx(quiz_score["round0"]),
    }


def test_exams_in_several_languages_are_several_tasks(byte_model_state: Path, exam: Path) -> None:
    folder = exam.parent
    for name in ("exam.de.jsonl", "日本/test.jsonl", "sw/test.jsonl"):
        (folder / name).parent.mkdir(exist_ok=True)
        write_rows(folder / name, [EXAM_ROWS[0] | {"hint": ""}])
    write_rows(folder / "exam.fr.jsonl", [EXAM_ROWS[0] | {"hint": SECRET}])

    report = tapestry_json("eval", byte_model_state, "--tasks", folder, "--limit", 1)

    names = {score["task"] for score in report["tasks"]}
    assert names == {"exam", "exam.de", "exam.fr", "日本/test.jsonl", "sw/test.jsonl"}
    assert report["warnings"] == ["exam.fr.jsonl: fields that are not read: 'hint' in 1 row"]


@pytest.mark.parametrize(
    ("dataset_kwargs", "doc_to_choice"),
    [
        pytest.param("{data_files: {test: a.csv}}", "choices", id="a list in one cell"),
        pytest.param("{data_files: {test: a.csv}}", "'{{[A, B, C]}}'", id="a cell for each choice"),
        pytest.param("{data_files: {test: a.csv}, sep: ';'}", "'{{[A, B, C|string]}}'", id="a given separator"),
    ],
)
def test_cells_of_a_csv_task_that_look_like_null_or_a_number_stay_text(
    dataset_kwargs: str, doc_to_choice: str, exam: Path, tmp_path: Path
) -> None:
    from peers.tools.eval_tasks.loading import load_own
    from peers.tools.eval_tasks.task_files import tasks_at

    exam.with_name("a.csv").write_text("question;A;B;C;choices;answer\nWell, which?;NA;None;7;['NA', 'None', '7'];1\n")
    quiz = write_quiz_task(
        exam, f"dataset_path: csv\ndataset_kwargs: {dataset_kwargs}\ndoc_to_choice: {doc_to_choice}\n"
    )

    task = load_own(tasks_at(quiz)[0], tmp_path).tasks["quiz"]

    (row,) = task.eval_docs
    assert task.doc_to_text(row) == "Well, which?"
    assert task.doc_to_choice(row) == ["NA", "None", "7"]
    assert task.doc_to_target(row) == 1


def test_a_choice_longer_than_the_context_is_refused(byte_model_state: Path, exam: Path) -> None:
    write_rows(exam, [EXAM_ROWS[0] | {"choices": ["a", SECRET * 50]}])

    assert "longer than the context: shorten it" in expect_task_error(byte_model_state, exam)


@pytest.mark.parametrize("rows_before", [0, 1])
def test_a_missing_choice_is_refused_in_any_row(rows_before: int, byte_model_state: Path, exam: Path) -> None:
    write_rows(exam, [*EXAM_ROWS[:rows_before], EXAM_ROWS[0] | {"choices": ["a", None]}])

    assert "an empty cell" in expect_task_error(byte_model_state, write_quiz_task(exam))
