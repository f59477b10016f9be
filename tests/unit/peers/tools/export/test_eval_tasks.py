"""`tapestry eval --tasks`: the scores of plain transformers, private data, a task's code, and a hub out of reach."""

import json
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
from swarm.errors import DataError
from tests.command_line import tapestry
from tests.long import LAB, LONG
from tests.unit.peers.tools.build.inputs import MemberData
from tests.unit.peers.tools.export.adopted_run import ORIGIN, tapestry_json, write_adopted_state_folder
from tests.unit.peers.tools.export.quiz import EXAM_ROWS, SECRET, write_quiz_task

pytestmark = LONG  # the harness takes seconds to import
LIKELIHOOD = "output_type: loglikelihood\ndoc_to_choice: null\ndoc_to_target: ' {{choices[0]}}'\n"
WRITING = "output_type: generate_until\ngeneration_kwargs: {max_gen_toks: 3}\n"


def write_rows(path: Path, rows: list[Any]) -> Path:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


@pytest.fixture
def exam(tmp_path: Path) -> Path:
    (tmp_path / "tasks").mkdir()
    return write_rows(tmp_path / "tasks" / "exam.jsonl", EXAM_ROWS)


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """An empty cache of data sets, and a hub that refuses connections."""
    import datasets.config

    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        for module, name in ((constants, "ENDPOINT"), (datasets.config, "HF_ENDPOINT")):
            monkeypatch.setattr(module, name, f"http://127.0.0.1:{closed.getsockname()[1]}")
        monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
        yield tmp_path / "cache"


def plain_losses(folder: Path, prompt: str = "{} ") -> list[list[float]]:
    """For each question, the nats of each choice."""
    tokenizer: Any = AutoTokenizer.from_pretrained(folder)
    model: Any = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)

    def nats(question: str, choice: str) -> float:
        asked = len(tokenizer.encode(question.rstrip()))
        ids = torch.tensor(tokenizer.encode(question + choice))
        logits = model(ids[None]).logits[0]
        return torch.nn.functional.cross_entropy(logits[asked - 1 : -1], ids[asked:], reduction="sum").item()

    return [[nats(prompt.format(row["question"]), choice) for choice in row["choices"]] for row in EXAM_ROWS]


def test_questions_and_yaml_get_the_scores_of_plain_transformers(
    exported: Path, checkpoint: Path, exam: Path, cache: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hub, "find_cached_snapshot", {ORIGIN: checkpoint}.get)
    monkeypatch.setattr(socket.socket, "connect", lambda *_: pytest.fail("a local task has used the network"))
    found = tapestry_json("eval", exported, "--tasks", f"{exam}, {write_quiz_task(exam, LIKELIHOOD)}")
    by_name = {(each["task"], each["metric"]): each for each in found["tasks"]}
    accuracy = by_name["exam", "acc"]
    perplexity = by_name["quiz", "perplexity"]
    for folder, right, first in (
        (exported, accuracy, perplexity),
        (checkpoint, accuracy["round0"], perplexity["round0"]),
    ):
        losses = torch.tensor(plain_losses(folder))
        hits = (losses.argmin(dim=1) == torch.tensor([row["answer"] for row in EXAM_ROWS])).float()
        assert (right["value"], right["stderr"]) == pytest.approx((hits.mean().item(), hits.std().item() / 6**0.5))
        assert first["value"] == pytest.approx(losses[:, 0].mean().exp().item(), rel=1e-3)
    assert perplexity["value"] != perplexity["round0"]["value"]
    assert not perplexity["higher_is_better"]
    assert not cache.exists()
    assert sorted(path.name for path in exam.parent.iterdir()) == ["exam.jsonl", "quiz.yaml"]


