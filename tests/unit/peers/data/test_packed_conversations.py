"""Conversations in shards and batches: whole, once an epoch, with masks on their prompts, and beside plain text."""

import json
import tracemalloc
from collections import Counter
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from numpy.typing import NDArray
from typer.testing import CliRunner

from peers.cli.app import app
from peers.data.masks import begins_document, ids_of, is_target, mask_prompts
from peers.data.shards import writing
from peers.data.shards.conversations import fill_sequences, length_warnings
from peers.data.shards.held_out import find_duplicated
from peers.data.shards.journal import Journal
from peers.data.shards.layout import CHAT_TOKEN_TYPE, Shard, ShardWriter
from peers.data.shards.manifest import read_manifest
from peers.data.shards.provided import ProvidedText
from peers.data.shards.sampler import PackedSampler
from peers.data.shards.sharing import describe_for_charter
from peers.data.shards.text import shard_documents
from peers.data.tokens import read_tokenizer
from swarm.charter.manifest import Training
from swarm.corpora import mailbox
from swarm.errors import DataError
from swarm.versioning import serialization
from tests.unit.peers.data.conversation_files import conversation_row, numbered_conversations, write_json_lines
from tests.unit.peers.data.packing import invoke_pack, pack_corpus, read_all_files
from tests.unit.peers.models.chat_tokenizers import write_chat_tokenizer

COUNT = 200
LENGTH = 96
OPEN = ("--licence", "CC0-1.0")


def shards_of(corpus: Path) -> list[Path]:
    return [corpus / shard.name for shard in read_manifest(corpus).shards]


def answers(tokens_BL: NDArray[np.int64], corpus: Path) -> list[str]:
    """The targets of each conversation in some sequences."""
    decode = read_tokenizer(corpus / "tokenizer").tokenizer.decode
    marked_T = tokens_BL[begins_document(tokens_BL)[:, 0]].ravel()
    targets = [
        ids_of(each[is_target(each)]).tolist() for each in np.split(marked_T, np.flatnonzero(begins_document(marked_T)))
    ]
    return [decode(each, skip_special_tokens=False) for each in targets if each]


def epoch_of(sampler: PackedSampler) -> NDArray[np.int64]:
    """Draws one epoch from a sampler whose batches have one sequence."""
    rows = []
    batches = sampler.batches()
    epoch = sampler.epoch
    while sampler.epoch == epoch:
        rows.append(next(batches)[0])
    return np.stack(rows)


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_chat_tokenizer(tmp_path_factory.mktemp("tokenizer"))


@pytest.fixture(scope="module")
def corpus(tmp_path_factory: pytest.TempPathFactory, tokenizer: Path) -> Path:
    """A corpus of two files of conversations, with plain text between them."""
    data = tmp_path_factory.mktemp("data")
    rows = numbered_conversations(COUNT)
    write_json_lines(data / "a.jsonl", [*rows[:50], conversation_row("no answer")])
    write_json_lines(data / "b.jsonl", [{"text": "~" * 49}] * 20)
    write_json_lines(data / "c.jsonl", rows[50:])
    out = tmp_path_factory.mktemp("packed") / "corpus"
    report = pack_corpus(data, out, "--tokenizer", tokenizer, *OPEN)
    assert report["skipped_or_cut"] == {"no_answer": 1}
    assert "have no answer: 1" in report["said"]
    return out


def test_each_conversation_is_whole_and_comes_once_an_epoch_or_is_held_out(corpus: Path) -> None:
    sampler, other = (PackedSampler(shards_of(corpus), 1, LENGTH, seed) for seed in (1, 2))
    first, second, others = (epoch_of(each) for each in (sampler, sampler, other))
    held = answers(sampler.held_out(), corpus)
    assert len(held) == COUNT // 20
    assert held == answers(other.held_out(), corpus)
    wanted = Counter(row["messages"][1]["content"] + "<|im_end|>" for row in numbered_conversations(COUNT))
    orders = [answers(each, corpus) for each in (first, second, others)]
    assert all(Counter(order + held) == wanted for order in orders)
    assert len(set(map(tuple, orders))) == 3
    text_bL = first[~begins_document(first)[:, 0]]
    assert len(text_bL) == 1000 // LENGTH - 1
    assert np.array_equal(text_bL, ids_of(text_bL))
    assert not sampler.warnings


