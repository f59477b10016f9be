"""Any text is read back unchanged from any file format, however the file was compressed and saved.

If a file cannot be read, the error names the file and the cause, but shows none of its text, which may be private.
"""

import io
import random

import pyarrow
import pyarrow.parquet
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from peers.data.formats import lines
from peers.data.formats.rows import documents
from peers.documents import compressed
from swarm.errors import DataError
from tests.long import LAB, example_count
from tests.unit.peers.data.file_formats import COMPRESSORS, ENCODERS, encode_json_lines, read_documents

MIB = 2**20
COMMON_ENDINGS = ("", ".gz", ".zst")
TEXT_WITHOUT_SURROGATES = st.text(st.characters(exclude_categories=["Cs"]))


def encode_file(texts: list[str], name: str, ending: str) -> bytes:
    """Return the content of the file `name + ending`. Files without rows, such as a.txt, get JSON lines as text."""
    encode = ENCODERS.get(name, encode_json_lines)
    return COMPRESSORS[ending](encode(texts))


@pytest.mark.parametrize("ending", COMMON_ENDINGS)
@pytest.mark.parametrize("name", ENCODERS)
@settings(max_examples=example_count(25), database=None)
@given(texts=st.lists(TEXT_WITHOUT_SURROGATES, max_size=6))
def test_text_round_trips_in_every_format(name: str, ending: str, texts: list[str]) -> None:
    content = encode_file(texts, name, ending)

    # Without the setting, a TSV with ambiguous quoting is refused (test_quoting.py).
    assert read_documents(content, name + ending, quoting="csv") == texts


@pytest.mark.parametrize("ending", COMMON_ENDINGS)
def test_plain_text_is_streamed_in_consecutive_parts(ending: str) -> None:
    text = "Größe 三つ目\r\n\n" * 100_000

    parts = read_documents(COMPRESSORS[ending](text.encode()), f"a.txt{ending}")

    assert len(parts) > 1
    assert "".join(parts) == text


def corrupt(content: bytes, rng: random.Random) -> bytes:
    """Change up to three bytes, and sometimes also cut off the end."""
    damaged = bytearray(content)
    for _ in range(rng.randrange(1, 4)):
        damaged[rng.randrange(len(damaged))] = rng.randrange(256)
    if rng.random() < 0.3:
        return bytes(damaged[: rng.randrange(len(damaged))])
    return bytes(damaged)


@pytest.mark.parametrize("ending", COMPRESSORS)
@pytest.mark.parametrize("name", [*ENCODERS, "a.txt", "wiki_00"])
def test_corrupted_input_never_crashes_a_reader(name: str, ending: str) -> None:
    rng = random.Random(name + ending)
    intact = encode_file(['Ein Text, mit "Zitat"', "二つ目\nhier", "drei"] * 3, name, ending)
    corrupted_files: list[bytes] = []
    for _ in range(12):
        corrupted_files.append(corrupt(intact, rng))
        corrupted_files.append(rng.randbytes(200))
    refusals = 0

    for content in corrupted_files:
        try:
            texts = read_documents(content, name + ending)
        except DataError as error:
            refusals += 1
            assert str(error).startswith(name + ending)
            assert "Zitat" not in str(error)
        else:
            assert all(isinstance(text, str) for text in texts)

    assert refusals > len(corrupted_files) // 3


class CountingFile(io.BytesIO):
    """A file that counts the bytes read from it."""

    read_bytes = 0

    def read(self, size: int | None = -1, /) -> bytes:
        data = super().read(size)
        self.read_bytes += len(data)
        return data


@pytest.mark.parametrize(
    ("name", "ending"),
    [
        *((name, "") for name in ("a.txt", "a.jsonl", "a.json", "a.csv")),
        ("a.txt", ".zst"),
        ("a.jsonl", ".gz"),
        *(pytest.param(name, ".zst", marks=LAB) for name in ("a.jsonl", "a.json", "a.csv")),
        *(pytest.param(name, ".gz", marks=LAB) for name in ("a.txt", "a.json", "a.csv")),
    ],
)
def test_first_document_arrives_before_the_whole_file_is_read(name: str, ending: str) -> None:
    rng = random.Random(1)
    content = encode_file([rng.randbytes(5000).hex() for _ in range(800)], name, ending)
    file = CountingFile(content)

    first_document = next(documents(file, name + ending))

    assert first_document
    assert 0 < file.read_bytes < len(content) / 2


WAYS_TO_SAVE = {
    "byte order mark": lambda text: text.encode("utf-8-sig"),
    "utf-16": lambda text: text.encode("utf-16"),
    "windows line ends": lambda text: text.replace("\n", "\r\n").encode(),
    "old mac line ends": lambda text: text.replace("\n", "\r").encode(),
    "no last line end": lambda text: text.rstrip("\n").encode(),
    "empty lines": lambda text: text.replace("\n", "\n\n").encode(),
}


@pytest.mark.parametrize("way", WAYS_TO_SAVE)
@pytest.mark.parametrize("name", ["a.jsonl", "a.json", "a.csv", "a.tsv"])
def test_files_read_the_same_however_they_were_saved(name: str, way: str) -> None:
    texts = ["größer", "zwei, drei", "3"]
    with_unix_line_ends = ENCODERS[name](texts).decode().replace("\r\n", "\n")

    assert read_documents(WAYS_TO_SAVE[way](with_unix_line_ends), name) == texts


def test_a_code_page_is_used_when_it_is_given_and_proposed_when_not() -> None:
    content = 'id;text\n1;"Zażółć gęślą jaźń"\n'.encode("cp1250")

    assert read_documents(content, "a.csv", encoding="cp1250") == ["Zażółć gęślą jaźń"]
    with pytest.raises(DataError, match=r'a\.csv, line 2: not UTF-8 .* set encoding = "cp1250"'):
        read_documents(content, "a.csv")


