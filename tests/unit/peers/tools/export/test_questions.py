"""Files of questions: the same exam in every layout and container, and refusals that quote nothing."""

import json
import random
from contextlib import suppress
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

from peers.data.formats.remarks import Remarks
from peers.tools.eval_tasks.questions import read_questions
from peers.tools.eval_tasks.task_files import tasks_at
from swarm.errors import DataError

EXAM = [("Größe; wie, 何?", ["NA", "None", "it's", "[]"], 2), ("1 + 1?", ["1", "2"], 1), ("Blood?", ["B", "A", "0"], 0)]


def read(path: Path, text: str | None = None) -> tuple[list[tuple[Any, ...]], list[str]]:
    if text is not None:
        path.write_text(text)
    found = read_questions(tasks_at(path)[0], remarks := Remarks())
    return [tuple(each.values()) for each in found], remarks.lines


def layouts(question: str, choices: list[str], right: int) -> list[dict[str, Any]]:
    lettered = dict(zip("ABCD", choices, strict=False))
    letter = "ABCD"[right]
    return [
        {"question": question, "choices": choices, "answer": right},
        {"question": question, "choices": choices, "answer": choices[right]},
        {"Question": question, **lettered, "Answer": f"{letter.lower()})"},
        {"query": question, **{f"option_{key.lower()}": text for key, text in lettered.items()}, "label": float(right)},
        {"question": question, "options": lettered, "answer": letter},
        {"id": 1, "question": question, "choices": {"text": choices, "label": [*lettered]}, "answerKey": letter},
    ]


@pytest.mark.parametrize("rows", list(zip(*(layouts(*each) for each in EXAM), strict=True)))
def test_every_layout_and_container_gives_the_same_exam(rows: tuple[dict[str, Any], ...], tmp_path: Path) -> None:
    table = pd.DataFrame(list(rows))
    table.to_json(tmp_path / "a.jsonl", orient="records", lines=True)
    table.to_parquet(tmp_path / "a.parquet")
    table.to_csv(tmp_path / "excel.csv", sep=";", index=False, encoding="utf-8-sig", decimal=",")
    pd.read_parquet(tmp_path / "a.parquet").to_csv(tmp_path / "numpy.csv.gz")
    for path in tmp_path.iterdir():
        assert read(path) == (EXAM, []), path.name


def test_context_precedes_the_question_and_ambiguous_answers_warn(tmp_path: Path) -> None:
    found, (unread, doubt) = read(tmp_path / "a.csv", "question,A,B,answer,Context,hint\nHow many?,1,2,1,One cat.,x\n")
    assert found == [("One cat.\n\nHow many?", ["1", "2"], 0)]
    assert "'hint' in 1 row" in unread
    assert "text, letter or number" in doubt


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("Frage;Antwort\nsecret;x\n", 'Frage, Antwort: name the fields "question"'),
        ("a secret?,x,y,A\nsecret?,x,y,B\n", "in its first row"),
        ("a secret?,x,y,1\n", "in its first row|no questions"),
        ("question,choices,answer\nq,secret|x,A\n", 'line 2: "choices" must list'),
        ("question,A,B,answer\nq,secret,x,1\nq,x,y,2\n", "line 3.*from 0 to 1"),
        ("question,A,B,answer\nq,None,secret,\n", 'line 2: "answer"'),
        (f"question,choices,answer\nq,{'[' * 600}{']' * 600},A\n", "line 2.*limit"),
    ],
    ids=range(7),
)
def test_a_refusal_names_the_cause(text: str, cause: str, tmp_path: Path) -> None:
    with pytest.raises(DataError, match=cause) as caught:
        read(tmp_path / "a.csv", text)
    assert "secret" not in str(caught.value)
    assert "policy" not in str(caught.value)


def test_any_row_is_a_question_or_is_refused(tmp_path: Path) -> None:
    rng = random.Random(0)
    accepted = 0
    values: list[Any] = [None, True, 1, -1, 1e999, "", "A", "C", "[", ["A", 1], [[], {}], {"A": 1, "B": "x"}]
    values += [{"text": ["a", "b"], "label": labels} for labels in ([], None, ["A", {}, "C"])]
    for _ in range(1000):
        row = {name: rng.choice(values) for name in ("choices", "answer", "A", "B", "context")}
        with suppress(DataError):
            [(_, choices, right)], _ = read(tmp_path / "a.jsonl", json.dumps(row | {"question": "q"}))
            assert choices[right].strip()
            accepted += 1
    assert accepted > 20
