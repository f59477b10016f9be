"""Packed tokens hold the text unchanged, or the command says how they differ."""

import random
from pathlib import Path

import pytest

from peers.data.gather import DataFile
from peers.data.shards import pieces, vocabulary
from peers.data.shards.manifest import read_manifest
from peers.data.shards.pieces import TextFile
from peers.data.tokens import read_tokenizer
from tests.unit.peers.data.packing import (
    invoke_pack,
    pack_corpus,
    read_packed_texts,
    read_packed_tokens,
    write_text_rows,
    write_tokenizer,
)

OPEN = ("--licence", "CC0-1.0")
MENTIONS = ["It stops at <|endoftext|> here.", "<s>old</s> new</s></s>", "</s>", "an <unk>"]


@pytest.mark.parametrize("family", ["own", "bytes", "unmarked", "unigram", "llama"])
def test_special_strings_in_rows_stay_text(family: str, tmp_path: Path) -> None:
    write_text_rows(tmp_path / "text/a.jsonl", [*MENTIONS])
    given = () if family == "own" else ("--tokenizer", write_tokenizer(family, tmp_path))
    out = tmp_path / "out"
    report = pack_corpus(tmp_path / "text", out, *OPEN, *given)
    assert read_packed_texts(out) == MENTIONS
    assert [each.count(read_manifest(out).boundary) for each in read_packed_tokens(out)] == [1] * len(MENTIONS)
    assert (report["separators"], report["lost_share"], len(report["warnings"])) == (0, 0, 1)
    assert report["warnings"][0].startswith("rows that spell the model's special tokens")


def test_text_normalised_to_the_boundary_string_does_not_end_a_document(tmp_path: Path) -> None:
    write_text_rows(tmp_path / "text/a.jsonl", ["a \uff1c/s\uff1e b"])
    pack_corpus(tmp_path / "text", tmp_path / "out", *OPEN, "--tokenizer", write_tokenizer("unigram", tmp_path))
    assert read_packed_texts(tmp_path / "out") == ["a </s> b"]


def test_the_boundarys_string_separates_documents_in_plain_text(tmp_path: Path) -> None:
    (tmp_path / "text").mkdir()
    (tmp_path / "text/a.txt").write_text("one <s><|endoftext|>\n</s>two</s></s>three</s>\n")
    out = tmp_path / "out"
    given = write_tokenizer("llama", tmp_path)
    report = pack_corpus(tmp_path / "text", out, *OPEN, "--tokenizer", given)
    assert read_packed_texts(out) == ["one <s><|endoftext|>\n", "two", "three"]
    assert {each[0] for each in read_packed_tokens(out)} == {read_tokenizer(given).bos}
    assert report["separators"] == 4
    assert "</s> occurs 4 times in plain text files" in report["said"]
    assert "<|endoftext|> occurs 1 time in plain text files, and stays text" in report["said"]


@pytest.mark.parametrize("seed", range(20))
def test_pieces_do_not_depend_on_how_a_file_is_read(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pieces, "PIECE_BYTES", 12)
    draw = random.Random(seed)
    signs = draw.choices(["</s>", "a", " ", "\n", "港", "。", "</"], [1, 9, 3, 1, 9, 1, 1], k=draw.randrange(1, 200))
    whole = "".join(signs)

    def read(size: int) -> list[pieces.DocumentPart]:
        parts = [*((whole[at : at + size].encode(), False) for at in range(0, len(whole), size)), (b"\n", True)]
        return list(pieces.pieces_of(TextFile(DataFile(path=b"a.txt"), 0, "", lambda *_: iter(parts)), "</s>", print))

    found = read(1000)
    assert found == read(1) == read(7)
    joined = "".join("[" * each.begins + each.text.decode() + "]" * each.ends for each in found)
    assert joined == "".join(f"[{each}]" for each in whole.split("</s>") if each)
    assert sum(each.separators for each in found) == whole.count("</s>")


