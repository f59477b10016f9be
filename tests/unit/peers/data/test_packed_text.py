"""`tapestry corpus pack` tokenizes text without changing it, or else says how the tokens differ.

Each document ends with the *boundary* token, which is `</s>` in the tokenizers here. In a plain text file, the string
"</s>" is a *separator* between documents, whereas in a row it stays text. Long documents are tokenized in *pieces*.
`write_tokenizer` explains the families of tokenizers.
"""

import random
from pathlib import Path

import pytest

from peers.data.gather import DataFile
from peers.data.shards import batching, pieces, vocabulary
from peers.data.shards.manifest import read_manifest
from peers.data.shards.pieces import DocumentPart, TextFile
from peers.data.tokens import read_tokenizer
from tests.unit.peers.data.packing import (
    OPEN_LICENCE,
    invoke_pack,
    pack_corpus,
    read_packed_texts,
    read_packed_tokens,
    write_text_rows,
    write_tokenizer,
)


@pytest.fixture
def data(tmp_path: Path) -> Path:
    folder = tmp_path / "text"
    folder.mkdir()
    return folder


@pytest.fixture
def corpus(tmp_path: Path) -> Path:
    return tmp_path / "out"


def make_text_file(chunks: list[bytes]) -> TextFile:
    """Return a plain text file in memory, whose one document is read in these chunks."""
    parts = [(chunk, index == len(chunks) - 1) for index, chunk in enumerate(chunks)]  # the last ends the document
    size_bytes = sum(len(chunk) for chunk in chunks)
    return TextFile(DataFile(path=b"a.txt"), size_bytes, stamp="", parts=lambda *_: iter(parts))


def ignore_progress(_: int) -> None:
    pass


@pytest.mark.parametrize("family", ["newly trained", "bytes", "unmarked", "unigram", "llama"])
def test_special_strings_in_rows_stay_text(family: str, data: Path, corpus: Path, tmp_path: Path) -> None:
    texts = ["It stops at <|endoftext|> here.", "<s>old</s> new</s></s>", "</s>", "an <unk>"]
    write_text_rows(data / "a.jsonl", list(texts))
    options = () if family == "newly trained" else ("--tokenizer", write_tokenizer(family, tmp_path))

    report = pack_corpus(data, corpus, *OPEN_LICENCE, *options)

    assert read_packed_texts(corpus) == texts
    for tokens in read_packed_tokens(corpus):
        assert tokens.count(read_manifest(corpus).boundary) == 1
    assert report["separators"] == 0
    assert report["lost_share"] == 0
    (warning,) = report["warnings"]
    assert warning.startswith("rows that spell the model's special tokens")


def test_text_normalised_to_the_boundary_string_does_not_end_a_document(
    data: Path, corpus: Path, tmp_path: Path
) -> None:
    write_text_rows(data / "a.jsonl", ["a \N{FULLWIDTH LESS-THAN SIGN}/s\N{FULLWIDTH GREATER-THAN SIGN} b"])

    pack_corpus(data, corpus, *OPEN_LICENCE, "--tokenizer", write_tokenizer("unigram", tmp_path))

    assert read_packed_texts(corpus) == ["a </s> b"]


def test_the_boundarys_string_separates_documents_in_plain_text(data: Path, corpus: Path, tmp_path: Path) -> None:
    (data / "a.txt").write_text("one <s><|endoftext|>\n</s>two</s></s>three</s>\n")
    tokenizer = write_tokenizer("llama", tmp_path)

    report = pack_corpus(data, corpus, *OPEN_LICENCE, "--tokenizer", tokenizer)

    assert read_packed_texts(corpus) == ["one <s><|endoftext|>\n", "two", "three"]
    first_tokens = {tokens[0] for tokens in read_packed_tokens(corpus)}
    assert first_tokens == {read_tokenizer(tokenizer).bos}
    assert report["separators"] == 4
    assert "</s> occurs 4 times in plain text files" in report["stderr"]
    assert "<|endoftext|> occurs 1 time in plain text files, and stays text" in report["stderr"]


def cut_into_pieces(text: str, *, read_size: int) -> list[DocumentPart]:
    """Return the pieces of a file with this text and a final line end, read `read_size` characters at a time."""
    chunks = [text[start : start + read_size].encode() for start in range(0, len(text), read_size)]
    return list(pieces.pieces_of(make_text_file([*chunks, b"\n"]), separator="</s>", progress=ignore_progress))


def join_with_brackets(parts: list[DocumentPart]) -> str:
    """Join the pieces, with square brackets around each document."""
    joined = ""
    for part in parts:
        if part.begins:
            joined += "["
        joined += part.text.decode()
        if part.ends:
            joined += "]"
    return joined