def test_an_adapter_gets_the_scores_of_its_merge_beside_the_frozen_model(
    checkpoint: Path, exam: Path, tmp_path: Path
) -> None:
    state = write_adopted_state_folder(tmp_path / "state", checkpoint, Lora(2))
    tapestry("export", state, "--out", tmp_path / "merged", "--dtype", "float32")
    tapestry("export", state, "--out", tmp_path / "adapter", "--format", "peft")
    config = tmp_path / "adapter" / "adapter_config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"base_model_name_or_path": str(checkpoint)}))
    wanted = [torch.tensor(plain_losses(each))[:, 0].mean().exp().item() for each in (tmp_path / "merged", checkpoint)]
    assert wanted[0] != pytest.approx(wanted[1], rel=1e-3)

    for source in (state, config.parent):
        first = tapestry_json("eval", source, "--tasks", write_quiz_task(exam, LIKELIHOOD))["tasks"][0]
        assert [first["value"], first["round0"]["value"]] == pytest.approx(wanted, rel=1e-4)
    (written,) = tapestry_json("eval", state, "--tasks", write_quiz_task(exam, WRITING), "--chat", "--limit", 1)[
        "tasks"
    ]
    assert written["metric"] == "exact_match"
    assert written["round0"]


def test_options_reach_the_harness_and_the_table(of_bytes: Path, exported: Path, exam: Path) -> None:
    argv = ("eval", of_bytes, "--tasks", exam.parent, "--limit", 4, "--num-fewshot")
    found = tapestry_json(*argv, 5, "--text", exam, "--field", "question")
    assert [(each["examples"], each["fewshot"]) for each in found["tasks"]] == [(4, 5)] * 2
    assert found["loss"] > 0
    assert found["warnings"] == [
        "exam: 12 prompts are longer than the context, and lose their beginnings",
        "exam.jsonl: fields that are not read: 'choices' in 6 rows, 'answer' in 6 rows",
    ]
    assert "5 examples to show" in tapestry(*argv, 6, code=1)
    heading, first = tapestry(*argv, 0).splitlines()[1:3]
    assert heading.split()[-5:] == ["round", "0", "round", "2", "change"]
    assert first.count("±") == 2
    (written,) = tapestry_json("eval", of_bytes, "--tasks", write_quiz_task(exam, WRITING), "--chat", "--limit", 2)[
        "tasks"
    ]
    assert (written["metric"], written["examples"]) == ("exact_match", 2)
    assert "--tasks" in tapestry("eval", of_bytes, code=2)
    assert "--tasks" in tapestry(*argv[:2], "--text", exam, "--chat", code=2)


def test_task_code_runs_only_with_allow_code(of_bytes: Path, exam: Path) -> None:
    ran = exam.with_name("ran")
    exam.with_name("own.py").write_text(f"open({str(ran)!r}, 'w').close()\ndef text(row): return row['question']\n")
    exam.with_name("_common").write_text("description: !function own.text\n")
    argv = ("eval", of_bytes, "--limit", 1, "--tasks")
    for more in (
        "include: _common\n",
        "unsafe_code: true\n",
    ):
        assert "give --allow-code" in tapestry(*argv, write_quiz_task(exam, more), code=2)
    hub_metric = write_quiz_task(exam, "metric_list: [{metric: rouge, aggregation: mean, higher_is_better: true}]\n")
    for allowed in ((), ("--allow-code",)):
        assert "never runs such code" in " ".join(tapestry(*argv, hub_metric, *allowed, code=1).split())
    assert "SecurityError" in tapestry(*argv, write_quiz_task(exam, "doc_to_text: '{{question.__class__}}'\n"), code=1)
    assert not ran.exists()
    assert tapestry_json(*argv, write_quiz_task(exam, "doc_to_text: !function own.text\n"), "--allow-code")["tasks"]
    assert ran.exists()


