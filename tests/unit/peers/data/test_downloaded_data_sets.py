"""Data sets are read in the form in which people download them, or refused with a remedy.

This covers compressed files, Arrow, Wikipedia extracts, rows without text, and text in a field of another name.
"""

import io
import lzma
import random

import pyarrow
import pyarrow.ipc
import pytest

from peers.data.formats.rows import describe_format, documents
from peers.documents import compressed
from peers.documents.remarks import Remarks
from swarm.errors import DataError
from tests.unit.peers.data.conversation_files import Row, make_file
from tests.unit.peers.data.file_formats import (
    COMPRESSORS,
    ENCODERS,
    GIT_LFS_POINTER,
    WIKIPEDIA_EXTRACT,
    encode_arrow,
    encode_json_lines,
    read_documents,
)

MIB = 2**20
COMPRESSED_ENDINGS = [ending for ending in COMPRESSORS if ending]
LONG_TEXT = random.Random(0).randbytes(80_000).hex()


def compress_row(text: str, ending: str) -> bytes:
    """Return a whole compressed stream that holds one JSON line."""
    return COMPRESSORS[ending](encode_json_lines([text]))


@pytest.mark.parametrize("ending", COMPRESSED_ENDINGS)
def test_every_format_is_read_in_every_compression(ending: str) -> None:
    for name, encode in ENCODERS.items():
        content = COMPRESSORS[ending](encode(["eins", "zwei"]))

        assert read_documents(content, name + ending) == ["eins", "zwei"]


@pytest.mark.parametrize("ending", COMPRESSED_ENDINGS)
def test_concatenated_compressed_streams_are_all_read(ending: str) -> None:
    first = compress_row(LONG_TEXT, ending)
    second = compress_row("second", ending)
    padded_with_zeros = first + bytes(4) + second + bytes(8)

    assert read_documents(first + second, f"a.jsonl{ending}") == [LONG_TEXT, "second"]
    assert read_documents(padded_with_zeros, f"a.jsonl{ending}") == [LONG_TEXT, "second"]


@pytest.mark.parametrize("ending", COMPRESSED_ENDINGS)
def test_truncated_or_damaged_stream_is_refused_even_after_a_whole_one(ending: str) -> None:
    first = compress_row(LONG_TEXT, ending)
    second = compress_row("second", ending)

    for truncated in (first[:-1], first[:3], first + second[:-5], first + second[:1]):
        with pytest.raises(DataError, match="cut off: copy or download it again"):
            read_documents(truncated, f"a.jsonl{ending}")
    with pytest.raises(DataError, match="line 2: the packed file is damaged"):
        read_documents(first + b"?" + second[1:], f"a.jsonl{ending}")


@pytest.mark.parametrize("ending", COMPRESSED_ENDINGS)
def test_expansion_limit_applies_to_every_compression_format(ending: str, monkeypatch: pytest.MonkeyPatch) -> None:
    text = "a" * 2 * MIB
    content = COMPRESSORS[ending](text.encode())

    # Any file may expand to `ALWAYS_ALLOWED_BYTES`. Beyond that, the ratio counts.
    assert "".join(read_documents(content, f"a.txt{ending}")) == text
    monkeypatch.setattr(compressed, "ALWAYS_ALLOWED_BYTES", MIB)
    with pytest.raises(DataError, match="more than 250 times its size"):
        read_documents(content, f"a.txt{ending}")


def test_file_that_is_not_what_its_ending_says_is_reported() -> None:
    with pytest.raises(DataError, match=r"but with xz: let its name end in \.xz"):
        read_documents(lzma.compress(b"text", preset=0), "a.txt.gz")
    with pytest.raises(DataError, match="a web page: download it again"):
        read_documents(b"<!DOCTYPE html><title>404</title>", "a.txt.bz2")


def test_xz_file_that_needs_too_much_memory_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compressed, "_XZ_MEMORY_BYTES", 2**16)

    with pytest.raises(DataError, match="window of more than"):
        read_documents(lzma.compress(b"text", preset=0), "a.txt.xz")


@pytest.mark.parametrize("name", [*ENCODERS, "a.txt", "wiki_00", "a.tokens.bin"])
def test_git_lfs_pointer_is_recognised_under_any_name(name: str) -> None:
    # Files of tokens are never compressed.
    endings = [""] if name == "a.tokens.bin" else list(COMPRESSORS)

    for ending in endings:
        with pytest.raises(DataError, match=r"pointer of Git LFS.*git lfs pull"):
            read_documents(GIT_LFS_POINTER, name + ending)


