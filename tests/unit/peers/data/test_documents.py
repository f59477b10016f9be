"""Any text comes back from any format, however packed and saved. Errors name an unreadable file and show no text."""

import io
import random

import pyarrow
import pyarrow.ipc
import pyarrow.parquet
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from peers.data.formats import compressed, lines
from peers.data.formats.rows import documents
from swarm.errors import DataError
from tests.long import example_count
from tests.unit.peers.data.file_formats import MORE_PACKS, PACK, WRITE, json_lines, read, zstd


@pytest.mark.parametrize("pack", PACK)
@pytest.mark.parametrize("name", WRITE)
@settings(max_examples=example_count(25), database=None)
@given(texts=st.lists(st.text(st.characters(exclude_categories=["Cs"])), max_size=6))
def test_text_round_trips_in_every_format(name: str, pack: str, texts: list[str]) -> None:
    # Without the setting, a TSV with ambiguous quoting is refused (test_quoting.py).
    assert read(PACK[pack](WRITE[name](texts)), name + pack, quoting="csv") == texts


@pytest.mark.parametrize("pack", PACK)
def test_plain_text_is_streamed_in_consecutive_parts(pack: str) -> None:
    text = "Größe 三つ目\r\n\n" * 100_000
    parts = read(PACK[pack](text.encode()), f"a.txt{pack}")
    assert len(parts) > 1
    assert "".join(parts) == text


@pytest.mark.parametrize("pack", PACK | MORE_PACKS)
@pytest.mark.parametrize("name", [*WRITE, "a.txt", "wiki_00"])
def test_corrupted_input_never_crashes_a_reader(name: str, pack: str) -> None:
    """Whole files with a few bytes changed or cut, and noise, are read or refused."""
    draw = random.Random(name + pack)
    texts = ['Ein Text, mit "Zitat"', "二つ目\nhier", "drei"] * 3
    whole = (PACK | MORE_PACKS)[pack](WRITE.get(name, json_lines)(texts))
    refused = 0
    for _ in range(12):
        data = bytearray(whole)
        for _ in range(draw.randrange(1, 4)):
            data[draw.randrange(len(data))] = draw.randrange(256)
        cut = bytes(data[: draw.randrange(len(data))]) if draw.random() < 0.3 else bytes(data)
        for each in (cut, draw.randbytes(200)):
            try:
                assert all(isinstance(text, str) for text in read(each, name + pack))
            except DataError as error:
                refused += 1
                assert str(error).startswith(name + pack)
                assert "Zitat" not in str(error)
    assert refused > 8


class Counted(io.BytesIO):
    """A file that counts the bytes read from it."""

    count = 0

    def read(self, size: int | None = -1, /) -> bytes:
        found = super().read(size)
        self.count += len(found)
        return found


@pytest.mark.parametrize("pack", PACK)
@pytest.mark.parametrize("name", ["a.txt", "a.jsonl", "a.json", "a.csv"])
def test_first_document_arrives_before_the_whole_file_is_read(name: str, pack: str) -> None:
    draw = random.Random(1)
    texts = [draw.randbytes(5000).hex() for _ in range(800)]
    file = Counted(PACK[pack](WRITE.get(name, json_lines)(texts)))
    assert next(documents(file, name + pack))
    assert 0 < file.count < len(file.getvalue()) / 2


SAVED = {
    "mark": lambda text: text.encode("utf-8-sig"),
    "utf-16": lambda text: text.encode("utf-16"),
    "windows line ends": lambda text: text.replace("\n", "\r\n").encode(),
    "old mac line ends": lambda text: text.replace("\n", "\r").encode(),
    "no last line end": lambda text: text.rstrip("\n").encode(),
    "empty lines": lambda text: text.replace("\n", "\n\n").encode(),
}


@pytest.mark.parametrize("saved", SAVED)
@pytest.mark.parametrize("name", ["a.jsonl", "a.json", "a.csv", "a.tsv"])
def test_files_read_the_same_however_they_were_saved(name: str, saved: str) -> None:
    texts = ["größer", "zwei, drei", "3"]
    written = WRITE[name](texts).decode().replace("\r\n", "\n")
    assert read(SAVED[saved](written), name) == texts


def test_a_code_page_is_used_when_it_is_given_and_proposed_when_not() -> None:
    data = 'id;text\n1;"Zażółć gęślą jaźń"\n'.encode("cp1250")
    assert read(data, "a.csv", encoding="cp1250") == ["Zażółć gęślą jaźń"]
    with pytest.raises(DataError, match=r'a\.csv, line 2: not UTF-8 .* set encoding = "cp1250"'):
        read(data, "a.csv")
    with pytest.raises(DataError, match="UTF-8 text, not cp1250: label it in a data set without `encoding`"):
        read("id;text\n1;Zażółć gęślą jaźń\n".encode(), "a.csv", encoding="cp1250")
    with pytest.raises(DataError, match="no encoding is called 'cp99'"):
        read(data, "a.csv", encoding="cp99")