@pytest.mark.parametrize("seed", range(20))
def test_pieces_do_not_depend_on_how_a_file_is_read(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pieces, "PIECE_BYTES", 12)
    rng = random.Random(seed)
    weights = {"</s>": 1, "a": 9, " ": 3, "\n": 1, "港": 9, "。": 1, "</": 1}
    text = "".join(rng.choices(list(weights), list(weights.values()), k=rng.randrange(1, 200)))

    parts = cut_into_pieces(text, read_size=1000)

    assert cut_into_pieces(text, read_size=1) == parts
    assert cut_into_pieces(text, read_size=7) == parts
    assert join_with_brackets(parts) == "".join(f"[{document}]" for document in text.split("</s>") if document)
    assert sum(part.separators for part in parts) == text.count("</s>")


@pytest.mark.parametrize("family", ["bytes", "unigram", "llama"])
@pytest.mark.parametrize(
    "text", ["some words and  more words.\n" * 40 + "end", "unbroken" * 100], ids=["words", "no spaces"]
)
def test_long_document_is_tokenized_as_if_in_one_piece(
    family: str, text: str, data: Path, corpus: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pieces, "PIECE_BYTES", 50)
    write_text_rows(data / "a.jsonl", [text])
    tokenizer = write_tokenizer(family, tmp_path)

    pack_corpus(data, corpus, *OPEN_LICENCE, "--tokenizer", tokenizer)

    without_boundary = read_packed_tokens(corpus)[0][:-1]
    assert without_boundary == read_tokenizer(tokenizer).tokenizer.encode(text).ids


@pytest.mark.parametrize(
    ("family", "text", "loss"),
    [
        # "港" makes up three of the four bytes.
        ("ascii", "a港", "about 75% of the text (1 unknown token)"),
        ("unigram", "a港", "about 75% of the text (1 unknown token)"),
        ("dropping", "a港", "about 75% of the text: "),
        # "H" comes back as "h".
        ("lower", "Haus", "about 25% of the text: "),
    ],
)
def test_lost_text_is_reported_with_its_share(
    family: str, text: str, loss: str, data: Path, corpus: Path, tmp_path: Path
) -> None:
    write_text_rows(data / "a.jsonl", [text])

    result = invoke_pack(data, corpus, *OPEN_LICENCE, "--tokenizer", write_tokenizer(family, tmp_path), "--verbose")

    assert f"the tokenizer loses {loss}" in result.stderr
    assert "1 document in 1 shard\n" in result.stdout


def test_loss_at_the_end_of_much_text_is_found(data: Path, corpus: Path, tmp_path: Path) -> None:
    # Every row has 300 bytes, so the last 200 rows are a fifth of the text.
    known_rows = ["a" * 300] * 800
    unknown_rows = ["港" * 100] * 200
    write_text_rows(data / "a.jsonl", [*known_rows, *unknown_rows])

    report = pack_corpus(data, corpus, *OPEN_LICENCE, "--tokenizer", write_tokenizer("ascii", tmp_path))

    assert report["lost_share"] == pytest.approx(0.2, abs=0.05)
    assert report["unknown_tokens"] == 100 * 200


@pytest.mark.parametrize(
    ("limit", "expected_texts", "message"),
    [
        (1, [""], "a.jsonl, and leaves out 1 later file"),
        (4, ["one"], "a.jsonl, and leaves out 1 later file"),
        (7, ["one", "tw"], "a.jsonl, and leaves out 1 later file"),
        (99, ["one", "two", "six"], "fewer tokens than the 99"),
    ],
)
def test_tokens_option_limits_how_much_is_packed(
    limit: int, expected_texts: list[str], message: str, data: Path, corpus: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batching, "_BATCH_BYTES", 1)
    write_text_rows(data / "a.jsonl", ["one", "two"])
    write_text_rows(data / "b.jsonl", ["six"])
    # A vocabulary of 257 has only the bytes and the boundary, so each of the three documents takes four tokens.
    all_tokens = 3 * 4

    report = pack_corpus(data, corpus, *OPEN_LICENCE, "--vocabulary", 257, "--tokens", limit)

    assert read_packed_texts(corpus) == expected_texts
    assert report["tokens"] == min(limit, all_tokens)
    assert message in report["stderr"]


def test_sample_for_training_a_tokenizer_limits_only_distinct_words(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vocabulary, "_MIN_DISTINCT_BYTES", 200)
    monkeypatch.setattr(vocabulary, "_MAX_DISTINCT_BYTES", 200)
    distinct_ten_byte_words = (b"%010d" % number for number in range(1000))
    repeated_words = iter([b"same words"] * 1000)

    distinct_sample = vocabulary.limit_distinct_words(distinct_ten_byte_words, ignore_progress)
    repeated_sample = vocabulary.limit_distinct_words(repeated_words, ignore_progress)

    assert len(distinct_sample) == 200 // 10
    # The sample comes from all of the text, including its first and its last quarter.
    assert min(int(word) for word in distinct_sample) < 250
    assert max(int(word) for word in distinct_sample) > 750
    assert len(repeated_sample) == 1000


def test_a_sample_of_very_many_files_keeps_its_size() -> None:
    files = [make_text_file([b"a" * 1000])] * 5000

    sample = b"".join(vocabulary.sample_of_all(files, size_bytes=100_000, separator=""))

    assert len(sample) == pytest.approx(100_000, rel=0.02)