def test_only_tasks_that_load_a_hub_metric_are_refused(of_bytes: Path, exam: Path) -> None:
    argv = ("eval", of_bytes, "--limit", 1, "--allow-code", "--tasks")
    exam.with_name("scores.py").write_text(
        "import evaluate\n"
        "def text(row): return row['question']\n"
        "def rouge(items): return evaluate.load('rouge').compute(items)\n"
    )
    assert tapestry_json(*argv, write_quiz_task(exam, "doc_to_text: !function scores.text\n"))["tasks"]

    late = write_quiz_task(exam, "metric_list: [{metric: acc, aggregation: !function scores.rouge}]\n")
    assert "needs a metric for rouge" in " ".join(tapestry(*argv, late, code=1).split())

    exam.with_name("hiding.py").write_text(
        "from evaluate import load\ntry: judge = load('judge')\nexcept Exception: judge = None\ntext = str\n"
    )
    hiding = write_quiz_task(exam, "doc_to_text: !function hiding.text\n")
    assert "needs the metric judge" in " ".join(tapestry(*argv, hiding, code=1).split())


def test_humaneval_is_refused_for_its_metric_and_french_hellaswag_is_not() -> None:
    import lm_eval.tasks
    from lm_eval.tasks._yaml_loader import load_yaml

    from peers.tools.eval_tasks.confined import confined

    def load(name: str, file: str) -> Any:
        with confined(name, allows_code=True, is_private=False):
            return load_yaml(Path(lm_eval.tasks.__file__).parent / file, resolve_func=True)

    assert callable(load("french", "french_bench/french_bench_hellaswag.yaml")["process_docs"])
    with pytest.raises(DataError, match=r"humaneval needs the metric code_eval.*whatever the options.*lm-eval"):
        load("humaneval", "humaneval/humaneval.yaml")


