"""Packed conversations reach the trainer whole and once an epoch, also beside plain text.

*Packing* tokenizes text into a *corpus* of files called *shards*. The tokens of conversations carry flags: one marks a
conversation's beginning, and another the tokens that are not *targets*, because a model learns only the answers. One
conversation in twenty is *held out* from training, to measure the loss.
"""

import json
import tracemalloc
from collections import Counter
from itertools import islice
from pathlib import Path

import msgspec
import numpy as np
import pytest
from numpy.typing import NDArray

from peers.data.masks import begins_document, ids_of, is_target, mask_prompts
from peers.data.shards import batching, writing
from peers.data.shards.conversations import fill_sequences, length_warnings
from peers.data.shards.held_out import find_duplicated
from peers.data.shards.journal import Journal
from peers.data.shards.layout import CHAT_TOKEN_TYPE, Shard, ShardWriter
from peers.data.shards.manifest import read_manifest
from peers.data.shards.position import PackPosition
from peers.data.shards.provided import ProvidedText
from peers.data.shards.sampler import PackedSampler
from peers.data.shards.sharing import describe_for_charter
from peers.data.shards.text import shard_documents
from peers.data.tokens import read_tokenizer
from swarm.charter.manifest import Training
from swarm.corpora import mailbox
from swarm.errors import DataError
from swarm.versioning import serialization
from tests.command_line import tapestry
from tests.unit.peers.data.conversation_files import Row, conversation_row, numbered_conversations, write_json_lines
from tests.unit.peers.data.packing import OPEN_LICENCE, invoke_pack, pack_corpus, read_all_files
from tests.unit.peers.models.chat_tokenizers import write_chat_tokenizer

CONVERSATIONS = 200
PLAIN_DOCUMENTS = 20
PLAIN_DOCUMENT_TOKENS = 50
SEQUENCE_LENGTH = 96
HELD_OUT_RATIO = 20
CONVERSATION_SHARD = "shard-0-000001.tokens.bin"
END = "<|im_end|>"


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_chat_tokenizer(tmp_path_factory.mktemp("tokenizer"))


@pytest.fixture(scope="module")
def corpus(tmp_path_factory: pytest.TempPathFactory, tokenizer: Path) -> Path:
    """A corpus of two files of conversations, with plain text between them."""
    data = tmp_path_factory.mktemp("data")
    rows = numbered_conversations(CONVERSATIONS)
    plain_row = {"text": "~" * (PLAIN_DOCUMENT_TOKENS - 1)}  # packing adds a token at its end
    write_json_lines(data / "a.jsonl", [*rows[:50], conversation_row("no answer")])
    write_json_lines(data / "b.jsonl", [plain_row] * PLAIN_DOCUMENTS)
    write_json_lines(data / "c.jsonl", rows[50:])

    out = tmp_path_factory.mktemp("packed") / "corpus"
    report = pack_corpus(data, out, "--tokenizer", tokenizer, *OPEN_LICENCE)
    assert report["skipped_or_cut"] == {"no_answer": 1}
    assert "have no answer: 1" in report["stderr"]
    return out


def list_original_answers() -> list[str]:
    return [row["messages"][1]["content"] for row in numbered_conversations(CONVERSATIONS)]


def make_sampler(
    corpus: Path, *, sequence_length: int = SEQUENCE_LENGTH, batch_size: int = 1, seed: int = 1, drawn: int = 0
) -> PackedSampler:
    shards = [corpus / shard.name for shard in read_manifest(corpus).shards]
    return PackedSampler(shards, batch_size, sequence_length, seed, drawn)


def draw_epoch(sampler: PackedSampler) -> NDArray[np.int64]:
    """Return the sequences of the next epoch. The sampler's batch size must be one."""
    sequences = []
    batches = sampler.batches()
    epoch = sampler.epoch
    while sampler.epoch == epoch:
        sequences.append(next(batches)[0])
    return np.stack(sequences)


