"""Quotation marks in TSV: a table comes back as it was written, or is refused with the setting that reads it."""

import io

import pandas
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from peers.data.formats import quoting
from peers.data.formats.remarks import Remarks
from peers.data.formats.rows import documents
from swarm.errors import DataError
from tests.long import example_count
from tests.unit.peers.data.file_formats import read, table

OVER_ROWS = ['"The tide is out.', "We can walk.", 'Bring boots."', "They went."]


def plain(texts: list[str], row: str = "{n}\tSPEAKER\t{text}\n") -> bytes:
    header = row.replace("SPEAKER", "speaker").format(n="id", text="text")
    return (header + "".join(row.format(n=n, text=text) for n, text in enumerate(texts))).encode()


@pytest.mark.parametrize("row", ["{n}\tSPEAKER\t{text}\n", "{text}\tclip-{n}.mp3\r\n", "{n}|{text}|SPEAKER\n"])
@pytest.mark.parametrize(
    "texts",
    [
        OVER_ROWS,
        ['"Come in," she said.', "He came."],
        ["He came.", '"Never closed', "He went."],
        ['A 5" nail.', '"Yes, please."'],
        ['"Yes."', "He came."],
        ['"Go" or "stay"', '"'],
    ],
)
def test_quotation_marks_in_an_unquoted_table_are_text(texts: list[str], row: str) -> None:
    assert read(plain(texts, row), "a.tsv") == texts


@pytest.mark.parametrize("columns", [["id", "text"], ["text", "id"], ["text"]])
@pytest.mark.parametrize("style", [0, 1, 2])
@pytest.mark.parametrize(
    "texts", [OVER_ROWS, ['"Come in," she said.', "b"], ["two\nlines", "b"], ["a\ttab", "b"], ["a\tb\nc", '5"']]
)
def test_tables_written_by_pandas_are_read_correctly(texts: list[str], style: int, columns: list[str]) -> None:
    frame = pandas.DataFrame({"id": range(len(texts)), "text": texts})[columns]
    assert read(frame.to_csv(sep="\t", index=False, quoting=style).encode(), "a.tsv") == texts


@settings(max_examples=example_count(300), database=None)
@given(texts=st.lists(st.text('ab" \t\n,', min_size=1, max_size=8), max_size=5))
def test_quoted_table_is_read_correctly_or_refused_with_the_setting(texts: list[str]) -> None:
    try:
        assert read(table(texts, "\t"), "a.tsv") == texts
    except DataError as error:
        assert 'quoting = "csv"' in str(error)


@settings(max_examples=example_count(300), database=None)
@given(texts=st.lists(st.text('ab" ,', max_size=5), max_size=5))
def test_other_columns_never_become_text(texts: list[str]) -> None:
    assert read(plain(texts), "a.tsv", quoting="none") == texts
    try:
        found = read(plain(texts), "a.tsv")
    except DataError as error:
        assert 'quoting = "none"' in str(error)
    else:
        assert len(found) == len(texts)
        assert "SPEAKER" not in "".join(found)


def test_table_with_ambiguous_quoting_is_refused() -> None:
    data = b'name\ttext\nAda\t"one\nBob\ttwo"\n'
    with pytest.raises(DataError, match=r'line 2: .* quoting = "none" .* quoting = "csv"'):
        read(data, "a.tsv")
    assert read(data, "a.tsv", quoting="none") == ['"one', 'two"']
    assert read(data, "a.tsv", quoting="csv") == ["one\nBob\ttwo"]


def test_guessed_quoting_is_reported() -> None:
    remarks = Remarks()
    as_excel_writes = io.BytesIO(b'id\ttext\n1\tone\n2\t"two, three"\n')
    assert list(documents(as_excel_writes, "a.tsv", remarks=remarks)) == ["one", "two, three"]
    assert remarks.lines[0].startswith("a.tsv, line 3: quotation marks around a cell are taken off")


@pytest.mark.parametrize(
    ("first", "later"),
    [('"a, b"', OVER_ROWS), ('"a ""b"""', OVER_ROWS), ('"a, b"', ['"So," he said.']), ('"a"', ['"a ""b"""'])],
)
def test_later_row_that_contradicts_the_guessed_quoting_is_refused(
    first: str, later: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quoting, "_LOOKAHEAD_CHARACTERS", 50)
    with pytest.raises(DataError, match=r'line 12: .*quoting = "none"'):
        read(plain([first, *["filler"] * 9, *later]), "a.tsv")
