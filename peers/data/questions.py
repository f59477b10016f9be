"""Reads an exam, which is a file of multiple-choice questions in any format that has rows.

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
from peers.data.formats.rows import rows
from peers.data.formats.tables import NO_HEADER
from peers.data.gather import DataFile
from peers.data.text import read_errors
from peers.documents.remarks import Remark, Remarks
from swarm.errors import DataError
from swarm.sovereignty.files.formats import format_of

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
class Question:
    """A multiple-choice question."""

    prompt: str
    """The question, after its passage if it has one."""
    choices: list[str]
    answer: int
    """The index of the right choice."""


@dataclass(frozen=True)
class _ParsedRow:
    """A question whose answer has not been settled yet."""

    prompt: str
    choices: list[str]
    answer_by_reading: dict[str, int]
    """The index of the right choice for each possible reading of the answer: as "text", "letter" or "number"."""


def has_rows(path: Path) -> bool:
    """Return whether a file's name is that of a format in which an exam can be written."""
    file_format = format_of(path.name)
    return file_format is not None and file_format.has_rows


def exam_name(path: Path) -> str:
    """Return the name of a file without the endings of its format and its compression."""
    file_format = format_of(path.name)
    uncompressed = Path(path.stem) if file_format is not None and file_format.packed else path
    return uncompressed.stem


def task_rows(
    file: DataFile, wanted: Collection[str], remarks: Remarks, header_remedy: str = _FIELDS_REMEDY
) -> Iterator[tuple[str, Row]]:
    """Yield each row of an exam or of another task's file, with its location for messages. Raises DataError."""
    try:
        with read_errors(file.name), Path(file.name).open("rb") as source:
            yield from rows(source, file.name, wanted, encoding=file.encoding, quoting=file.quoting, remarks=remarks)
    except DataError as error:
        if NO_HEADER not in str(error):
            raise
        # The reader's own remedy is meant for training text.
        problem = getattr(error, "problem", f"{file.name}: {NO_HEADER}")
        raise DataError(f"{problem}: {header_remedy}") from None


def holds_questions(file: DataFile) -> bool:
    """Return whether a file's first row is a multiple-choice question, and lacks the field for its data set's text."""
    if not has_rows(Path(file.name)):
        return False
    try:
        for where, row in task_rows(file, (*_ALL_FIELDS, file.field), Remarks()):
            _pop_question(_filled_fields(row), where)
            return file.field not in row
    except DataError:
        pass  # If it is no text either, reading it as text reports why.
    return False


def read_questions(file: DataFile, remarks: Remarks, max_questions: int = MAX_QUESTIONS) -> list[Question]:
    """Return the questions in a file. Raises DataError."""
    count_remarks = remarks.counter(file.name)
    questions: list[_ParsedRow] = []
    for where, row in task_rows(file, _ALL_FIELDS, remarks):
        if len(questions) == max_questions:
            raise DataError(f"{file.name} has more than {max_questions:,} questions: split it")
        fields = _filled_fields(row)
        questions.append(_pop_question(fields, where))
        count_remarks(unread_field_remarks(fields))
    if not questions:
        raise DataError(f"{file.name} has no questions")

    # A table has no types, so "2" may be a choice or its number. Prefer the readings that work for every row.
    common_readings = [
        reading
        for reading in questions[0].answer_by_reading
        if all(reading in question.answer_by_reading for question in questions)
    ]
    settled: list[Question] = []
    for question in questions:
        readings = common_readings or list(question.answer_by_reading)
        answers = [question.answer_by_reading[reading] for reading in readings]
        settled.append(Question(question.prompt, question.choices, answers[0]))
        count_remarks([_AMBIGUOUS] if len(set(answers)) > 1 else [])
    return settled


def _filled_fields(row: Row) -> dict[str, Any]:
    return {name: value for name, value in row.items() if not is_null(value) and value != ""}


def _pop_question(fields: dict[str, Any], where: str) -> _ParsedRow:
    """Parse one row, and remove the fields that were used from it."""
    text = _pop_first(fields, _QUESTION_FIELDS)
    raw_choices = _pop_first(fields, _CHOICES_FIELDS)
    answer = _pop_first(fields, _ANSWER_FIELDS)
    if not isinstance(text, str) or not text.strip():
        raise DataError(f'{where}: no text in "question": {_FIELDS_REMEDY}; or give a YAML task to `tapestry eval`')
    passages = [fields.pop(name) for name in _PASSAGE_FIELDS if isinstance(fields.get(name), str)]
    if not raw_choices:
        raw_choices = {letter: fields.pop(name) for name, letter in _LETTER_FIELDS.items() if name in fields}

    choices, labels = _parse_choices(parse_structure(raw_choices, where), where)
    answer_by_reading = _read_answer(answer, choices, labels, where)
    return _ParsedRow("\n\n".join([*passages, text]), [str(choice) for choice in choices], answer_by_reading)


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