@pytest.mark.parametrize(
    "text",
    [
        "text;id\nEins, zwei;1\n",
        "sep=;\ntext;id\nEins, zwei;1\n",
        "Text | Id\nEins, zwei | 1\n",
        "Reden 2024;;\n;;\nid;text;\n1;Eins, zwei;\n;;\n",
        '"Reden, 2024"\n\nid,text\n1,"Eins, zwei"\n,\n',
        'id, text\n1, "Eins, zwei"\n',
        "text\nEins, zwei\n",
        "id\ttext\n1\tEins, zwei\n",
        "id;note;text\n1;see the text,text;Eins, zwei\n",
    ],
)
def test_common_csv_dialects_are_read(text: str) -> None:
    assert [each.strip() for each in read(text.encode(), "a.csv")] == ["Eins, zwei"]


def test_parquet_text_stored_as_bytes_is_decoded() -> None:
    written = io.BytesIO()
    pyarrow.parquet.write_table(pyarrow.table({"text": [b"gr\xc3\xb6\xc3\x9fer", b"zwei"]}), written)
    assert read(written.getvalue(), "a.parquet") == ["größer", "zwei"]
    pyarrow.parquet.write_table(pyarrow.table({"text": [b"one", b"gr\xf6"]}), written := io.BytesIO())
    with pytest.raises(DataError, match="after row 1: not a readable Parquet file"):
        read(written.getvalue(), "a.parquet")


def test_nonstandard_and_empty_json_is_read() -> None:
    rows = b'{"score": NaN, "text": "a"}\n{"text": "half \\ud83d"}\n{"text": "\\ud83d\\ude00"}'
    expected = ["a", "half \ufffd", "\U0001f600"]
    assert read(rows, "a.jsonl") == read(rows, "a.json") == expected
    assert read(b"[" + rows.replace(b"\n", b",") + b"]", "a.json") == expected
    assert read(b"[]", "a.json") == read(b"", "a.json") == read(b"\n", "a.jsonl") == read(b"", "a.csv") == []


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("a.jsonl", '{"text": "secret",}', "line 1: not a JSON object: a trailing comma"),
        ("a.jsonl", '{"text": "secret"},\n', "a comma behind the object"),
        ("a.jsonl", '[{"text": "secret"}]', "line 1: not a JSON object, but an array"),
        ("a.jsonl", "{'text': 'secret'}", "single quotation marks"),
        ("a.jsonl", '\n\n{\n"text": "secret"}', "line 3: not a JSON object: it is cut off, or continues in the next"),
        ("a.jsonl", '{"text": ' + "9" * 5000 + "}", "a number with thousands of digits"),
        ("a.json", '[{"text": "secret"},\n]', "line 2: a comma behind the last object"),
        ("a.json", '[{"text": "secret"}\n{"text": "secret"}]', "line 2: no comma between two objects"),
        ("a.json", '[{"text": "secret"}', "the array has no end"),
        ("a.json", '[{"text": "secret"},\n"secret"]', "line 2: not a JSON object, but a text"),
        ("a.json", '[{"text": "secret"},\n{"text": "sec', "line 2: not JSON: a text without its closing"),
        ("a.json", '[{"a":' * 100_000, "line 1: not JSON: nested too deeply"),
        ("a.csv", "id,body\n1,secret\n", "no header row with a column 'text'"),
        ("a.csv", "id,text\n1,secret, secret\n", "line 2: 3 cells under a header of 2"),
        ("a.csv", "id,text\n1,one\nsecret\n", "line 3: the row ends before its column 'text'"),
        ("a.csv", 'id,text\n1,"one\ntwo"\n2,"secret\n', "line 4: a quotation mark opens a text, and none closes it"),
        ("a.csv", 'id,text\n1,"one "secret" two"\n', "line 2: a quotation mark within a text"),
        ("a.csv", "text,text\n1,2\n", "two columns are called 'text'"),
        ("a.doc", "secret", "no data file"),
    ],
)
def test_the_cause_is_named_and_the_content_is_not_shown(name: str, content: str, cause: str) -> None:
    with pytest.raises(DataError) as refusal:
        read(content.encode(), name)
    assert str(refusal.value).startswith(name)
    assert cause in str(refusal.value)
    assert "secret" not in str(refusal.value)


@pytest.mark.parametrize("pack", [".gz", ".zst"])
def test_truncated_or_mislabelled_compressed_file_is_reported(pack: str) -> None:
    draw = random.Random(2)
    whole = PACK[pack](json_lines([draw.randbytes(5000).hex() for _ in range(300)]))
    with pytest.raises(DataError, match=rf"a\.jsonl{pack}, line \d\d+: the packed file is cut off"):
        read(whole[: len(whole) // 2], f"a.jsonl{pack}")
    with pytest.raises(DataError, match=r"is not packed with .*, whatever its name says"):
        read(b'{"text": "plain"}\n', f"a.jsonl{pack}")


@pytest.mark.parametrize("name", ["a.txt", "a.jsonl", "a.csv", "a.parquet"])
def test_decompression_bomb_is_refused(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compressed, "ALWAYS_ALLOWED_BYTES", 2**20)
    with pytest.raises(DataError, match="unpacks to more than 250 times its size"):
        read(zstd.compress(b"\n" * 2**22), f"{name}.zst")


def test_long_texts_are_read_up_to_the_line_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    novel = "word " * 400_000
    for name in ("a.csv", "a.jsonl", "a.json"):
        assert read(WRITE[name]([novel]), name) == [novel]
    monkeypatch.setattr(lines, "MAX_CHARACTERS", 2**20)
    with pytest.raises(DataError, match=r"a\.jsonl, line 2: longer than 1,048,576 characters"):
        read(json_lines(["short", novel]), "a.jsonl")