def has_conversations(sequences: NDArray[np.int64]) -> NDArray[np.bool_]:
    """Return for each sequence whether it holds conversations. Those of plain text have no flags."""
    return begins_document(sequences)[:, 0]


def decode_answers(sequences: NDArray[np.int64], corpus: Path) -> list[str]:
    """Return the text of the targets of each conversation in some sequences."""
    tokenizer = read_tokenizer(corpus / "tokenizer").tokenizer
    tokens = sequences[has_conversations(sequences)].ravel()
    answers = []
    for conversation in np.split(tokens, np.flatnonzero(begins_document(tokens))):
        target_ids = ids_of(conversation[is_target(conversation)]).tolist()
        if target_ids:
            answers.append(tokenizer.decode(target_ids, skip_special_tokens=False))
    return answers


def test_each_conversation_is_whole_and_comes_once_an_epoch_or_is_held_out(corpus: Path) -> None:
    sampler = make_sampler(corpus, seed=1)
    other_peers_sampler = make_sampler(corpus, seed=2)

    held_out = decode_answers(sampler.held_out(), corpus)
    first_epoch = decode_answers(draw_epoch(sampler), corpus)
    second_epoch = decode_answers(draw_epoch(sampler), corpus)
    other_peers_epoch = decode_answers(draw_epoch(other_peers_sampler), corpus)

    assert len(held_out) == CONVERSATIONS // HELD_OUT_RATIO
    assert decode_answers(other_peers_sampler.held_out(), corpus) == held_out
    all_answers = Counter(answer + END for answer in list_original_answers())
    for epoch in (first_epoch, second_epoch, other_peers_epoch):
        assert Counter(epoch + held_out) == all_answers
    distinct_orders = {tuple(first_epoch), tuple(second_epoch), tuple(other_peers_epoch)}
    assert len(distinct_orders) == 3
    assert not sampler.warnings


def test_plain_text_beside_conversations_has_sequences_of_its_own_without_flags(corpus: Path) -> None:
    sequences = draw_epoch(make_sampler(corpus))

    plain_sequences = sequences[~has_conversations(sequences)]
    # One sequence is lost, because each epoch cuts the text at another offset.
    assert len(plain_sequences) == PLAIN_DOCUMENTS * PLAIN_DOCUMENT_TOKENS // SEQUENCE_LENGTH - 1
    assert np.array_equal(plain_sequences, ids_of(plain_sequences))


def test_restarted_sampler_resumes_at_its_position(corpus: Path) -> None:
    uninterrupted = list(islice(make_sampler(corpus, batch_size=7).batches(), 30))

    restarted_after_five_batches = make_sampler(corpus, batch_size=7, drawn=5 * 7)

    assert np.array_equal(list(islice(restarted_after_five_batches.batches(), 25)), uninterrupted[5:])


@pytest.mark.parametrize("capacity", [300, 1025])
def test_sequences_are_filled_with_little_padding_and_conversations_of_all_lengths(capacity: int) -> None:
    sizes = np.random.default_rng(0).lognormal(mean=4.3, sigma=0.7, size=20_000).astype(np.int64).clip(2, capacity)

    order, sequence_ends = fill_sequences(sizes, capacity)

    ordered_sizes = sizes[order]
    tokens_up_to_each_end = np.cumsum(ordered_sizes)[sequence_ends - 1]
    tokens_per_sequence = np.diff(tokens_up_to_each_end, prepend=0)
    assert sorted(order) == list(range(len(sizes)))
    assert tokens_per_sequence.max() <= capacity
    assert tokens_per_sequence.mean() > 0.99 * capacity
    # Sorting by size would also fill well, but would give each batch conversations of only one length.
    correlation_of_neighbours = np.corrcoef(ordered_sizes[:-1], ordered_sizes[1:])[0, 1]
    assert abs(correlation_of_neighbours) < 0.2