@pytest.mark.parametrize("family", ["bytes", "unigram", "llama"])
@pytest.mark.parametrize(
    "text", ["some words and  more words.\n" * 40 + "end", "unbroken" * 100], ids=["words", "none"]
)
def test_long_document_is_tokenized_as_if_in_one_piece(
    family: str, text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pieces, "PIECE_BYTES", 50)
    write_text_rows(tmp_path / "text/a.jsonl", [text])
    given = write_tokenizer(family, tmp_path)
    pack_corpus(tmp_path / "text", tmp_path / "out", *OPEN, "--tokenizer", given)
    assert read_packed_tokens(tmp_path / "out")[0][:-1] == read_tokenizer(given).tokenizer.encode(text).ids


@pytest.mark.parametrize(
    ("family", "row", "sentence"),
    [
        ("ascii", "a港", "about 75% of the text (1 unknown token)"),
        ("unigram", "a港", "about 75% of the text (1 unknown token)"),
        ("dropping", "a港", "about 75% of the text: "),
        ("lower", "Haus", "about 25% of the text: "),
    ],
)
def test_lost_text_is_reported_with_its_share(family: str, row: str, sentence: str, tmp_path: Path) -> None:
    write_text_rows(tmp_path / "text/a.jsonl", [row])
    result = invoke_pack(tmp_path / "text", tmp_path / "out", *OPEN, "--tokenizer", write_tokenizer(family, tmp_path))
    assert f"the tokenizer loses {sentence}" in result.stderr
    assert "1 document in 1 shard\n" in result.stdout


def test_loss_at_the_end_of_much_text_is_found(tmp_path: Path) -> None:
    write_text_rows(tmp_path / "text/a.jsonl", [*["a" * 300] * 800, *["港" * 100] * 200])
    report = pack_corpus(tmp_path / "text", tmp_path / "out", *OPEN, "--tokenizer", write_tokenizer("ascii", tmp_path))
    assert report["lost_share"] == pytest.approx(0.2, abs=0.05)
    assert report["unknown_tokens"] == 20_000


@pytest.mark.parametrize(("limit", "found"), [(1, [""]), (4, ["one"]), (7, ["one", "tw"]), (99, ["one", "two", "six"])])
def test_tokens_option_limits_how_much_is_packed(
    limit: int, found: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peers.data.shards.batching._BATCH_BYTES", 1)
    write_text_rows(tmp_path / "text/a.jsonl", ["one", "two"])
    write_text_rows(tmp_path / "text/b.jsonl", ["six"])
    report = pack_corpus(tmp_path / "text", tmp_path / "out", *OPEN, "--vocabulary", 257, "--tokens", limit)
    assert read_packed_texts(tmp_path / "out") == found
    assert report["tokens"] == min(limit, 12)
    assert ("a.jsonl, and leaves out 1 later file" if limit < 12 else "fewer tokens than the 99") in report["said"]


def test_a_sample_without_spaces_is_limited_and_drawn_from_all_text(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vocabulary, "_MIN_DISTINCT_BYTES", 200)
    monkeypatch.setattr(vocabulary, "_MAX_DISTINCT_BYTES", 200)
    unbroken = vocabulary.limit_distinct_words((b"%010d" % number for number in range(1000)), lambda _: None)
    assert len(unbroken) == 20
    assert min(map(int, unbroken)) < 250
    assert max(map(int, unbroken)) > 750
    assert len(vocabulary.limit_distinct_words(iter([b"same words"] * 1000), lambda _: None)) == 1000


def test_a_sample_of_very_many_files_keeps_its_size() -> None:
    files = [TextFile(DataFile(path=b"a.txt"), 1000, "", lambda *_: iter([(b"a" * 1000, True)]))] * 5000
    assert sum(map(len, vocabulary.sample_of_all(files, 100_000, ""))) == pytest.approx(100_000, rel=0.02)
