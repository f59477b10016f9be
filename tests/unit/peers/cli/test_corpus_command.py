"""`tapestry corpus`: text becomes shards without a loss, and every fault in shards is named."""

import errno
import json
from pathlib import Path
from typing import NoReturn

import numpy as np
import pytest
from typer.testing import CliRunner

from peers.cli.app import app
from peers.data.shards import pieces
from peers.data.shards import writing as packing
from peers.data.shards.layout import Shard, ShardWriter
from peers.data.shards.manifest import MANIFEST_NAME, read_manifest
from peers.data.tokens import read_tokenizer
from tests.unit.peers.cli.corpus_folder import SET, corpus

LINES = "".join(f"Der Antrag {n} wird angenommen. 議長 {n}\n" for n in range(400))


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    data = tmp_path / "data"
    data.mkdir()
    sets = (
        SET.format(name="laws", files="*.txt", label="open"),
        SET.format(name="own", files="*.jsonl", label="private"),
    )
    (data / "policy.toml").write_text("version = 2\n" + "".join(sets))
    (data / "a.txt").write_text(LINES)
    (data / "b.txt").write_text("ein Satz ohne Zeilenende")
    (data / "c.jsonl").write_text('{"text": "eins"}\n{"text": ""}\n{"text": "zwei\\n"}\n')
    return data


def test_packing_preserves_every_document(folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pieces, "PIECE_BYTES", 100)  # so that documents are cut, and characters are not
    monkeypatch.setattr("peers.data.shards.batching._BATCH_BYTES", 1000)
    out = tmp_path / "corpus"
    report = json.loads(corpus("pack", folder, "--out", out, "--json"))
    assert (report["documents"], report["shards"]) == (4, 2)
    assert [(each["name"], each["label"], each["documents"]) for each in report["sources"]] == [
        ("laws", "open", 2),
        ("own", "private", 2),
    ]
    tokenizer = read_tokenizer(out / "tokenizer")
    manifest = read_manifest(out)
    found: list[str] = []
    for entry in manifest.shards:
        shard = Shard(out / entry.name)
        for document in np.split(shard.tokens_T, shard.ends_D)[:-1]:
            assert document[-1] == manifest.boundary
            found.append(tokenizer.tokenizer.decode(document[:-1].tolist()))
    assert found == [LINES.removesuffix("\n"), "ein Satz ohne Zeilenende", "eins", "zwei"]
    assert (report.pop("skipped_rows"), len(report.pop("warnings"))) == (1, 1)
    for of_packing in (
        "left_out",
        "left_out_counts",
        "origin",
        "resumed_tokens",
        "separators",
        "skipped_or_cut",
        "lost_share",
        "unknown_tokens",
    ):
        assert not report.pop(of_packing)
    assert json.loads(corpus("verify", out, "--json")) == report == json.loads(corpus("show", out, "--json"))
    assert "own: private, CC0-1.0, de" in corpus("show", out)


def test_a_full_shard_is_followed_by_another(folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pieces, "PIECE_BYTES", 1000)
    monkeypatch.setattr(packing, "SHARD_TOKENS", 100)
    report = json.loads(corpus("pack", folder, "--out", tmp_path / "corpus", "--json"))
    assert report["shards"] > 3
    corpus("verify", tmp_path / "corpus")


def test_given_tokenizer_is_copied_into_the_corpus(folder: Path, tmp_path: Path) -> None:
    first = tmp_path / "first"
    second = tmp_path / "second"
    tokenizer = json.loads(corpus("pack", folder, "--out", first, "--json"))["tokenizer"]
    again = json.loads(corpus("pack", folder, "--out", second, "--tokenizer", first / "tokenizer", "--json"))
    assert again["tokenizer"] == tokenizer
    assert "has no tokenizer.json" in corpus("pack", folder, "--out", tmp_path / "third", "--tokenizer", folder, code=2)