def test_restarted_sampler_resumes_at_its_position(corpus: Path) -> None:
    whole = list(islice(PackedSampler(shards_of(corpus), 7, LENGTH, seed=1).batches(), 30))
    again = islice(PackedSampler(shards_of(corpus), 7, LENGTH, seed=1, drawn=35).batches(), 25)
    assert np.array_equal(whole[5:], list(again))


@pytest.mark.parametrize("room", [300, 1025])
def test_sequences_are_filled_with_little_padding_and_conversations_of_all_lengths(room: int) -> None:
    sizes_C = np.random.default_rng(0).lognormal(4.3, 0.7, 20_000).astype(np.int64).clip(2, room)
    order_C, ends_R = fill_sequences(sizes_C, room)
    filled_R = np.diff(np.cumsum(sizes_C[order_C])[ends_R - 1], prepend=0)
    assert sorted(order_C) == list(range(len(sizes_C)))
    assert filled_R.max() <= room
    assert filled_R.mean() > 0.99 * room
    assert abs(np.corrcoef(sizes_C[order_C][:-1], sizes_C[order_C][1:])[0, 1]) < 0.2


def test_long_conversations_are_cut_or_skipped_at_the_runs_context(tmp_path: Path, tokenizer: Path) -> None:
    rows = [
        conversation_row("?", "1", "?", "2" * 50),
        conversation_row("?", "3" * 50),
        conversation_row("?" * 50, "4"),
        conversation_row("?", "5"),
    ]
    pack_corpus(
        write_json_lines(tmp_path / "data/a.jsonl", rows), out := tmp_path / "out", "--tokenizer", tokenizer, *OPEN
    )
    sampler = PackedSampler(shards_of(out), 1, 40, seed=1)
    first, cut, last = sorted(answers(epoch_of(sampler), out))
    assert (first, set(cut), last) == ("1<|im_end|>", {"3"}, "5<|im_end|>")
    assert len(sampler.warnings) == 3
    assert all(": 1 of 4; " in each and "shorten" in each for each in sampler.warnings)
    assert length_warnings(out, 40) == [f"corpus data: {each}" for each in sampler.warnings]
    assert not length_warnings(out, 200)
    assert len(answers(epoch_of(PackedSampler(shards_of(out), 1, 200, seed=1)), out)) == 4
    with pytest.raises(DataError, match=r"prompt alone fills the context.*: 4 of 4; .* is 3 tokens"):
        PackedSampler(shards_of(out), 1, 3, seed=1)


def test_show_and_verify_count_conversations(corpus: Path) -> None:
    words = read_tokenizer(corpus / "tokenizer")
    targets = sum(len(words.encode(row["messages"][1]["content"])) + 1 for row in numbered_conversations(COUNT))
    for command in ("show", "verify"):
        report = json.loads(CliRunner().invoke(app, ["corpus", command, str(corpus), "--json"]).stdout)
        assert (report["documents"], report["conversations"], report["targets"]) == (COUNT + 20, COUNT, targets)
        assert report["shards"] == 2


def test_packed_conversations_are_never_mistaken_for_plain_text(corpus: Path) -> None:
    entry = describe_for_charter(corpus, ())
    assert serialization.required_release(entry) == "0.9"
    assert serialization.required_release(msgspec.structs.replace(entry, conversations=0)) != "0.9"
    assert (corpus / "corpus.json").read_text().count('"targets"') == 1, "older releases refuse unknown fields"
    with pytest.raises(DataError, match="holds packed conversations"):
        next(shard_documents(corpus / "shard-0-000001.tokens.bin"))


