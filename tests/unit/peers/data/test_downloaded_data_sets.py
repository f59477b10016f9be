"""Compressed files, Arrow, Wikipedia extracts, nulls and other fields are read, or refused with a remedy."""

import io
import json
import lzma
import random

import pyarrow
import pyarrow.ipc
import pyarrow.parquet
import pytest

from peers.data.formats import compressed
from peers.data.formats.remarks import Remarks
from peers.data.formats.rows import describe_format, documents
from swarm.errors import DataError
from tests.unit.peers.data.file_formats import MORE_PACKS, PACK, WRITE, arrow, json_lines, read
from tests.unit.peers.data.sample_texts import ARTICLES, POINTER

PACKS = {ending: pack for ending, pack in (PACK | MORE_PACKS).items() if ending}


@pytest.mark.parametrize("ending", PACKS)
def test_concatenated_compressed_streams_are_all_read_or_refused(ending: str) -> None:
    long = random.Random(0).randbytes(80_000).hex()
    first, second = (PACKS[ending](json_lines([text])) for text in (long, "second"))
    name = f"a.jsonl{ending}"
    assert read(first + second, name) == read(first + bytes(4) + second + bytes(8), name) == [long, "second"]
    for cut in (first[:-1], first[:3], first + second[:-5], first + second[:1]):
        with pytest.raises(DataError, match="cut off: copy or download it again"):
            read(cut, name)
    with pytest.raises(DataError, match="line 2: the packed file is damaged"):
        read(first + b"?" + second[1:], name)
    for other, write in WRITE.items():
        assert read(PACKS[ending](write(["eins", "zwei"])), other + ending) == ["eins", "zwei"]


@pytest.mark.parametrize("ending", PACKS)
def test_expansion_limit_applies_to_every_compression_format(ending: str, monkeypatch: pytest.MonkeyPatch) -> None:
    endless = PACKS[ending](b"a" * 2**21)
    assert "".join(read(endless, f"a.txt{ending}")) == "a" * 2**21
    monkeypatch.setattr(compressed, "ALWAYS_ALLOWED_BYTES", 2**20)
    with pytest.raises(DataError, match="more than 250 times its size"):
        read(endless, f"a.txt{ending}")


def test_wrong_compression_format_or_oversized_window_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(DataError, match=r"but with xz: let its name end in \.xz"):
        read(lzma.compress(b"text", preset=0), "a.txt.gz")
    with pytest.raises(DataError, match="a web page: download it again"):
        read(b"<!DOCTYPE html><title>404</title>", "a.txt.bz2")
    monkeypatch.setattr(compressed, "_XZ_MEMORY_BYTES", 2**16)
    with pytest.raises(DataError, match="window of more than"):
        read(lzma.compress(b"text", preset=0), "a.txt.xz")


@pytest.mark.parametrize("name", [*WRITE, "a.txt", "wiki_00", "a.tokens.bin"])
def test_git_lfs_pointer_is_recognised_under_any_name(name: str) -> None:
    for ending in ("",) if name.endswith(".bin") else ("", *PACKS):
        with pytest.raises(DataError, match=r"pointer of Git LFS.*git lfs pull"):
            read(POINTER, name + ending)


def test_both_arrow_formats_are_read_and_truncation_is_refused() -> None:
    texts = ["eins", "zwei", "drei"]
    assert read(arrow(texts, pyarrow.ipc.new_file), "a.arrow") == texts
    whole = arrow(texts)
    for broken in (*(whole[:size] for size in range(0, len(whole), 8)), whole + whole):
        with pytest.raises(DataError, match="not a readable Arrow file"):
            read(broken, "a.arrow")


def test_wikipedia_extracts_are_read_in_all_forms() -> None:
    expected = ["Ferry\n\nRopes & winches.\nA second line.", "", "Tide\n\nIt turns."]
    assert read(ARTICLES.encode(), "AA/wiki_00") == read(PACKS[".bz2"](ARTICLES.encode()), "wiki_00.bz2") == expected
    assert read(json_lines(["a &lt; b", "c"]), "wiki_01") == ["a < b", "c"]
    assert read(b"a\nb\n\n\n\n\n\nc\n\n\n", "wiki_02") == ["a\nb", "c"]
    for cut in (ARTICLES[:-7], ARTICLES[:-7] + ARTICLES):
        with pytest.raises(DataError, match="line 14: an article without </doc>"):
            read(cut.encode(), "wiki_00")


def as_rows(rows: list[dict], name: str) -> bytes:
    if name.endswith(".jsonl"):
        return "\n".join(map(json.dumps, rows)).encode()
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), written := io.BytesIO())
    return written.getvalue()


@pytest.mark.parametrize("name", WRITE)
def test_rows_without_text_are_skipped_and_counted_once(name: str) -> None:
    remarks = Remarks()
    for _ in range(2):
        found = documents(io.BytesIO(WRITE[name]([None, "eins", "", "zwei"])), name, remarks=remarks)
        assert list(filter(None, found)) == ["eins", "zwei"]
    assert remarks.lines[0] == f"skips 2 rows whose text is null or empty, in 1 file ({name})"
    assert name not in remarks.anonymous_lines[0]


@pytest.mark.parametrize("name", ["a.jsonl", "a.parquet"])
@pytest.mark.parametrize(
    ("row", "field", "said"),
    [
        (
            {"id": "7", "content": "a secret"},
            "text",
            r"no field 'text', but id, content: .*policy.* field = \"content\"$",
        ),
        ({"pair": {"de": "a secret", "en": "no"}}, "text", r'field = "pair\.de"$'),
        ({"pair": {"de": "a secret"}}, "pair", r"'pair' is an object, not text: .* field = \"pair\.de\"$"),
        ({"id": "7", "messages": [{"role": "user", "content": "secret"}]}, "text", "but id, messages: these are chat"),
        ({"talk": [{"from": "human", "value": "secret"}]}, "talk", "'talk' is a conversation, not text: .* sft"),
        ({"text": ["a", "secret"]}, "text", "is a list, not text: write each document as one text"),
    ],
)
def test_error_suggests_the_field_that_holds_the_text(name: str, row: dict, field: str, said: str) -> None:
    with pytest.raises(DataError, match=said) as refusal:
        read(as_rows([row], name), name, field=field)
    assert "secret" not in str(refusal.value)
    if likely := getattr(refusal.value, "likely", ""):
        assert read(as_rows([row], name), name, field=likely) == ["a secret"]


def test_a_table_names_its_columns_but_not_a_first_row_of_data() -> None:
    with pytest.raises(DataError, match=r'but id, sentence, up_votes: .* field = "sentence"'):
        read(b"id\tsentence\tup_votes\n1\tA secret, twice.\t2\n", "a.tsv")
    with pytest.raises(DataError, match="add a first row that names the columns") as refusal:
        read(b"1\tsecret\n2\tsecret\n", "a.tsv")
    assert "secret" not in str(refusal.value)


@pytest.mark.parametrize(
    ("data", "kind"), [(json_lines("ab"), "JSON lines"), (b" [\n]", "a JSON array"), (b'{\n"a": 1}', "JSON objects")]
)
def test_a_json_file_is_described_by_its_content(data: bytes, kind: str) -> None:
    assert describe_format(io.BytesIO(PACKS[".gz"](data)), "c4-train.00000-of-01024.json.gz") == f"{kind}, gz"