def test_bad_tasks_are_named_without_their_text(of_bytes: Path, exam: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refusal(task: object, code: int = 1) -> str:
        said = tapestry("eval", of_bytes, "--tasks", task, code=code)
        assert SECRET not in said
        return " ".join(said.split())

    assert "'topic' is undefined" in refusal(write_quiz_task(exam, "doc_to_text: '{{topic}}'\n"))
    assert "must be among test" in refusal(write_quiz_task(exam, "test_split: dev\n"))
    assert "in doc_to_choice" in refusal(write_quiz_task(exam, "doc_to_choice: '{{question}}'\n"))
    assert "line 9" in refusal(write_quiz_task(exam, f"\t{SECRET}"))
    assert "includes more than" in refusal(write_quiz_task(exam, "include: quiz.yaml\n"))
    assert "neither beside it" in refusal(write_quiz_task(exam, "dataset_kwargs: {data_files: gone.jsonl}\n"))
    assert "holds no task" in refusal(write_quiz_task(exam, "group: all\n"), 2)
    assert "does not exist" in refusal("gone.yaml", 2)
    for change, field in (({"answer": 3}, "answer"), ({"choices": [SECRET]}, "choices"), ({"question": 1}, "question")):
        said = refusal(
            write_rows(
                exam, [{**EXAM_ROWS[0], "answer": "C"}, {**EXAM_ROWS[1], "answer": "stone"}, EXAM_ROWS[2] | change]
            )
        )
        assert "line 3" in said
        assert f'"{field}"' in said
    exam.write_text(f"{json.dumps(EXAM_ROWS[0])}\n{SECRET}\n")
    assert "line 2" in refusal(write_quiz_task(exam))
    monkeypatch.setitem(sys.modules, "lm_eval", None)
    assert 'pip install "tapestry-swarm[tasks]"' in refusal(exam, 2)


def test_a_policy_decides_on_the_data_of_a_task(of_bytes: Path, tmp_path: Path) -> None:
    member = MemberData(tmp_path / "data")
    task = write_quiz_task(member.add_rows("exam", "exam.jsonl", EXAM_ROWS, label="sovereign"))
    argv = ("eval", of_bytes, "--limit", 1, "--tasks", task)
    assert "[purpose_mismatch]" in tapestry(*argv, code=1)
    member.change("exam", uses=["evaluation"])
    assert "give --jurisdiction DE" in tapestry(*argv, code=1)
    assert tapestry_json(*argv, "--jurisdiction", "DE")["tasks"]


@pytest.mark.parametrize("folder", ["arc", pytest.param("", marks=LAB)])
def test_harness_task_names_are_recognised_and_need_the_hub(
    of_bytes: Path, folder: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    import lm_eval.tasks

    from peers.tools.eval_tasks import loading

    part = Path(lm_eval.tasks.__file__).with_name(folder) if folder else None  # the whole list takes ten seconds
    monkeypatch.setattr(
        loading, "TaskManager", partial(loading.TaskManager, include_path=part, include_defaults=not part)
    )
    assert "did you mean arc_easy" in tapestry("eval", of_bytes, "--tasks", "ARC-easy", code=2)
    assert "The hub is out of reach" in " ".join(tapestry("eval", of_bytes, "--tasks", "arc_easy", code=1).split())


def test_a_named_group_is_scored_with_its_tasks(of_bytes: Path, exam: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from peers.tools.eval_tasks import loading

    write_quiz_task(exam, f"dataset_kwargs: {{data_files: {{test: {exam}}}}}\n")
    exam.with_name("all.yaml").write_text("group: all\ntask: [quiz]\naggregate_metric_list: [{metric: acc}]\n")
    listed = partial(loading.TaskManager, include_path=exam.parent, include_defaults=False)
    monkeypatch.setattr(loading, "TaskManager", listed)
    group, task, _ = tapestry_json("eval", of_bytes, "--tasks", "al*")["tasks"]
    assert group == {
        **task,
        "task": "all",
        "stderr": pytest.approx(task["stderr"]),
        "round0": pytest.approx(task["round0"]),
    }


def test_exams_in_several_languages_are_several_tasks(of_bytes: Path, exam: Path) -> None:
    for name in ("exam.de.jsonl", "exam.fr.jsonl", "日本/test.jsonl", "sw/test.jsonl"):
        (exam.parent / name).parent.mkdir(exist_ok=True)
        write_rows(exam.parent / name, [EXAM_ROWS[0] | {"hint": SECRET * ("fr" in name)}])
    found = tapestry_json("eval", of_bytes, "--tasks", exam.parent, "--limit", 1)
    names = {each["task"] for each in found["tasks"]}
    assert names == {"exam", "exam.de", "exam.fr", "日本/test.jsonl", "sw/test.jsonl"}
    assert found["warnings"] == ["exam.fr.jsonl: fields that are not read: 'hint' in 1 row"]


@pytest.mark.parametrize(
    ("options", "choices"), [("", "choices"), ("", "'{{[A, B, C]}}'"), (", sep: ';'", "'{{[A, B, C|string]}}'")]
)
def test_the_table_of_a_yaml_task_keeps_its_cells(options: str, choices: str, exam: Path, tmp_path: Path) -> None:
    from peers.tools.eval_tasks.loading import load_own
    from peers.tools.eval_tasks.task_files import tasks_at

    exam.with_name("a.csv").write_text("question;A;B;C;choices;answer\nWell, which?;NA;None;7;['NA', 'None', '7'];1\n")
    more = f"dataset_path: csv\ndataset_kwargs: {{data_files: {{test: a.csv}}{options}}}\ndoc_to_choice: {choices}\n"
    task = load_own(tasks_at(write_quiz_task(exam, more))[0], tmp_path).tasks["quiz"]
    (row,) = task.eval_docs
    assert task.doc_to_choice(row) == ["NA", "None", "7"]
    assert (task.doc_to_text(row), task.doc_to_target(row)) == ("Well, which?", 1)


def test_a_long_choice_and_a_missing_one_are_named(of_bytes: Path, exam: Path) -> None:
    write_rows(exam, [EXAM_ROWS[0] | {"choices": ["a", SECRET * 50]}])
    assert "longer than the context: shorten it" in tapestry("eval", of_bytes, "--tasks", exam, code=1)
    for place in (0, 1):
        write_rows(exam, [*EXAM_ROWS[:place], EXAM_ROWS[0] | {"choices": ["a", None]}])
        assert "an empty cell" in tapestry("eval", of_bytes, "--tasks", write_quiz_task(exam), code=1)
