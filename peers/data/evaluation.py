"""Decides on which evaluation data sets and exams a peer scores the Shared Base, and what their scores are called.

The supervisor makes this plan, and the trainer carries it out. A score's name reaches the node and maybe other members,
so it is a file's name only if the data is open.
"""

import os
from collections import Counter
from collections.abc import Collection, Sequence
from pathlib import Path

import blake3
import msgspec

from peers.data.gather import DataFile
from peers.data.questions import Question, exam_name, has_rows, read_questions
from peers.documents.remarks import Remarks
from swarm.errors import DataError, PolicyError, UnlabelledDataError, UsageError
from swarm.sandbox.levels import NONE
from swarm.sovereignty.files.labelling import LabelledFile, Survey, is_for_evaluation_alone
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import restrictions_of
from swarm.sovereignty.policy import Dataset
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Privacy
from swarm.text.escaping import printable

MAX_SETS = 8
MAX_EXAMS = 8
MAX_EXAM_QUESTIONS = 5000
MAX_EXAM_CHARACTERS = 10_000_000
"""The limit for the text that the model reads in one exam, where a question counts once for each of its choices."""
_MAX_NAME_CHARACTERS = 56
"""This leaves room for a tag within the limit for a score's name."""
_TAG_BYTES = 2
_OWN_DATASET = 'a data set with uses = ["evaluation"]'


class ScoredData(msgspec.Struct, frozen=True, kw_only=True):
    """The data behind one score: the files of an evaluation data set, or the one file of an exam."""

    name: str
    dataset: str
    language: str
    files: tuple[DataFile, ...]


class EvaluationPlan(msgspec.Struct, frozen=True, kw_only=True):
    """What the built-in trainer scores besides the held-out part of its training text."""

    folder: bytes = b""
    """The data folder."""
    sets: tuple[ScoredData, ...] = ()
    exams: tuple[ScoredData, ...] = ()
    exam_every: int | None = None
    """The rounds between two exams, or None for as few as the time for scoring allows."""


def may_be_scored(dataset: Dataset) -> bool:
    """Return whether a peer may compute a score on a data set. Whether the score may leave is a separate decision."""
    # No privacy budget covers a score, and the trainer runs in no enclave.
    return is_for_evaluation_alone(dataset) and dataset.privacy not in (Privacy.DP, Privacy.ENCLAVE)


def is_usable_in(dataset: Dataset, country: str) -> bool:
    """Return whether a peer may read a data set in a country, which is "" if it is unknown."""
    return restrictions_of(dataset, NONE).may_be_used_in(country)


def find_exams(paths: Sequence[Path], folder: Path, survey: Survey) -> tuple[LabelledFile, ...]:
    """Return the labelled files that `--exam` names, each once, after checking all of their questions.

    Raises:
        UsageError: there are too many, or one is missing or has no rows.
        PolicyError: the policy does not label one for evaluation.
        DataError: one is malformed or too large.
    """
    by_target = {os.path.realpath(path): path for path in paths}
    if len(by_target) > MAX_EXAMS:
        raise UsageError(f"--exam names {len(by_target)} files, and a peer runs at most {MAX_EXAMS}: merge some")
    if not by_target:
        return ()

    labelled = {os.path.realpath(file.path): file for file in survey.labelled}
    omissions = {os.path.realpath(file.path): file.why for file in survey.left_out}
    exams: list[LabelledFile] = []
    for target, path in by_target.items():
        if not path.exists():
            hint = f"did you mean {folder / path}?" if (folder / path).exists() else "correct it, or leave it out"
            raise UsageError(f"--exam {path} does not exist: {hint}")
        if not path.is_file() or not has_rows(path):
            raise UsageError(
                f"--exam {path}: give a file of questions in JSON, CSV, Parquet or Arrow. Folders and YAML tasks are "
                "for `tapestry eval --tasks`"
            )
        if target not in labelled:
            cause = f" ({omissions[target]})" if target in omissions else ""
            raise UnlabelledDataError(f"--exam {path} has no label{cause}: put it into {folder}, in {_OWN_DATASET}")
        exam = labelled[target]
        _require_scorable(exam)
        read_exam(DataFile.of(exam), Remarks())  # the trainer reads it again, and shows the remarks
        exams.append(exam)
    return tuple(exams)


def _require_scorable(exam: LabelledFile) -> None:
    dataset = exam.dataset
    subject = f"--exam {exam.path}: its data set {dataset.name}"
    if not is_for_evaluation_alone(dataset):
        raise PolicyError(
            f"{subject} is for {', '.join(dataset.uses)}: move the exam to {_OWN_DATASET}", Reason.PURPOSE_MISMATCH
        )
    if not may_be_scored(dataset):
        raise PolicyError(
            f'{subject} has privacy = "{dataset.privacy}", which no score has: use questions that do not need it',
            Reason.PRIVACY_MISSING,
        )


def read_exam(file: DataFile, remarks: Remarks) -> list[Question]:
    """Return the questions of a peer's exam. Raises DataError if it is malformed or too large."""
    questions = read_questions(file, remarks, MAX_EXAM_QUESTIONS)
    characters = sum(len(question.prompt) + len(choice) for question in questions for choice in question.choices)
    if characters > MAX_EXAM_CHARACTERS:
        raise DataError(
            f"{file.name} has {characters:,} characters, counting each question once for each choice, and a peer's "
            f"exam may have {MAX_EXAM_CHARACTERS:,}: shorten it, or run it with `tapestry eval --tasks`"
        )
    return questions


def group_sets(files: Sequence[LabelledFile], datasets: Sequence[Dataset]) -> list[ScoredData]:
    """Group evaluation files by data set, in the order of the policy's `datasets`."""
    sets: list[ScoredData] = []
    for dataset in datasets:
        own_files = tuple(DataFile.of(file) for file in files if file.dataset.name == dataset.name)
        if own_files:
            name = _unused_name(_shorten(dataset.name), [scored.name for scored in sets])
            sets.append(ScoredData(name=name, dataset=dataset.name, language=dataset.language, files=own_files))
    return sets


def name_exams(files: Sequence[LabelledFile], folder: Path) -> dict[LabelledFile, ScoredData]:
    """Name each exam in a data folder after its file if that is open, and otherwise after its data set.

    A policy releases scores by name, so a name must not pass to another exam when the options change. Names that
    could mean several files therefore get a tag, which is a short hash of the path.
    """
    stems = {file: _shorten(exam_name(file.path)) for file in files if file.dataset.label is Label.OPEN}
    stem_counts = Counter(stems.values())
    exams: dict[LabelledFile, ScoredData] = {}
    for file in sorted(files, key=lambda file: file.path):
        dataset = file.dataset
        name = stems.get(file, _shorten(dataset.name))
        if file not in stems or stem_counts[name] > 1:
            tag = blake3.blake3(os.fsencode(file.path.relative_to(folder))).hexdigest(_TAG_BYTES)
            name = f"{name} {tag}"
        name = _unused_name(name, [exam.name for exam in exams.values()])
        exams[file] = ScoredData(name=name, dataset=dataset.name, language=dataset.language, files=(DataFile.of(file),))
    return exams


def _shorten(name: str) -> str:
    return printable(name)[:_MAX_NAME_CHARACTERS]


def _unused_name(stem: str, taken: Collection[str]) -> str:
    """Return `stem`, with a number if it is taken."""
    name = stem
    number = 1
    while name in taken:
        number += 1
        name = f"{stem} {number}"
    return name
