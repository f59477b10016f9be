"""`tapestry corpus pack` tokenizes a folder of text without loss, and `corpus verify` names any damage to the result.

The result is a *corpus*: a tokenizer, files of tokens called *shards*, and a manifest. Each data set of the folder's
policy becomes a *source* with shards of its own, and each document ends with the *boundary* token.
"""

import errno
from pathlib import Path
from typing import NoReturn

import pytest

from peers.data.shards import batching, pieces, writing
from peers.data.shards.layout import ShardWriter
from peers.data.shards.manifest import MANIFEST_NAME, read_manifest
from peers.data.tokens import read_tokenizer
from tests.command_line import tapestry
from tests.unit.peers.cli.corpus_folder import data_set_table
from tests.unit.peers.cli.invoking import USAGE_ERROR, run_for_json
from tests.unit.peers.data.packing import read_packed_texts, read_packed_tokens

LONG_TEXT = "".join(f"Der Antrag {number} wird angenommen. 議長 {number}\n" for number in range(400))


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A folder with an open data set of two text files, and a private one of two rows and an empty row."""
    folder = tmp_path / "data"
    folder.mkdir()
    laws = data_set_table("laws", files="*.txt", label="open")
    own = data_set_table("own", files="*.jsonl", label="private")
    (folder / "policy.toml").write_text(f"version = 2\n{laws}{own}")
    (folder / "a.txt").write_text(LONG_TEXT)
    (folder / "b.txt").write_text("ein Satz ohne Zeilenende")
    (folder / "c.jsonl").write_text('{"text": "eins"}\n{"text": ""}\n{"text": "zwei\\n"}\n')
    return folder


@pytest.fixture
def corpus(tmp_path: Path) -> Path:
    """Where the corpus is to be written."""
    return tmp_path / "corpus"


def test_packing_preserves_every_document(data: Path, corpus: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # The long text is tokenized in many pieces, which must not be cut within a character.
    monkeypatch.setattr(pieces, "PIECE_BYTES", 100)
    monkeypatch.setattr(batching, "_BATCH_BYTES", 1000)

    report = run_for_json("corpus", "pack", data, "--out", corpus)

    assert read_packed_texts(corpus) == [LONG_TEXT.removesuffix("\n"), "ein Satz ohne Zeilenende", "eins", "zwei"]
    last_tokens = {tokens[-1] for tokens in read_packed_tokens(corpus)}
    assert last_tokens == {read_manifest(corpus).boundary}
    assert report["documents"] == 4
    assert report["shards"] == 2
    assert [source["name"] for source in report["sources"]] == ["laws", "own"]
    assert [source["label"] for source in report["sources"]] == ["open", "private"]
    assert [source["documents"] for source in report["sources"]] == [2, 2]


def test_pack_says_little_and_sends_private_text_to_the_owners_peer(data: Path, corpus: Path) -> None:
    headline, _, command = tapestry("corpus", "pack", data, "--out", corpus).splitlines()

    assert headline.endswith("in 4 documents, labelled open and private")
    assert command == f"tapestry join INVITE --data {corpus}"


def test_verbose_adds_what_show_prints(data: Path, corpus: Path) -> None:
    output = tapestry("corpus", "pack", data, "--out", corpus, "--verbose")

    assert output.startswith(tapestry("corpus", "show", corpus))


def test_show_and_verify_repeat_what_pack_reported_about_the_corpus(data: Path, corpus: Path) -> None:
    report = run_for_json("corpus", "pack", data, "--out", corpus)

    # Remove what concerns the packing itself. Here that is only the empty row.
    assert report.pop("skipped_rows") == 1
    assert len(report.pop("warnings")) == 1
    for key in (
        "left_out",
        "left_out_counts",
        "origin",
        "resumed_tokens",
        "separators",
        "skipped_or_cut",
        "lost_share",
        "unknown_tokens",
    ):
        assert not report.pop(key)

    assert run_for_json("corpus", "verify", corpus) == report
    assert run_for_json("corpus", "show", corpus) == report
    assert "own: private, CC0-1.0, de" in tapestry("corpus", "show", corpus)


def test_a_full_shard_is_followed_by_another(data: Path, corpus: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pieces, "PIECE_BYTES", 1000)
    monkeypatch.setattr(writing, "SHARD_TOKENS", 100)

    report = run_for_json("corpus", "pack", data, "--out", corpus)

    assert report["shards"] > 3
    tapestry("corpus", "verify", corpus)


def test_given_tokenizer_is_copied_into_the_corpus(data: Path, corpus: Path, tmp_path: Path) -> None:
    first = run_for_json("corpus", "pack", data, "--out", corpus)

    second = run_for_json("corpus", "pack", data, "--out", tmp_path / "second", "--tokenizer", corpus / "tokenizer")

    assert second["tokenizer"] == first["tokenizer"]


def test_a_folder_without_a_tokenizer_is_refused_as_one(data: Path, corpus: Path) -> None:
    refusal = tapestry("corpus", "pack", data, "--out", corpus, "--tokenizer", data, code=USAGE_ERROR)

    assert "has no tokenizer.json" in refusal


def test_vocabulary_sets_the_size_of_a_new_tokenizer_only(data: Path, corpus: Path, tmp_path: Path) -> None:
    report = run_for_json("corpus", "pack", data, "--out", corpus, "--vocabulary", 300)
    both_options = ("--tokenizer", corpus / "tokenizer", "--vocabulary", 300)
    refusal = tapestry("corpus", "pack", data, "--out", tmp_path / "none", *both_options, code=USAGE_ERROR)

    assert report["vocabulary"] == 300
    assert read_tokenizer(corpus / "tokenizer").size == 300
    assert "leave one out" in refusal
    assert not (tmp_path / "none").exists()


@pytest.mark.parametrize("size", [256, 32_769])
def test_a_vocabulary_beyond_the_limits_is_refused(data: Path, corpus: Path, size: int) -> None:
    refusal = tapestry("corpus", "pack", data, "--out", corpus, "--vocabulary", size, code=USAGE_ERROR)

    assert f"--vocabulary takes 257 to 32,768 tokens, not {size:,}" in refusal
    assert not corpus.exists()


def test_a_full_disk_leaves_no_half_corpus(
    data: Path, corpus: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_with_full_disk(*_: object, **__: object) -> NoReturn:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(ShardWriter, "extend", fail_with_full_disk)

    refusal = tapestry("corpus", "pack", data, "--out", corpus, code=1)

    assert f"the corpus cannot be written to {tmp_path}: No space left on device" in refusal
    assert f"the work so far is in {tmp_path / '.corpus.new'}" in refusal
    assert sorted(path.name for path in tmp_path.iterdir()) == [".corpus.new", "data"]


def test_verify_names_a_truncated_or_altered_shard(data: Path, corpus: Path) -> None:
    tapestry("corpus", "pack", data, "--out", corpus)
    shard = corpus / "shard-0-000000.tokens.bin"
    without_last_token = shard.read_bytes()[:-2]

    shard.write_bytes(without_last_token)
    assert "shard-0-000000.tokens.bin is torn" in tapestry("corpus", "verify", corpus, code=1)

    shard.write_bytes(without_last_token + b"\1\0")
    assert "shard-0-000000 was changed after it was packed" in tapestry("corpus", "verify", corpus, code=1)


@pytest.mark.parametrize(
    ("file_name", "content", "message"),
    [
        ("shard-1-000000.tokens.idx", "PK", "shard-1-000000.tokens.idx is no index of token shards"),
        ("tokenizer/tokenizer.json", "{}", "is not the tokenizer that the corpus was packed with"),
    ],
)
def test_verify_names_a_damaged_index_or_tokenizer(
    data: Path, corpus: Path, file_name: str, content: str, message: str
) -> None:
    tapestry("corpus", "pack", data, "--out", corpus)

    (corpus / file_name).write_text(content)

    assert message in tapestry("corpus", "verify", corpus, code=1)


def test_show_names_a_missing_or_incomplete_manifest(data: Path) -> None:
    assert "is no corpus: it has no corpus.json" in tapestry("corpus", "show", data, code=USAGE_ERROR)

    (data / MANIFEST_NAME).write_text('{"version": 1}')
    assert f"{data / MANIFEST_NAME}: Object missing required field" in tapestry("corpus", "show", data, code=1)


def test_a_folder_without_text_is_refused(data: Path, corpus: Path, tmp_path: Path) -> None:
    for name in ("a.txt", "b.txt", "c.jsonl"):
        (data / name).write_text("")

    assert "there is no text to pack" in tapestry("corpus", "pack", data, "--out", corpus, code=1)
    assert list(tmp_path.iterdir()) == [data]


def test_nothing_is_overwritten_or_packed_twice(data: Path, corpus: Path, tmp_path: Path) -> None:
    tapestry("corpus", "pack", data, "--out", corpus)

    assert "exists already and is not overwritten" in tapestry("corpus", "pack", data, "--out", data, code=USAGE_ERROR)
    assert "remove it to pack again" in tapestry("corpus", "pack", data, "--out", corpus, code=USAGE_ERROR)
    assert "packed already" in tapestry("corpus", "pack", corpus, "--out", tmp_path / "again", code=USAGE_ERROR)


def test_packed_text_is_a_data_folder_under_the_same_labels(data: Path, corpus: Path) -> None:
    tapestry("corpus", "pack", data, "--out", corpus)

    report = run_for_json("data", "show", corpus)

    assert [file["dataset"] for file in report["files"]] == ["laws", "own"]
    assert [file["label"] for file in report["files"]] == ["open", "private"]
    for file in report["files"]:
        assert file["format"] == "token shards"
        assert file["documents"] == 2
    assert not report["left_out"]
    assert "no update leaves this peer" in report["hints"][0]  # because one data set is private
    assert tapestry("data", "show", corpus, "--text") == tapestry("data", "show", data, "--text")