def test_a_code_page_does_not_apply_to_utf8_and_has_to_exist() -> None:
    text = "id;text\n1;Zażółć gęślą jaźń\n"

    assert read_documents(text.encode("utf-8"), "a.csv", encoding="cp1250") == ["Zażółć gęślą jaźń"]
    with pytest.raises(DataError, match="no encoding is called 'cp99'"):
        read_documents(text.encode("cp1250"), "a.csv", encoding="cp99")


@pytest.mark.parametrize(
    "table",
    [
        pytest.param("text;id\nEins, zwei;1\n", id="semicolons"),
        pytest.param("sep=;\ntext;id\nEins, zwei;1\n", id="Excel's hint"),
        pytest.param("Text | Id\nEins, zwei | 1\n", id="bars"),
        pytest.param("Reden 2024;;\n;;\nid;text;\n1;Eins, zwei;\n;;\n", id="title and empty cells"),
        pytest.param('"Reden, 2024"\n\nid,text\n1,"Eins, zwei"\n,\n', id="quoted title"),
        pytest.param('id, text\n1, "Eins, zwei"\n', id="spaces after commas"),
        pytest.param("text\nEins, zwei\n", id="one column"),
        pytest.param("id\ttext\n1\tEins, zwei\n", id="tabs"),
        pytest.param("id;note;text\n1;see the text,text;Eins, zwei\n", id="row that resembles a header"),
    ],
)
def test_common_csv_dialects_are_read(table: str) -> None:
    texts = read_documents(table.encode(), "a.csv")

    assert [text.strip() for text in texts] == ["Eins, zwei"]


def encode_binary_parquet(cells: list[bytes]) -> bytes:
    file = io.BytesIO()
    pyarrow.parquet.write_table(pyarrow.table({"text": cells}), file)
    return file.getvalue()


def test_parquet_text_stored_as_bytes_is_decoded_as_utf_8() -> None:
    in_utf_8 = encode_binary_parquet(["größer".encode(), b"zwei"])
    in_latin_1 = encode_binary_parquet([b"one", "grö".encode("latin-1")])

    assert read_documents(in_utf_8, "a.parquet") == ["größer", "zwei"]
    with pytest.raises(DataError, match="after row 1: not a readable Parquet file"):
        read_documents(in_latin_1, "a.parquet")


def test_json_with_nan_and_surrogates_is_read() -> None:
    rows = [b'{"score": NaN, "text": "a"}', b'{"text": "half \\ud83d"}', b'{"text": "\\ud83d\\ude00"}']
    as_lines = b"\n".join(rows)
    as_array = b"[" + b",".join(rows) + b"]"
    expected = ["a", "half \N{REPLACEMENT CHARACTER}", "\N{GRINNING FACE}"]

    assert read_documents(as_lines, "a.jsonl") == expected
    assert read_documents(as_lines, "a.json") == expected
    assert read_documents(as_array, "a.json") == expected


@pytest.mark.parametrize(("name", "content"), [("a.json", b"[]"), ("a.json", b""), ("a.jsonl", b"\n"), ("a.csv", b"")])
def test_an_empty_file_has_no_documents(name: str, content: bytes) -> None:
    assert read_documents(content, name) == []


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
        ("a.pages", "secret", "no data file"),
    ],
    ids=lambda text: text[:30],
)
def test_the_cause_is_named_and_the_content_is_not_shown(name: str, content: str, cause: str) -> None:
    with pytest.raises(DataError) as refusal:
        read_documents(content.encode(), name)

    assert str(refusal.value).startswith(name)
    assert cause in str(refusal.value)
    assert "secret" not in str(refusal.value)


@pytest.mark.parametrize("ending", [".gz", ".zst"])
def test_truncated_compressed_file_is_reported_with_the_line(ending: str) -> None:
    rng = random.Random(2)
    whole = encode_file([rng.randbytes(5000).hex() for _ in range(300)], "a.jsonl", ending)

    with pytest.raises(DataError, match=rf"a\.jsonl{ending}, line \d\d+: the packed file is cut off"):
        read_documents(whole[: len(whole) // 2], f"a.jsonl{ending}")


@pytest.mark.parametrize("ending", [".gz", ".zst"])
def test_plain_file_with_the_ending_of_a_compressed_one_is_reported(ending: str) -> None:
    with pytest.raises(DataError, match=r"is not packed with .*, whatever its name says"):
        read_documents(b'{"text": "plain"}\n', f"a.jsonl{ending}")


@pytest.mark.parametrize("name", ["a.txt", "a.jsonl", "a.csv", "a.parquet"])
def test_decompression_bomb_is_refused(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compressed, "ALWAYS_ALLOWED_BYTES", MIB)
    blank_line = b" " * 1023 + b"\n"
    bomb = COMPRESSORS[".zst"](blank_line * 4096)

    with pytest.raises(DataError, match="unpacks to more than 250 times its size"):
        read_documents(bomb, f"{name}.zst")


def test_long_texts_are_read_up_to_the_line_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    novel = "word " * 400_000

    for name in ("a.csv", "a.jsonl", "a.json"):
        assert read_documents(ENCODERS[name]([novel]), name) == [novel]

    monkeypatch.setattr(lines, "MAX_CHARACTERS", MIB)
    with pytest.raises(DataError, match=r"a\.jsonl, line 2: longer than 1,048,576 characters"):
        read_documents(encode_json_lines(["short", novel]), "a.jsonl")
