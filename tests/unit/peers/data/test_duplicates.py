"""Duplicate documents are counted, dropped on request, and never both trained on and scored.

*Packing* tokenizes text into files called *shards*. A small part of each shard is *held out*: it is only *scored*, that
is, used to measure the loss. That measurement would flatter a model which had trained on a copy.
"""

import random
import re
from collections.abc import Iterable
from pathlib import Path

import numpy as np
import pytest
from numpy.typing import NDArray

from peers.data.choice import select_data
from peers.data.gather import DataFile
from peers.data.handover import TrainerData
from peers.data.masks import ids_of
from peers.data.shards import batching, own, pieces, writing
from peers.data.shards.encoding import ByteEncoding
from peers.data.shards.journal import Journal
from peers.data.shards.manifest import read_manifest, verify_corpus
from peers.data.shards.sampler import PackedSampler
from peers.data.tokens import TextTokenizer, read_tokenizer
from peers.privacy.examples import ExampleReader
from tests.long import LONG
from tests.unit.peers.data.conversation_files import write_json_lines
from tests.unit.peers.data.data_folder import data_show_report
from tests.unit.peers.data.interruptions import DISK_FULL, pack_with_fault
from tests.unit.peers.data.packing import (
    pack_corpus,
    read_all_files,
    read_packed_texts,
    write_text_rows,
    write_tokenizer,
)
from tests.unit.peers.data.policies import write_open_policy
from tests.unit.peers.data.sample_documents import make_pdf