def test_long_conversations_are_cut_or_skipped_at_the_runs_context(tmp_path: Path, tokenizer: Path) -> None:
    rows = [
        conversation_row("?", "1", "?", "2" * 50),  # cut behind its first answer
        conversation_row("?", "3" * 50),  # cut within its answer
        conversation_row("?" * 50, "4"),  # skipped
        conversation_row("?", "5"),  # whole
    ]
    corpus = tmp_path / "out"
    pack_corpus(write_json_lines(tmp_path / "data/a.jsonl", rows), corpus, "--tokenizer", tokenizer, *OPEN_LICENCE)

    # In a context of 40 tokens, each of the first three gives a warning of its own.
    sampler = make_sampler(corpus, sequence_length=40)
    first_answer, cut_answer, whole_answer = sorted(decode_answers(draw_epoch(sampler), corpus))
    assert first_answer == "1" + END
    assert set(cut_answer) == {"3"}
    assert whole_answer == "5" + END
    assert len(sampler.warnings) == 3
    for warning in sampler.warnings:
        assert ": 1 of 4; " in warning
        assert "shorten" in warning
    assert length_warnings(corpus, length=40) == [f"corpus data: {warning}" for warning in sampler.warnings]

    # In 200 tokens all fit.
    assert not length_warnings(corpus, length=200)
    assert len(decode_answers(draw_epoch(make_sampler(corpus, sequence_length=200)), corpus)) == len(rows)

    # In 3 tokens none does.
    with pytest.raises(DataError, match=r"prompt alone fills the context.*: 4 of 4; .* is 3 tokens"):
        make_sampler(corpus, sequence_length=3)


@pytest.mark.parametrize("command", ["show", "verify"])
def test_show_and_verify_count_conversations(corpus: Path, command: str) -> None:
    tokenizer = read_tokenizer(corpus / "tokenizer")
    answer_tokens = sum(len(tokenizer.encode(answer)) for answer in list_original_answers())

    report = json.loads(tapestry("corpus", command, corpus, "--json"))

    assert report["documents"] == CONVERSATIONS + PLAIN_DOCUMENTS
    assert report["conversations"] == CONVERSATIONS
    assert report["targets"] == answer_tokens + CONVERSATIONS  # the end of each answer is a target too
    assert report["shards"] == 2


def test_a_corpus_with_conversations_needs_a_release_that_knows_them(corpus: Path) -> None:
    entry = describe_for_charter(corpus, accepted=())

    assert serialization.required_release(entry) == "0.9"
    assert serialization.required_release(msgspec.structs.replace(entry, conversations=0)) != "0.9"
    # Older releases refuse unknown fields, so only the shard of conversations has this one.
    assert (corpus / "corpus.json").read_text().count('"targets"') == 1


def test_packed_conversations_are_never_read_as_plain_text(corpus: Path) -> None:
    with pytest.raises(DataError, match="holds packed conversations"):
        next(shard_documents(corpus / CONVERSATION_SHARD))


def test_a_run_provides_conversations_with_shared_held_out_ones(corpus: Path, tmp_path: Path) -> None:
    # A node offers the shards of a run's corpus to its trainer through a folder, the mailbox.
    shard = str(corpus / CONVERSATION_SHARD)
    turn = mailbox.Turn(epoch=0, shard=("c", 1), path=shard)
    mailbox.write_offer(tmp_path, mailbox.ShardOffer(turns=(turn,), at_once=1, held_out=shard))
    too_short_for_some = 44
    text = ProvidedText(tmp_path, Training(batch_size=4, sequence_length=too_short_for_some), seed=1)

    held_out = decode_answers(text.shared_held_out(), corpus)
    trained = decode_answers(np.concatenate(list(islice(text.batches(), 60))), corpus)

    assert len(held_out) >= 5
    assert len(set(trained)) > CONVERSATIONS // 2
    # An answer that was cut short may equal another by chance.
    whole_held_out = {answer for answer in held_out if END in answer}
    assert whole_held_out.isdisjoint(trained)
    assert text.warnings
    assert all(f"of {CONVERSATIONS}" in warning for warning in text.warnings)