def test_arrow_is_read_in_its_file_format_as_well_as_in_its_stream_format() -> None:
    texts = ["eins", "zwei", "drei"]

    assert read_documents(encode_arrow(texts, open_writer=pyarrow.ipc.new_file), "a.arrow") == texts


def test_truncated_or_doubled_arrow_stream_is_refused() -> None:
    whole = encode_arrow(["eins", "zwei", "drei"])
    # Arrow's messages are multiples of eight bytes long, so this includes the cuts between two of them.
    truncated = [whole[:size] for size in range(0, len(whole), 8)]

    for content in [*truncated, whole + whole]:
        with pytest.raises(DataError, match="not a readable Arrow file"):
            read_documents(content, "a.arrow")


def test_wikipedia_extracts_are_read_in_all_forms() -> None:
    with_doc_tags = WIKIPEDIA_EXTRACT.encode()
    as_json_lines = encode_json_lines(["a &lt; b", "c"])
    separated_by_empty_lines = b"a\nb\n\n\n\n\n\nc\n\n\n"
    articles = ["Ferry\n\nRopes & winches.\nA second line.", "", "Tide\n\nIt turns."]

    assert read_documents(with_doc_tags, "AA/wiki_00") == articles
    assert read_documents(COMPRESSORS[".bz2"](with_doc_tags), "wiki_00.bz2") == articles
    assert read_documents(as_json_lines, "wiki_01") == ["a < b", "c"]
    assert read_documents(separated_by_empty_lines, "wiki_02") == ["a\nb", "c"]


def test_wikipedia_article_without_its_end_is_refused() -> None:
    unclosed = WIKIPEDIA_EXTRACT.removesuffix("</doc>\n")

    for text in (unclosed, unclosed + WIKIPEDIA_EXTRACT):
        with pytest.raises(DataError, match="line 14: an article without </doc>"):
            read_documents(text.encode(), "wiki_00")


@pytest.mark.parametrize("name", ENCODERS)
def test_rows_without_text_are_skipped_and_counted_once(name: str) -> None:
    content = ENCODERS[name]([None, "eins", "", "zwei"])
    remarks = Remarks()

    for _reading in range(2):
        texts = documents(io.BytesIO(content), name, remarks=remarks)
        assert [text for text in texts if text] == ["eins", "zwei"]

    assert remarks.lines[0] == f"skips 2 rows whose text is null or empty, in 1 file ({name})"
    assert name not in remarks.anonymous_lines[0]


@pytest.mark.parametrize("name", ["a.jsonl", "a.parquet"])
@pytest.mark.parametrize(
    ("row", "field", "message"),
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
    ids=["other name", "nested", "object", "conversation instead", "conversation in the field", "list"],
)
def test_error_suggests_the_field_that_holds_the_text(name: str, row: Row, field: str, message: str) -> None:
    content = make_file([row], name).getvalue()

    with pytest.raises(DataError, match=message) as refusal:
        read_documents(content, name, field=field)

    assert "secret" not in str(refusal.value)
    suggested_field = getattr(refusal.value, "likely", "")
    if suggested_field:
        assert read_documents(content, name, field=suggested_field) == ["a secret"]


def test_error_names_the_columns_of_a_table_without_a_text_column() -> None:
    with pytest.raises(DataError, match=r'but id, sentence, up_votes: .* field = "sentence"'):
        read_documents(b"id\tsentence\tup_votes\n1\tA secret, twice.\t2\n", "a.tsv")


def test_error_does_not_quote_the_first_row_of_a_table_without_a_header() -> None:
    with pytest.raises(DataError, match="add a first row that names the columns") as refusal:
        read_documents(b"1\tsecret\n2\tsecret\n", "a.tsv")

    assert "secret" not in str(refusal.value)


@pytest.mark.parametrize(
    ("content", "kind"),
    [(encode_json_lines(["a", "b"]), "JSON lines"), (b" [\n]", "a JSON array"), (b'{\n"a": 1}', "JSON objects")],
)
def test_a_json_file_is_described_by_its_content(content: bytes, kind: str) -> None:
    file = io.BytesIO(COMPRESSORS[".gz"](content))

    assert describe_format(file, "c4-train.00000-of-01024.json.gz") == f"{kind}, gz"
