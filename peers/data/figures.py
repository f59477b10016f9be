"""Finds the CSV and JSON files that are no prose, such as tables of figures and settings, so that they are left out.

Such a file lacks the field that should hold the text, and has hardly any sentences in its other fields. A file that has
sentences there stays an error, because its owner probably wants them and has to name their field.
"""

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

import msgspec

from peers.data.formats.fields import ABSENT, value_at
from peers.data.formats.lines import text_parts
from peers.data.formats.rows import TEXT_FIELD, rows
from peers.data.formats.tables import NO_HEADER
from peers.data.gather import DataFile
from peers.data.shards.chat_files import has_conversations_in
from swarm.errors import DataError
from swarm.sovereignty.files.data_folder import LeftOut
from swarm.sovereignty.files.formats import FileKind, Format, format_of
from swarm.sovereignty.files.labelling import LabelledFile, Survey
from swarm.sovereignty.uses import Use
from swarm.text.decoding import NotTextError
from swarm.text.prose import is_prose

NO_PROSE_CAUSE = "no prose, but figures, names or settings"
_KINDS = (FileKind.CSV, FileKind.TSV, FileKind.JSON_ARRAY, FileKind.JSON_LINES)
_SAMPLE_CHARACTERS = 2**16
_BETWEEN_VALUES = re.compile(r'["\t\r\n|]|[,;](?! [^\W\d])')
"""A comma or semicolon before a space and a letter is taken for part of a sentence."""
_FIRST_LINE = re.compile(r"\A\s*+[^\r\n]*+(?=\s+\S)")
_JSON_ESCAPES = re.compile(r"(?:\\u[0-9a-fA-F]{4}|\\[nt\"])+")


def without_figures(survey: Survey) -> Survey:
    """Return a survey in which the training files that are no prose are left out.

    If that would leave nothing to which the policy's `field` applies, the field is probably wrong. The files then stay,
    so that reading them says which fields they have.
    """
    training = [file for file in survey.labelled if file.dataset.uses != (Use.EVALUATION,)]
    figures = {file.path for file in training if _holds_figures(DataFile.of(file))}
    others = [file for file in training if file.path not in figures]
    if not figures or not others:
        return survey

    with_rows = {file.dataset.name for file in others if _has_rows(file)}
    kept: list[LabelledFile] = []
    left_out = list(survey.left_out)
    for file in survey.labelled:
        may_have_wrong_field = file.dataset.field != TEXT_FIELD and file.dataset.name not in with_rows
        if file.path in figures and not may_have_wrong_field:
            left_out.append(LeftOut(file.path, NO_PROSE_CAUSE))
        else:
            kept.append(file)
    left_out.sort(key=lambda file: file.path.parts)
    return replace(survey, labelled=tuple(kept), left_out=tuple(left_out))


def _has_rows(file: LabelledFile) -> bool:
    file_format = format_of(file.path.name)
    return file_format is not None and file_format.has_rows


def _holds_figures(file: DataFile) -> bool:
    """Judge a file by its beginning. One that cannot be read does not count, since reading it later reports why."""
    file_format = format_of(file.name)
    if file_format is None or file_format.kind not in _KINDS:
        return False
    with suppress(OSError, DataError), Path(file.name).open("rb") as source:
        file, sample = _read_sample(source, file, file_format)
        source.seek(0)
        if not _lacks_field(source, file, file_format.kind, sample):
            return False
        if file_format.kind in (FileKind.CSV, FileKind.TSV):
            sample = _FIRST_LINE.sub("", sample)  # a title or a header may be as long as a sentence
        source.seek(0)
        return not has_conversations_in(source, file) and not is_prose(_values(sample))
    return False


def _read_sample(source: BinaryIO, file: DataFile, file_format: Format) -> tuple[DataFile, str]:
    """Return the file with an encoding that fits it, and its first characters. Raises DataError.

    A guessed encoding will do, because nothing that is decoded here is learnt.
    """
    try:
        return file, next(text_parts(source, file.name, file_format.packed, file.encoding), "")[:_SAMPLE_CHARACTERS]
    except DataError as error:
        cause = error.__context__
        if not isinstance(cause, NotTextError) or not cause.likely:
            raise
    source.seek(0)
    sample = next(text_parts(source, file.name, file_format.packed, cause.likely), "")
    return msgspec.structs.replace(file, encoding=cause.likely), sample[:_SAMPLE_CHARACTERS]


def _lacks_field(source: BinaryIO, file: DataFile, kind: FileKind, sample: str) -> bool:
    try:
        first = next(rows(source, file.name, (file.field,), encoding=file.encoding, quoting=file.quoting), None)
    except DataError as error:
        if kind is FileKind.JSON_ARRAY:
            # A list of numbers, or settings with comments, are no rows. Damaged rows would still name the field.
            return f'"{file.field.lower()}"' not in sample.lower()
        return NO_HEADER in str(error)
    return first is not None and value_at(first[1], file.field) is ABSENT


def _values(sample: str) -> Sequence[str]:
    """Cut text roughly into the cells of a table, or into the keys and values of JSON."""

    def unescape(escapes: re.Match[str]) -> str:
        return re.sub('["\n\t]', " ", json.loads(f'"{escapes[0]}"'))

    return _BETWEEN_VALUES.split(_JSON_ESCAPES.sub(unescape, sample))
