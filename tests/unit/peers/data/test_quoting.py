"""A TSV table is read as it was written, or is refused with the setting that reads it.

Some programs put quotation marks around cells as in CSV, while others write the text as it is, so that its quotation
marks are part of it. The reader guesses which from the first rows, unless the data policy sets `quoting`.
"""

import csv
import io

import pandas
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from peers.data.formats import quoting
from peers.data.formats.rows import documents
from peers.documents.remarks import Remarks
from swarm.errors import DataError
from tests.long import example_count
from tests.unit.peers.data.file_formats import encode_csv, read_documents

SPEECH_OVER_THREE_ROWS = ['"The tide is out.', "We can walk.", 'Bring boots."', "They went."]
"""Texts whose first three a CSV reader would take for one quoted cell."""
TEXT_IN_LAST_COLUMN = "{id}\t{speaker}\t{text}\n"


def encode_unquoted(texts: list[str], row_format: str = TEXT_IN_LAST_COLUMN) -> bytes:
    """Return a table with a header, whose cells hold the texts as they are."""
    table = row_format.format(id="id", speaker="speaker", text="text")
    for number, text in enumerate(texts):
        table += row_format.format(id=number, speaker="SPEAKER", text=text)
    return table.encode()


@pytest.mark.parametrize("row_format", [TEXT_IN_LAST_COLUMN, "{text}\tclip-{id}.mp3\r\n", "{id}|{text}|{speaker}\n"])
@pytest.mark.parametrize(
    "texts",
    [
        SPEECH_OVER_THREE_ROWS,
        ['"Come in," she said.', "He came."],
        ["He came.", '"Never closed', "He went."],
        ['A 5" nail.', '"Yes, please."'],
        ['"Yes."', "He came."],
        ['"Go" or "stay"', '"'],
    ],
)
def test_quotation_marks_in_an_unquoted_table_are_text(texts: list[str], row_format: str) -> None:
    assert read_documents(encode_unquoted(texts, row_format), "a.tsv") == texts


@pytest.mark.parametrize("columns", [["id", "text"], ["text", "id"], ["text"]])
@pytest.mark.parametrize("style", [csv.QUOTE_MINIMAL, csv.QUOTE_ALL, csv.QUOTE_NONNUMERIC])
@pytest.mark.parametrize(
    "texts",
    [SPEECH_OVER_THREE_ROWS, ['"Come in," she said.', "b"], ["two\nlines", "b"], ["a\ttab", "b"], ["a\tb\nc", '5"']],
)
def test_tables_written_by_pandas_are_read_correctly(texts: list[str], style: int, columns: list[str]) -> None:
    frame = pandas.DataFrame({"id": range(len(texts)), "text": texts})[columns]
    table = frame.to_csv(sep="\t", index=False, quoting=style).encode()

    assert read_documents(table, "a.tsv") == texts


@settings(max_examples=example_count(300), database=None)
@given(texts=st.lists(st.text('ab" \t\n,', min_size=1, max_size=8), max_size=5))
def test_quoted_table_is_read_correctly_or_refused_with_the_setting(texts: list[str]) -> None:
    table = encode_csv(texts, delimiter="\t")

    try:
        assert read_documents(table, "a.tsv") == texts
    except DataError as error:
        assert 'quoting = "csv"' in str(error)


@settings(max_examples=example_count(300), database=None)
@given(texts=st.lists(st.text('ab" ,', max_size=5), max_size=5))
def test_other_columns_of_an_unquoted_table_never_become_text(texts: list[str]) -> None:
    table = encode_unquoted(texts)

    assert read_documents(table, "a.tsv", quoting="none") == texts
    try:
        guessed_texts = read_documents(table, "a.tsv")
    except DataError as error:
        assert 'quoting = "none"' in str(error)
    else:
        assert len(guessed_texts) == len(texts)
        assert "SPEAKER" not in "".join(guessed_texts)


def test_table_with_ambiguous_quoting_needs_the_setting() -> None:
    table = b'name\ttext\nAda\t"one\nBob\ttwo"\n'

    with pytest.raises(DataError, match=r'line 2: .* quoting = "none" .* quoting = "csv"'):
        read_documents(table, "a.tsv")
    assert read_documents(table, "a.tsv", quoting="none") == ['"one', 'two"']
    assert read_documents(table, "a.tsv", quoting="csv") == ["one\nBob\ttwo"]


def test_guessed_quoting_is_reported() -> None:
    as_excel_writes = io.BytesIO(b'id\ttext\n1\tone\n2\t"two, three"\n')
    remarks = Remarks()

    texts = list(documents(as_excel_writes, "a.tsv", remarks=remarks))

    assert texts == ["one", "two, three"]
    assert remarks.lines[0].startswith("a.tsv, line 3: quotation marks around a cell are taken off")


@pytest.mark.parametrize(
    ("first_text", "later_texts"),
    [
        pytest.param('"a, b"', SPEECH_OVER_THREE_ROWS, id="quoted comma, then speech"),
        pytest.param('"a ""b"""', SPEECH_OVER_THREE_ROWS, id="doubled marks, then speech"),
        pytest.param('"a, b"', ['"So," he said.'], id="quoted comma, then text behind a mark"),
        pytest.param('"a"', ['"a ""b"""'], id="needless marks, then doubled ones"),
    ],
)
def test_later_row_that_contradicts_the_guessed_quoting_is_refused(
    first_text: str, later_texts: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    # The fillers put the later texts beyond the part from which the reader guesses. They begin in line 12.
    monkeypatch.setattr(quoting, "_LOOKAHEAD_CHARACTERS", 50)
    fillers = ["filler"] * 9
    table = encode_unquoted([first_text, *fillers, *later_texts])

    with pytest.raises(DataError, match=r'line 12: .*quoting = "none"'):
        read_documents(table, "a.tsv")
