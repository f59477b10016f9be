"""Duplicates are counted, dropped on request, and never both trained on and scored."""

import json
import random
import re
from itertools import islice
from pathlib import Path

import pytest

from peers.data.choice import select_data
from peers.data.gather import DataFile
from peers.data.handover import TrainerData
from peers.data.masks import ids_of
from peers.data.shards import own, pieces, writing
from peers.data.shards.encoding import ByteEncoding
from peers.data.shards.journal import Journal
from peers.data.shards.manifest import read_manifest, verify_corpus
from peers.data.shards.sampler import PackedSampler
from peers.data.tokens import read_tokenizer
from peers.privacy.examples import ExampleReader
from tests.long import LONG
from tests.unit.peers.data.interruptions import FULL, interrupted
from tests.unit.peers.data.packing import (
    pack_corpus,
    read_all_files,
    read_packed_texts,
    write_text_rows,
    write_tokenizer,
)
from tests.unit.peers.data.preview import shown
from tests.unit.peers.data.sample_documents import label, make_pdf

ALL = 'files = ["*.txt", "*.jsonl", "*.pdf"]'


def write_chats(path: Path, answers: list[str]) -> None:
    path.write_text("".join(json.dumps({"prompt": "?", "completion": each}) + "\n" for each in answers))


@pytest.fixture
def text(tmp_path: Path) -> Path:
    (folder := tmp_path / "text").mkdir()
    label(folder, all=ALL)
    return folder


@pytest.fixture
def tokenizer(tmp_path: Path) -> tuple[str, Path]:
    folder = write_tokenizer("bytes", tmp_path)
    (folder / "tokenizer_config.json").write_text('{"eos_token": "</s>"}')
    return "--tokenizer", folder


def _with_copies(text: Path) -> None:
    write_text_rows(text / "a.jsonl", ["one", "two", "one"])
    (text / "b.txt").write_text("two\n")
    (text / "c.pdf").write_bytes(make_pdf("one"))
    (text / "d.txt").write_text("six")
    write_chats(text / "e.jsonl", ["yes", "no", "yes"])


def test_duplicates_are_counted_and_dropped_on_request(text: Path, tokenizer: tuple[str, Path], tmp_path: Path) -> None:
    _with_copies(text)
    counts = "1 in a.jsonl, 1 in b.txt, 1 in c.pdf, 1 in e.jsonl"
    kept = pack_corpus(text, tmp_path / "1", *tokenizer)
    dropped = pack_corpus(text, tmp_path / "2", *tokenizer, "--drop-duplicates")
    assert kept["documents"] == 9
    assert f"kept: {counts}" in kept["said"]
    assert f"kept: {counts}" in str(shown(text))
    assert dropped["documents"] == 5
    assert f"dropped: {counts}" in dropped["said"]
    label(text, all=f"{ALL}\ndrop_duplicates = true")
    pack_corpus(text, tmp_path / "3", *tokenizer)
    assert read_all_files(tmp_path / "3") == read_all_files(tmp_path / "2")
    assert shown(text)["total"]["documents"] == 5


def test_nobody_trains_on_a_copy_of_evaluation_data(text: Path, tokenizer: tuple[str, Path], tmp_path: Path) -> None:
    _with_copies(text)
    write_text_rows(text / "exam/a.jsonl", ["one", "two"])
    write_chats(text / "exam/b.jsonl", ["yes"])
    label(text, all=ALL, scored='files = ["exam"]')
    choice = select_data(text, None)
    messages = list[str]()
    trained, held_out = (tuple(map(DataFile.of, files)) for files in (choice.trained, choice.held_out))
    assert pack_corpus(text, tmp_path / "out", *tokenizer)["documents"] == shown(text)["total"]["documents"] == 2
    assert len(ExampleReader(sequence_length=32).read(trained, "document", held_out)) == 2
    given = TrainerData(trained=trained, held_out=held_out, rules=choice.rules)
    place = own.create_copy_folder(tmp_path / "s", text)
    for documents in (2, 7):  # a peer packs anew when only its evaluation data has changed
        folder = own.packed_text(given, place, ByteEncoding(), "", lambda _: None, messages.append)
        assert read_manifest(folder).documents == documents
        write_text_rows(text / "exam/a.jsonl", ["ten"])


@LONG
@pytest.mark.parametrize("kind", ["rows", "conversations", "long files"])
def test_no_scored_document_is_trained_on_in_any_shard(
    kind: str, text: Path, tokenizer: tuple[str, Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writing, "SHARD_TOKENS", 6000)
    monkeypatch.setattr(pieces, "PIECE_BYTES", 2500)
    if kind == "long files":  # each fills several shards
        for name, first in (("a", 0), ("b", 3000), ("c", 0)):
            (text / f"{name}.txt").write_text(" ".join(f"<{first + number}>" for number in range(3000)))
    else:
        drawn = [f"<{number}>" for number in random.Random(1).choices(range(3000), k=3000)]
        (write_text_rows if kind == "rows" else write_chats)(text / "a.jsonl", drawn)
    out = tmp_path / "out"
    assert "not scored, since they have a duplicate" in pack_corpus(text, out, *tokenizer)["said"]
    decode = read_tokenizer(out / "tokenizer").tokenizer.decode_batch
    for length in (12, 19):
        trained = set[str]()
        scored = set[str]()
        for shard in verify_corpus(out).shards:  # one by one, as peers get a run's text
            sampler = PackedSampler([out / shard.name], 1, length, seed=1)
            drawn_RL = [ids_of(batch[0]).tolist() for batch in islice(sampler.batches(), 2 * sampler.count)]
            trained.update(re.findall(r"<\d+>", " ".join(decode(drawn_RL))))
            scored.update(re.findall(r"<\d+>", " ".join(decode(ids_of(sampler.held_out()).tolist()))))
        assert scored
        assert len(trained) > 1500
        assert not scored & trained


@pytest.mark.parametrize("option", [(), ("--drop-duplicates",)])
def test_interrupted_packing_remembers_earlier_documents(
    option: tuple[str, ...], text: Path, tokenizer: tuple[str, Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peers.data.shards.batching._BATCH_BYTES", 300)
    monkeypatch.setattr(writing, "SHARD_TOKENS", 100)
    draw = random.Random(1)
    given = (*tokenizer, *option)
    for name in "abcd":
        write_text_rows(text / f"{name}.jsonl", [f"<{draw.randrange(90)}>" for _ in range(30)])
    whole = pack_corpus(text, tmp_path / "whole", *given)
    assert (len(set(read_packed_texts(tmp_path / "whole"))) == whole["documents"]) == bool(option)
    for owner, name, call in ((Journal, "keep", 2), (Journal, "keep", 4), (writing._Shards, "mark_duplicates", 1)):
        out = tmp_path / str(call)
        assert interrupted(owner, name, call, FULL, text, out, *given)
        again = pack_corpus(text, out, *given)
        assert again["resumed_tokens"]
        assert again["warnings"] == whole["warnings"]
        assert read_all_files(out) == read_all_files(tmp_path / "whole")
