"""Reads a file of multiple-choice questions, in any format that has rows, as an evaluation task.

The reader accepts the field names and layouts of common benchmarks. An answer may be a choice's text, its letter or its
number. Error messages never quote the file's text, which may be private.
"""

import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from string import ascii_uppercase
from typing import Any

from peers.data.formats.cells import parse_structure
from peers.data.formats.fields import Row, is_null, unread_field_remarks
from peers.data.formats.remarks import Remark, Remarks
from peers.data.formats.rows import rows
from peers.data.formats.tables import NO_HEADER
from peers.tools.eval_tasks.task_files import OwnTask
from swarm.errors import DataError

MAX_QUESTIONS = 100_000
_QUESTION_FIELDS = ("question", "query", "prompt")
_CHOICES_FIELDS = ("choices", "options")
_ANSWER_FIELDS = ("answer", "answerKey", "label")
_PASSAGE_FIELDS = ("passage", "context", "paragraph", "article")
_LETTER_FIELDS = {
    prefix + letter: letter for letter in ascii_uppercase for prefix in ("", "option_", "option ", "choice_")
}
"""The names of fields that hold one choice each, with the letter of that choice."""
_ALL_FIELDS = (*_QUESTION_FIELDS, *_CHOICES_FIELDS, *_ANSWER_FIELDS, *_PASSAGE_FIELDS, *_LETTER_FIELDS)
_FIELDS_REMEDY = 'name the fields "question", "choices" (or A, B, ...) and "answer", in a table in its first row'
_AMBIGUOUS = Remark("answers that may be a choice's text, letter or number, and are read as the first of these")


@dataclass(frozen=True)
class _Question:
    """A question whose answer has not been settled yet."""

    prompt: str
    choices: list[str]
    answer_by_reading: dict[str, int]
    """The index of the right choice for each possible reading of the answer: as "text", "letter" or "number"."""


def task_rows(task: OwnTask, path: Path, wanted: Collection[str], remarks: Remarks) -> Iterator[tuple[str, Row]]:
    """Yield each row of one of a task's files, with its location for messages. Raises DataError or OSError."""
    try:
        with path.open("rb") as file:
            yield from rows(file, str(path), wanted, encoding=task.encoding, quoting=task.quoting, remarks=remarks)
    except DataError as error:
        if NO_HEADER not in str(error):
            raise
        # The reader's own remedy is meant for training text.
        problem = getattr(error, "problem", f"{path}: {NO_HEADER}")
        remedy = f"name the columns as {task.path.name} does" if task.yaml_files else _FIELDS_REMEDY
        raise DataError(f"{problem}: {remedy}") from None


def read_questions(task: OwnTask, remarks: Remarks) -> list[dict[str, Any]]:
    """Return the questions in a file as examples for the harness. Raises DataError or OSError.

    Each has the keys "question" (after its passage, if any), "choices", and "answer" (an index from 0).
    """
    count_remarks = remarks.counter(str(task.path))
    questions: list[_Question] = []
    for where, row in task_rows(task, task.path, _ALL_FIELDS, remarks):
        if len(questions) == MAX_QUESTIONS:
            raise DataError(f"{task.path} has more than {MAX_QUESTIONS:,} questions: split it")
        fields = {name: value for name, value in row.items() if not is_null(value) and value != ""}
        questions.append(_pop_question(fields, where))
        count_remarks(unread_field_remarks(fields))
    if not questions:
        raise DataError(f"{task.path} has no questions")

    # A table has no types, so "2" may be a choice or its number. Prefer the readings that work for every row.
    common_readings = [
        reading
        for reading in questions[0].answer_by_reading
        if all(reading in question.answer_by_reading for question in questions)
    ]
    examples: list[dict[str, Any]] = []
    for question in questions:
        readings = common_readings or list(question.answer_by_reading)
        answers = [question.answer_by_reading[reading] for reading in readings]
        examples.append({"question": question.prompt, "choices": question.choices, "answer": answers[0]})
        count_remarks([_AMBIGUOUS] if len(set(answers)) > 1 else [])
    return examples


def _pop_question(fields: dict[str, Any], where: str) -> _Question:
    """Parse one row, and remove the fields that were used from it."""
    text = _pop_first(fields, _QUESTION_FIELDS)
    raw_choices = _pop_first(fields, _CHOICES_FIELDS)
    answer = _pop_first(fields, _ANSWER_FIELDS)
    if not isinstance(text, str) or not text.strip():
        raise DataError(f'{where}: no text in "question": {_FIELDS_REMEDY}; or give a YAML task')
    passages = [fields.pop(name) for name in _PASSAGE_FIELDS if isinstance(fields.get(name), str)]
    if not raw_choices:
        raw_choices = {letter: fields.pop(name) for name, letter in _LETTER_FIELDS.items() if name in fields}

    choices, labels = _parse_choices(parse_structure(raw_choices, where), where)
    answer_by_reading = _read_answer(answer, choices, labels, where)
    return _Question("\n\n".join([*passages, text]), [str(choice) for choice in choices], answer_by_reading)


def _pop_first(fields: dict[str, Any], names: Sequence[str]) -> Any:
    for name in names:
        if name in fields:
            return fields.pop(name)
    return None


def _parse_choices(raw: Any, where: str) -> tuple[list[Any], Sequence[Any]]:
    """Return the choices and their labels, which are A, B, and so on unless the row has its own."""
    choices: list[Any] = []
    labels: Any = ascii_uppercase
    match raw:
        case {"text": list(), "label": list()}:  # as in the ARC benchmark
            choices = raw["text"]
            labels = raw["label"]
        case dict():
            # Parquet gives every row the keys of all rows, with nulls for those that it lacks.
            labels = [label for label, text in raw.items() if text is not None]
            choices = [raw[label] for label in labels]
        case list():
            choices = raw
        case _:
            pass

    are_texts = all(isinstance(choice, str | int | float) and str(choice).strip() for choice in choices)
    if len(choices) < 2 or not are_texts:
        raise DataError(
            f'{where}: "choices" must list two or more texts, as in ["yes", "no"]; or give fields A, B, ...'
        )
    return choices, labels


def _read_answer(answer: object, choices: list[Any], labels: Sequence[Any], where: str) -> dict[str, int]:
    """Return the index of the choice that an answer names, for each way in which it can be read."""
    stripped = str(answer).strip()
    readings: dict[str, int] = {}
    if answer in choices:
        readings["text"] = choices.index(answer)
    elif isinstance(answer, str):
        texts = [str(choice).strip() for choice in choices]
        if stripped in texts:
            readings["text"] = texts.index(stripped)

    letter = stripped.strip("().").upper()
    letters = [str(label).upper() for label in labels[: len(choices)]]
    if letter in letters:
        readings["letter"] = letters.index(letter)

    number = re.sub(r"[.,]0+$", "", stripped)  # "2.0" is 2
    numbers = [str(index) for index in range(len(choices))]
    if number in numbers:
        readings["number"] = numbers.index(number)

    if answer is None or not readings:
        raise DataError(
            f'{where}: "answer" must be one of the choices, its letter from A, or its number from 0 to '
            f"{len(choices) - 1}"
        )
    return readings