def test_a_new_tokenizer_has_the_vocabulary_that_was_asked_for(folder: Path, tmp_path: Path) -> None:
    out = tmp_path / "corpus"
    assert json.loads(corpus("pack", folder, "--out", out, "--vocabulary", 300, "--json"))["vocabulary"] == 300
    assert read_tokenizer(out / "tokenizer").size == 300
    for size in (256, 32_769):
        output = corpus("pack", folder, "--out", tmp_path / "none", "--vocabulary", size, code=2)
        assert f"--vocabulary takes 257 to 32,768 tokens, not {size:,}" in output
    given = ("--tokenizer", out / "tokenizer", "--vocabulary", 300)
    assert "leave one out" in corpus("pack", folder, "--out", tmp_path / "none", *given, code=2)
    assert not (tmp_path / "none").exists()


def test_a_full_disk_leaves_no_half_corpus(folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object, **__: object) -> NoReturn:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(ShardWriter, "extend", full)
    output = corpus("pack", folder, "--out", tmp_path / "corpus", code=1)
    assert f"the corpus cannot be written to {tmp_path}: No space left on device" in output
    assert f"the work so far is in {tmp_path / '.corpus.new'}" in output
    assert sorted(path.name for path in tmp_path.iterdir()) == [".corpus.new", "data"]


def test_verify_names_the_damaged_file(folder: Path, tmp_path: Path) -> None:
    out = tmp_path / "corpus"
    corpus("pack", folder, "--out", out)
    tokens = out / "shard-0-000000.tokens.bin"
    whole = tokens.read_bytes()
    tokens.write_bytes(whole[:-2])
    assert "shard-0-000000.tokens.bin is torn" in corpus("verify", out, code=1)
    tokens.write_bytes(whole[:-2] + b"\1\0")
    assert "shard-0-000000 was changed after it was packed" in corpus("verify", out, code=1)
    tokens.write_bytes(whole)
    (out / "shard-1-000000.tokens.idx").write_bytes(b"PK")
    assert "shard-1-000000.tokens.idx is no index of token shards" in corpus("verify", out, code=1)
    (out / "tokenizer" / "tokenizer.json").write_text("{}")
    assert "is not the tokenizer that the corpus was packed with" in corpus("verify", out, code=1)
    (out / MANIFEST_NAME).write_text('{"version": 1}')
    assert f"{out / MANIFEST_NAME}: Object missing required field" in corpus("show", out, code=1)
    assert "is no corpus: it has no corpus.json" in corpus("show", folder, code=2)


def test_a_folder_without_text_is_refused(folder: Path, tmp_path: Path) -> None:
    for path in folder.glob("*.*"):
        if path.name != "policy.toml":
            path.write_text("")
    assert "there is no text to pack" in corpus("pack", folder, "--out", tmp_path / "corpus", code=1)
    assert [path.name for path in tmp_path.iterdir()] == ["data"]
    assert "exists already and is not overwritten" in corpus("pack", folder, "--out", folder, code=2)


def test_packed_text_is_a_data_folder_under_the_same_labels(folder: Path, tmp_path: Path) -> None:
    out = tmp_path / "corpus"
    corpus("pack", folder, "--out", out)
    result = CliRunner().invoke(app, ["data", "show", str(out), "--json"])
    shown = json.loads(result.stdout)
    assert [(file["dataset"], file["label"], file["format"], file["documents"]) for file in shown["files"]] == [
        ("laws", "open", "token shards", 2),
        ("own", "private", "token shards", 2),
    ]
    assert not shown["left_out"]
    assert "no update leaves this peer" in shown["hints"][0]
    text = CliRunner().invoke(app, ["data", "show", str(out), "--text"]).stdout
    assert text == CliRunner().invoke(app, ["data", "show", str(folder), "--text"]).stdout
    assert "remove it to pack again" in corpus("pack", folder, "--out", out, code=2)
    assert "packed already" in corpus("pack", out, "--out", tmp_path / "again", code=2)
