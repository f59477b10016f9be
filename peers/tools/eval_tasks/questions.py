"""Reads a file of multiple-choice questions, in any format that has rows. Messages quote none of its text."""

import re
from collections.abc import Collection, Iterator
from pathlib import Path
from string import ascii_uppercase
from typing import Any

from peers.data.formats.cells import parse_structure
from peers.data.formats.fields import Row, is_null, unread_remarks
from peers.data.formats.remarks import Remark, Remarks
from peers.data.formats.rows import rows
from peers.data.formats.tables import NO_HEADER
from peers.tools.eval_tasks.task_files import OwnTask
from swarm.errors import DataError

MAX_QUESTIONS = 100_000
_QUESTIONS, _CHOICES, _ANSWERS = (
    ("question", "query", "prompt"),
    ("choices", "options"),
    ("answer", "answerKey", "label"),
)
_PASSAGES = ("passage", "context", "paragraph", "article")
_LETTERS = {before + each: each for each in ascii_uppercase for before in ("", "option_", "option ", "choice_")}
_NEEDS = 'name the fields "question", "choices" (or A, B, ...) and "answer", in a table in its first row'
_AMBIGUOUS = Remark("answers that may be a choice's text, letter or number, and are read as the first of these")


def task_rows(task: OwnTask, path: Path, wanted: Collection[str], remarks: Remarks) -> Iterator[tuple[str, Row]]:
    """The rows of one of a task's files. Raises DataError or OSError."""
    try:
        with path.open("rb") as file:
            yield from rows(file, str(path), wanted, encoding=task.encoding, quoting=task.quoting, remarks=remarks)
    except DataError as error:
        if NO_HEADER not in str(error):
            raise
        # The reader's own remedy is for text to train on.
        remedy = f"name the columns as {task.path.name} does" if task.described_in else _NEEDS
        raise DataError(f"{getattr(error, 'lack', f'{path}: {NO_HEADER}')}: {remedy}") from None


def read_questions(task: OwnTask, remarks: Remarks) -> list[dict[str, Any]]:
    """Each question behind its passage, with its answer as a number from 0. Raises DataError or OSError."""
    found: list[dict[str, Any]] = []
    note = remarks.counter(str(task.path))
    for where, row in task_rows(task, task.path, (*_QUESTIONS, *_CHOICES, *_ANSWERS, *_PASSAGES, *_LETTERS), remarks):
        if len(found) == MAX_QUESTIONS:
            raise DataError(f"{task.path} has more than {MAX_QUESTIONS:,} questions: split it")
        left = {name: value for name, value in row.items() if not is_null(value) and value != ""}
        question, listed, answer = (
            next((left.pop(name) for name in names if name in left), None) for names in (_QUESTIONS, _CHOICES, _ANSWERS)
        )
        if not isinstance(question, str) or not question.strip():
            raise DataError(f'{where}: no text in "question": {_NEEDS}; or give a YAML task')
        passages = [left.pop(name) for name in _PASSAGES if isinstance(left.get(name), str)]
        listed = listed or {letter: left.pop(name) for name, letter in _LETTERS.items() if name in left}
        choices, readings = _choices(parse_structure(listed, where), answer, where)
        found.append({"question": "\n\n".join([*passages, question]), "choices": choices, "answer": readings})
        note(unread_remarks(left))
    if not found:
        raise DataError(f"{task.path} has no questions")
    # A table has no types, so "2" may be a choice or its number. The other rows tell which the file means.
    everywhere = [way for way in found[0]["answer"] if all(way in each["answer"] for each in found)]
    for each in found:
        meant = [each["answer"][way] for way in everywhere or each["answer"]]
        each["answer"] = meant[0]
        note([_AMBIGUOUS] if len(set(meant)) > 1 else [])
    return found


def _choices(listed: Any, answer: object, where: str) -> tuple[list[str], dict[str, int]]:
    """The choices, and the one that the answer names in each way in which it can be read."""
    labels: Any = ascii_uppercase
    match listed:
        case {"text": list() as listed, "label": list() as labels}:  # as in ARC
            pass
        case dict():  # Parquet gives every row the keys of all rows
            labels = [label for label, text in listed.items() if text is not None]
            listed = [listed[label] for label in labels]
        case _:
            pass
    values: list[Any] = listed if isinstance(listed, list) else []
    if len(values) < 2 or not all(isinstance(each, str | int | float) and str(each).strip() for each in values):
        raise DataError(
            f'{where}: "choices" must list two or more texts, as in ["yes", "no"]; or give fields A, B, ...'
        )
    typed = str(answer).strip()
    bare = [each.strip() if isinstance(each, str) else each for each in values]
    ways: dict[str, tuple[object, list[Any]]] = {
        "text": (answer, values) if answer in values or not isinstance(answer, str) else (typed, list(map(str, bare))),
        "letter": (typed.strip("().").upper(), [str(label).upper() for label in labels[: len(values)]]),
        "number": (re.sub(r"[.,]0+$", "", typed), list(map(str, range(len(values))))),
    }
    readings = {way: names.index(name) for way, (name, names) in ways.items() if name in names}
    if answer is None or not readings:
        number = f"its number from 0 to {len(values) - 1}"
        raise DataError(f'{where}: "answer" must be one of the choices, its letter from A, or {number}')
    return list(map(str, values)), readings