ALL_FILES = 'files = ["*.txt", "*.jsonl", "*.pdf"]'


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A data folder that has only its policy so far."""
    folder = tmp_path / "text"
    folder.mkdir()
    write_open_policy(folder, all=ALL_FILES)
    return folder


@pytest.fixture
def tokenizer(tmp_path: Path) -> Path:
    folder = write_tokenizer("bytes", tmp_path)
    (folder / "tokenizer_config.json").write_text('{"eos_token": "</s>"}')
    return folder


def write_conversations(path: Path, answers: list[str]) -> None:
    write_json_lines(path, [{"prompt": "?", "completion": answer} for answer in answers])


def write_documents_with_copies(data: Path) -> None:
    """Write nine documents, of which five are distinct: "one", "two", "six", and the answers "yes" and "no"."""
    write_text_rows(data / "a.jsonl", ["one", "two", "one"])
    (data / "b.txt").write_text("two\n")
    (data / "c.pdf").write_bytes(make_pdf("one"))
    (data / "d.txt").write_text("six")
    write_conversations(data / "e.jsonl", ["yes", "no", "yes"])


COPIES_BY_FILE = "1 in a.jsonl, 1 in b.txt, 1 in c.pdf, 1 in e.jsonl"


def test_duplicates_are_counted_but_kept_by_default(data: Path, tokenizer: Path, tmp_path: Path) -> None:
    write_documents_with_copies(data)

    report = pack_corpus(data, tmp_path / "out", "--tokenizer", tokenizer)

    assert report["documents"] == 9
    assert f"kept: {COPIES_BY_FILE}" in report["stderr"]
    assert f"kept: {COPIES_BY_FILE}" in str(data_show_report(data))


def test_duplicates_are_dropped_by_an_option_or_by_the_policy(data: Path, tokenizer: Path, tmp_path: Path) -> None:
    write_documents_with_copies(data)

    report = pack_corpus(data, tmp_path / "by-option", "--tokenizer", tokenizer, "--drop-duplicates")
    write_open_policy(data, all=f"{ALL_FILES}\ndrop_duplicates = true")
    pack_corpus(data, tmp_path / "by-policy", "--tokenizer", tokenizer)

    assert report["documents"] == 5
    assert f"dropped: {COPIES_BY_FILE}" in report["stderr"]
    assert read_all_files(tmp_path / "by-policy") == read_all_files(tmp_path / "by-option")
    assert data_show_report(data)["total"]["documents"] == 5


def test_nobody_trains_on_a_copy_of_evaluation_data(data: Path, tokenizer: Path, tmp_path: Path) -> None:
    write_documents_with_copies(data)
    write_text_rows(data / "exam/a.jsonl", ["one", "two"])
    write_conversations(data / "exam/b.jsonl", ["yes"])
    write_open_policy(data, all=ALL_FILES, scored='files = ["exam"]')
    choice = select_data(data, policy=None)
    trained = tuple(DataFile.of(file) for file in choice.trained)
    held_out = tuple(DataFile.of(file) for file in choice.held_out)
    copy_folder = own.create_copy_folder(tmp_path / "state", data)

    def count_documents_in_peers_copy() -> int:
        trainer_data = TrainerData(trained=trained, held_out=held_out, rules=choice.rules)
        folder = own.packed_text(
            trainer_data, copy_folder, ByteEncoding(), tokenizer="", progress=lambda _: None, warn=lambda _: None
        )
        return read_manifest(folder).documents

    # Only "six" and "no" remain: for both commands, for training with differential privacy, and for other training.
    assert pack_corpus(data, tmp_path / "out", "--tokenizer", tokenizer)["documents"] == 2
    assert data_show_report(data)["total"]["documents"] == 2
    assert len(ExampleReader(sequence_length=32).read(trained, "document", held_out)) == 2
    assert count_documents_in_peers_copy() == 2

    # A peer packs anew although only its evaluation data has changed. Now just the two "yes" are left out.
    write_text_rows(data / "exam/a.jsonl", ["ten"])
    assert count_documents_in_peers_copy() == 9 - 2


def write_numbers_with_copies(data: Path, kind: str) -> None:
    """Write texts made of marks such as "<17>", many of which occur in several documents."""
    if kind == "long files":
        # Each file fills several shards, and c.txt is a copy of a.txt.
        for name, first in {"a.txt": 0, "b.txt": 3000, "c.txt": 0}.items():
            (data / name).write_text(" ".join(f"<{number}>" for number in range(first, first + 3000)))
        return
    marks = [f"<{number}>" for number in random.Random(1).choices(range(3000), k=3000)]
    if kind == "rows":
        write_text_rows(data / "a.jsonl", list(marks))
    else:
        write_conversations(data / "a.jsonl", marks)


def find_marks(sequences: Iterable[NDArray[np.int64]], tokenizer: TextTokenizer) -> set[str]:
    texts = tokenizer.tokenizer.decode_batch([ids_of(sequence).tolist() for sequence in sequences])
    return set(re.findall(r"<\d+>", " ".join(texts)))


@LONG
@pytest.mark.parametrize("kind", ["rows", "conversations", "long files"])
def test_no_scored_document_is_trained_on_in_any_shard(
    kind: str, data: Path, tokenizer: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writing, "SHARD_TOKENS", 6000)
    monkeypatch.setattr(pieces, "PIECE_BYTES", 2500)
    write_numbers_with_copies(data, kind)
    corpus = tmp_path / "out"

    report = pack_corpus(data, corpus, "--tokenizer", tokenizer)

    assert "not scored, since they have a duplicate" in report["stderr"]
    corpus_tokenizer = read_tokenizer(corpus / "tokenizer")
    for sequence_length in (12, 19):
        trained = set[str]()
        scored = set[str]()
        # Each shard is read alone, because a peer may have only one of them.
        for shard in verify_corpus(corpus).shards:
            paths = [corpus / shard.name]
            sampler = PackedSampler(paths, batch_size=1, sequence_length=sequence_length, seed=1)
            two_epochs = next(PackedSampler(paths, 2 * sampler.count, sequence_length, seed=1).batches())
            trained |= find_marks(two_epochs, corpus_tokenizer)
            scored |= find_marks(sampler.held_out(), corpus_tokenizer)
        assert scored
        assert len(trained) > 1500
        assert scored.isdisjoint(trained)


@pytest.mark.parametrize("drops_duplicates", [False, True])
def test_interrupted_packing_remembers_earlier_documents(
    drops_duplicates: bool, data: Path, tokenizer: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batching, "_BATCH_BYTES", 300)
    monkeypatch.setattr(writing, "SHARD_TOKENS", 100)
    rng = random.Random(1)
    for name in "abcd":
        write_text_rows(data / f"{name}.jsonl", [f"<{rng.randrange(90)}>" for _ in range(30)])
    options: list[object] = ["--tokenizer", tokenizer]
    if drops_duplicates:
        options.append("--drop-duplicates")

    uninterrupted = pack_corpus(data, tmp_path / "whole", *options)
    all_are_distinct = len(set(read_packed_texts(tmp_path / "whole"))) == uninterrupted["documents"]
    assert all_are_distinct == drops_duplicates

    # `Journal.keep` saves the progress, and `mark_duplicates` runs when all text has been read.
    for method, call in (((Journal, "keep"), 2), ((Journal, "keep"), 4), ((writing._Shards, "mark_duplicates"), 1)):
        out = tmp_path / f"interrupted-{call}"
        assert pack_with_fault(data, out, options, method=method, after_call=call, fault=DISK_FULL)

        resumed = pack_corpus(data, out, *options)

        assert resumed["resumed_tokens"] > 0
        assert resumed["warnings"] == uninterrupted["warnings"]
        assert read_all_files(out) == read_all_files(tmp_path / "whole")
