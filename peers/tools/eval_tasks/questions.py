"""Reads the simplest task: rows of `question`, `choices` and `answer`. Errors name a row's place, never its text."""

from collections.abc import Mapping
from pathlib import Path
from string import ascii_uppercase
from typing import Any

from peers.data.formats.rows import rows
from swarm.errors import DataError

MAX_QUESTIONS = 100_000
_FIELDS = ("question", "choices", "answer")
AS_TASK: Mapping[str, Any] = {
    "output_type": "multiple_choice",
    "test_split": "test",
    "fewshot_split": "test",  # the harness never shows a question as its own example
    "doc_to_text": "question",
    "doc_to_choice": "choices",
    "doc_to_target": "answer",
}
"""The questions in the harness's words. The prompt has no words of ours, since the questions may be in any language."""


def read_questions(path: Path, encoding: str = "") -> list[dict[str, Any]]:
    """The rows of a file, each with its answer as a number from 0. Raises DataError or OSError."""
    found: list[dict[str, Any]] = []
    with path.open("rb") as file:
        for where, row in rows(file, str(path), _FIELDS, encoding=encoding):
            if len(found) == MAX_QUESTIONS:
                raise DataError(f"{path} has more than {MAX_QUESTIONS:,} questions: split it")
            found.append(_question(row, where))
    if not found:
        raise DataError(f"{path} has no questions")
    return found


def _question(row: Mapping[str, Any], where: str) -> dict[str, Any]:
    question, choices, answer = map(row.get, _FIELDS)
    if not _is_text(question):
        example = '{"question": "...", "choices": ["...", "..."], "answer": 0}'
        raise DataError(f'{where}: no text in "question". Write rows like {example}, or give a YAML task')
    if not isinstance(choices, list) or len(choices) < 2 or not all(map(_is_text, choices)):
        raise DataError(f'{where}: "choices" must be a list of two or more texts')
    if isinstance(answer, str):
        names = choices if answer in choices else list(ascii_uppercase)
        answer = names.index(answer) if answer in names else None
    if type(answer) is not int or not 0 <= answer < len(choices):
        raise DataError(f'{where}: "answer" must be one of the choices, its letter from A, or its number from 0')
    return {"question": question, "choices": choices, "answer": answer}


def _is_text(value: object) -> bool:
    return isinstance(value, str) and bool(value.strip())
