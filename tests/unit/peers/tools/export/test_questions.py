"""Tests how `tapestry eval` reads a file of multiple-choice questions, in the many layouts that exams come in.

Exams may be private, so no error may quote one. *Remarks* are the warnings that reading a file gives.
"""

import json
import math
import random
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

from peers.data.questions import read_questions
from peers.documents.remarks import Remarks
from peers.tools.eval_tasks.task_files import tasks_at
from swarm.errors import DataError

# These texts are easily mistaken for separators, missing values, lists, numbers, or the letters of choices.
EXAM = [
    {"question": "Größe; wie, 何?", "choices": ["NA", "None", "it's", "[]"], "answer": 2},
    {"question": "1 + 1?", "choices": ["1", "2"], "answer": 1},
    {"question": "Blood?", "choices": ["B", "A", "0"], "answer": 0},
]
LAYOUTS = ("index", "text", "letter columns", "option columns", "options by letter", "arc")


def read_exam(path: Path) -> tuple[list[dict[str, Any]], list[str]]:
    """Return the questions in a file, and the remarks on it."""
    remarks = Remarks()
    questions = read_questions(tasks_at(path)[0].data_file(path), remarks)
    examples = [{"question": item.prompt, "choices": item.choices, "answer": item.answer} for item in questions]
    return examples, remarks.lines


def make_row(layout: str, question: str, choices: list[str], answer: int) -> dict[str, Any]:
    by_letter = dict(zip("ABCD", choices, strict=False))
    letter = "ABCD"[answer]
    option_columns = {f"option_{key.lower()}": text for key, text in by_letter.items()}
    rows = {
        "index": {"question": question, "choices": choices, "answer": answer},
        "text": {"question": question, "choices": choices, "answer": choices[answer]},
        "letter columns": {"Question": question, **by_letter, "Answer": f"{letter.lower()})"},
        "option columns": {"query": question, **option_columns, "label": float(answer)},
        "options by letter": {"question": question, "options": by_letter, "answer": letter},
        "arc": {
            "id": 1,
            "question": question,
            "choices": {"text": choices, "label": list(by_letter)},
            "answerKey": letter,
        },
    }
    return rows[layout]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_layout_and_file_format_gives_the_same_exam(layout: str, tmp_path: Path) -> None:
    table = pd.DataFrame([make_row(layout, **question) for question in EXAM])
    table.to_json(tmp_path / "a.jsonl", orient="records", lines=True)
    table.to_parquet(tmp_path / "a.parquet")
    table.to_csv(tmp_path / "excel.csv", sep=";", index=False, encoding="utf-8-sig", decimal=",")
    # Lists come back from Parquet as numpy arrays, which are printed without commas.
    pd.read_parquet(tmp_path / "a.parquet").to_csv(tmp_path / "numpy.csv.gz")

    for path in tmp_path.iterdir():
        questions, remarks = read_exam(path)
        assert questions == EXAM, path.name
        assert remarks == [], path.name


def test_context_precedes_the_question_and_ambiguous_answers_warn(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    # The answer 1 could be the text of the first choice, or the index of the second.
    path.write_text("question,A,B,answer,Context,hint\nHow many?,1,2,1,One cat.,x\n")

    questions, remarks = read_exam(path)

    assert questions == [{"question": "One cat.\n\nHow many?", "choices": ["1", "2"], "answer": 0}]
    unread_field_remark, ambiguity_remark = remarks
    assert "'hint' in 1 row" in unread_field_remark
    assert "text, letter or number" in ambiguity_remark


@pytest.mark.parametrize(
    ("csv", "cause"),
    [
        pytest.param("Frage;Antwort\nsecret;x\n", 'Frage, Antwort: name the fields "question"', id="unknown columns"),
        pytest.param("a secret?,x,y,A\nsecret?,x,y,B\n", "in its first row", id="no header"),
        pytest.param("a secret?,x,y,1\n", "in its first row|no questions", id="one row without a header"),
        pytest.param(
            "question,choices,answer\nq,secret|x,A\n", 'line 2: "choices" must list', id="choices are no list"
        ),
        pytest.param("question,A,B,answer\nq,secret,x,1\nq,x,y,2\n", "line 3.*from 0 to 1", id="answers count from 1"),
        pytest.param("question,A,B,answer\nq,None,secret,\n", 'line 2: "answer"', id="no answer"),
        pytest.param(f"question,choices,answer\nq,{'[' * 600}{']' * 600},A\n", "line 2.*limit", id="nested too deeply"),
    ],
)
def test_a_refusal_names_the_cause_and_quotes_no_question(csv: str, cause: str, tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text(csv)

    with pytest.raises(DataError, match=cause) as caught:
        read_exam(path)

    assert "secret" not in str(caught.value)
    assert "policy" not in str(caught.value), "advice about training data does not apply to an exam"


def test_any_random_row_is_a_usable_question_or_a_data_error(tmp_path: Path) -> None:
    odd_values: list[Any] = [None, True, 1, -1, math.inf, "", "A", "C", "[", ["A", 1], [[], {}], {"A": 1, "B": "x"}]
    odd_values += [{"text": ["a", "b"], "label": labels} for labels in ([], None, ["A", {}, "C"])]
    rng = random.Random(0)
    path = tmp_path / "a.jsonl"
    accepted_rows = 0

    for _ in range(1000):
        row = {field: rng.choice(odd_values) for field in ("choices", "answer", "A", "B", "context")}
        path.write_text(json.dumps(row | {"question": "q"}))
        try:
            questions, _ = read_exam(path)
        except DataError:
            continue
        (question,) = questions
        right_choice = question["choices"][question["answer"]]
        assert right_choice.strip()
        accepted_rows += 1

    assert accepted_rows > 20