def test_a_run_provides_conversations_with_shared_held_out_ones(corpus: Path, tmp_path: Path) -> None:
    path = str(corpus / "shard-0-000001.tokens.bin")
    mailbox.write_offer(
        tmp_path,
        mailbox.ShardOffer(turns=(mailbox.Turn(epoch=0, shard=("c", 1), path=path),), at_once=1, held_out=path),
    )
    text = ProvidedText(tmp_path, Training(batch_size=4, sequence_length=44), seed=1)
    held = answers(text.shared_held_out(), corpus)
    drawn = answers(np.concatenate(list(islice(text.batches(), 60))), corpus)
    assert len(held) >= 5
    assert len(set(drawn)) > 100
    assert not {each for each in held if "<" in each} & set(drawn)
    assert text.warnings
    assert all("of 200" in each for each in text.warnings)


def test_a_limit_of_tokens_keeps_whole_conversations(tmp_path: Path, tokenizer: Path) -> None:
    data = write_json_lines(tmp_path / "data/a.jsonl", [conversation_row("?", "!")] * 10)
    each = pack_corpus(data, tmp_path / "all", "--tokenizer", tokenizer, *OPEN)["tokens"] // 10
    for limit in (3 * each, 4 * each - 1):
        report = pack_corpus(data, tmp_path / str(limit), "--tokenizer", tokenizer, "--tokens", limit, *OPEN)
        assert (report["tokens"], report["conversations"]) == (3 * each, 3)


def test_interrupted_packing_gives_the_same_corpus_and_counts(
    tmp_path: Path, tokenizer: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = write_json_lines(
        tmp_path / "data/a.jsonl",
        [row for each in numbered_conversations(30) for row in (each, conversation_row("no answer"))],
    )
    monkeypatch.setattr("peers.data.shards.batching._BATCH_BYTES", 400)
    monkeypatch.setattr(writing, "SHARD_TOKENS", 500)
    argv = ("--tokenizer", tokenizer, "--name", "same", *OPEN)
    keep = Journal.keep
    pack_corpus(data, tmp_path / "whole", *argv)

    def stop(self: Journal, mark: Any) -> None:
        keep(self, mark)
        if mark.pieces > 30:
            raise DataError("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(Journal, "keep", stop)
        assert invoke_pack(data, tmp_path / "resumed", *argv).exit_code
    report = pack_corpus(data, tmp_path / "resumed", *argv)
    assert report["resumed_tokens"]
    assert report["skipped_or_cut"] == {"no_answer": 30}
    assert read_all_files(tmp_path / "resumed") == read_all_files(tmp_path / "whole")


def test_conversations_that_cannot_be_packed_are_refused_with_a_remedy(tmp_path: Path, tokenizer: Path) -> None:
    def refusal(rows: list[dict[str, Any]], *words: object) -> str:
        result = invoke_pack(write_json_lines(tmp_path / "data/a.jsonl", rows), tmp_path / "out", *OPEN, *words)
        assert result.exit_code
        assert not (tmp_path / "out").exists()
        return f"{result.output} {result.exception}"

    assert "give --tokenizer MODEL" in refusal(numbered_conversations(1))
    assert "no chat template" in refusal(
        numbered_conversations(1), "--tokenizer", write_chat_tokenizer(tmp_path / "bare", template="")
    )
    assert "have no answer: 2" in refusal([conversation_row("?")] * 2, "--tokenizer", tokenizer)


def test_finishing_a_shard_takes_little_memory(tmp_path: Path) -> None:
    documents = 4096
    length = 2048
    path = tmp_path / "shard"
    writer = ShardWriter(path, CHAT_TOKEN_TYPE)
    for number in range(documents):
        writer.add(mask_prompts(np.full(length, number // 2), np.ones(length, np.bool_)), ends_document=True)
    writer.close()
    tracemalloc.start()
    shard = Shard(path)
    targets, (copies,), peak_bytes = (
        shard.count_targets(),
        find_duplicated([path], 2**25),
        tracemalloc.get_traced_memory()[1],
    )
    tracemalloc.stop()
    assert targets == documents * (length - 1)
    assert len(copies) == documents // 20
    assert peak_bytes < shard.tokens_T.nbytes / 8