def test_a_limit_of_tokens_keeps_whole_conversations(tmp_path: Path, tokenizer: Path) -> None:
    data = write_json_lines(tmp_path / "data/a.jsonl", [conversation_row("?", "!")] * 10)
    options = ("--tokenizer", tokenizer, *OPEN_LICENCE)
    conversation_tokens = pack_corpus(data, tmp_path / "all", *options)["tokens"] // 10

    for limit in (3 * conversation_tokens, 4 * conversation_tokens - 1):
        report = pack_corpus(data, tmp_path / str(limit), *options, "--tokens", limit)

        assert report["conversations"] == 3
        assert report["tokens"] == 3 * conversation_tokens


def test_interrupted_packing_gives_the_same_corpus_and_counts(
    tmp_path: Path, tokenizer: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows: list[Row] = []
    for row in numbered_conversations(30):
        rows += [row, conversation_row("no answer")]
    data = write_json_lines(tmp_path / "data/a.jsonl", rows)
    monkeypatch.setattr(batching, "_BATCH_BYTES", 400)
    monkeypatch.setattr(writing, "SHARD_TOKENS", 500)
    options = ("--tokenizer", tokenizer, "--name", "same", *OPEN_LICENCE)
    pack_corpus(data, tmp_path / "whole", *options)
    save_progress = Journal.keep

    def save_progress_and_fail_halfway(journal: Journal, position: PackPosition) -> None:
        save_progress(journal, position)
        if position.pieces > len(rows) // 2:
            raise DataError("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(Journal, "keep", save_progress_and_fail_halfway)
        assert invoke_pack(data, tmp_path / "resumed", *options).exit_code != 0
    report = pack_corpus(data, tmp_path / "resumed", *options)

    assert report["resumed_tokens"] > 0
    assert report["skipped_or_cut"] == {"no_answer": 30}
    assert read_all_files(tmp_path / "resumed") == read_all_files(tmp_path / "whole")


def test_conversations_that_cannot_be_packed_are_refused_with_a_remedy(tmp_path: Path, tokenizer: Path) -> None:
    def pack_and_expect_refusal(rows: list[Row], *options: object) -> str:
        data = write_json_lines(tmp_path / "data/a.jsonl", rows)
        result = invoke_pack(data, tmp_path / "out", *OPEN_LICENCE, *options)
        assert result.exit_code != 0
        assert not (tmp_path / "out").exists()
        return result.output

    good_rows = numbered_conversations(1)
    unanswered_rows = [conversation_row("?")] * 2
    without_template = write_chat_tokenizer(tmp_path / "bare", template="")

    assert "give --tokenizer MODEL" in pack_and_expect_refusal(good_rows)
    assert "no chat template" in pack_and_expect_refusal(good_rows, "--tokenizer", without_template)
    assert "have no answer: 2" in pack_and_expect_refusal(unanswered_rows, "--tokenizer", tokenizer)


def test_counting_targets_and_finding_duplicates_take_little_memory(tmp_path: Path) -> None:
    documents = 4096
    length = 2048
    path = tmp_path / "shard"
    writer = ShardWriter(path, CHAT_TOKEN_TYPE)
    for number in range(documents):
        ids = np.full(length, number // 2)  # so every conversation occurs twice
        writer.add(mask_prompts(ids, is_target_T=np.ones(length, np.bool_)), ends_document=True)
    writer.close()

    tracemalloc.start()
    shard = Shard(path)
    targets = shard.count_targets()
    (held_out_duplicates,) = find_duplicated([path], full_tokens=2**25)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert targets == documents * (length - 1)  # a first token is never a target
    assert len(held_out_duplicates) == documents // HELD_OUT_RATIO
    assert peak_bytes < shard.tokens_T.nbytes / 8
