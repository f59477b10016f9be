"""`PackedSampler` draws every token of a corpus once an epoch, in another order for each peer.

A corpus is tokenized text in files called *shards*. The end of each long shard is *held out* from training, to measure
the loss. A sequence has one token more than its length, because the last input needs a target too. It may span several
documents, each of which ends with the *boundary* token, and attention stays within each of them.
"""

import time
from itertools import islice
from pathlib import Path

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from transformers import LlamaConfig, LlamaForCausalLM

from peers.data.shards.held_out import count_held_out_tokens
from peers.data.shards.layout import ShardWriter
from peers.data.shards.order import permute
from peers.data.shards.resuming import CorpusPosition
from peers.data.shards.sampler import PackedSampler
from peers.models.loss import causal_loss
from peers.models.packing import positions, within_documents
from peers.training.token_training import save_position
from swarm.charter.manifest import Mean, SecureSum, Training
from swarm.errors import DataError, StateError
from tests.unit.charter import samples

LENGTH = 16
SHARD_SIZES = [1000, 7, 1601]
"""Only the last is long enough to have a held-out sequence."""
CORPUS_TOKENS = sum(SHARD_SIZES)


def write_shards(folder: Path, sizes: list[int]) -> list[Path]:
    """Write the shards s0, s1, ... with these sizes, in which each token equals its position in the corpus."""
    paths = []
    first_token = 0
    for number, size in enumerate(sizes):
        path = folder / f"s{number}"
        writer = ShardWriter(path, "int32")
        writer.add(np.arange(first_token, first_token + size), ends_document=True)
        writer.close()
        paths.append(path)
        first_token += size
    return paths


@pytest.fixture
def shards(tmp_path: Path) -> list[Path]:
    return write_shards(tmp_path, SHARD_SIZES)


@pytest.mark.parametrize("count", [1, 2, 3, 17, 256, 1000])
def test_permutation_is_complete_and_depends_on_its_key(count: int) -> None:
    order = permute(np.arange(count), count, key=5).tolist()
    other_order = permute(np.arange(count), count, key=6).tolist()

    assert sorted(order) == list(range(count))
    if count > 3:  # shorter orders may agree by chance
        assert order != other_order


def test_an_epoch_has_every_token_once(shards: list[Path]) -> None:
    sampler = PackedSampler(shards, batch_size=1, sequence_length=LENGTH, seed=3)
    held_out_tokens = LENGTH + 1

    for epoch in range(3):
        targets: list[int] = []
        for (sequence,) in sampler.batches():
            # Tokens follow each other as in the corpus, also across shards, except that they skip held-out text.
            assert set(np.diff(sequence).tolist()) <= {1, 1 + held_out_tokens}
            targets += sequence[1:].tolist()
            if sampler.epoch > epoch:
                break

        held_out_targets = set(sampler.held_out()[:, 1:].flatten().tolist())
        assert len(held_out_targets) == LENGTH
        assert held_out_targets.isdisjoint(targets)
        assert len(set(targets)) == len(targets)
        # Besides the held-out text, only the ends that fill no whole sequence are missing.
        assert len(targets) > CORPUS_TOKENS - 4 * LENGTH


def test_two_peers_of_one_corpus_share_no_batch(shards: list[Path]) -> None:
    def draw_epoch(seed: int) -> set[bytes]:
        sampler = PackedSampler(shards, batch_size=4, sequence_length=LENGTH, seed=seed)
        return {batch.tobytes() for batch in islice(sampler.batches(), CORPUS_TOKENS // LENGTH // 4)}

    assert draw_epoch(seed=1).isdisjoint(draw_epoch(seed=2))


def test_restart_resumes_at_the_same_position(shards: list[Path]) -> None:
    def make_sampler(drawn: int = 0) -> PackedSampler:
        return PackedSampler(shards, batch_size=3, sequence_length=LENGTH, seed=1, drawn=drawn)

    uninterrupted = list(islice(make_sampler().batches(), 100))
    stopped = make_sampler()
    list(islice(stopped.batches(), 42))

    restarted = make_sampler(drawn=stopped.drawn)

    assert np.array_equal(list(islice(restarted.batches(), 100 - 42)), uninterrupted[42:])


def open_position(folder: Path, *, seed: int = 1, corpus: str = "a") -> CorpusPosition:
    """Return the store for the number of sequences that a peer has drawn."""
    return CorpusPosition(folder, Training(batch_size=2, sequence_length=LENGTH), seed, corpus)


def test_saved_position_applies_only_to_the_same_seed_and_corpus(tmp_path: Path) -> None:
    assert open_position(tmp_path).load() == 0

    open_position(tmp_path).keep(sequences=20)

    assert open_position(tmp_path).load() == 20
    assert open_position(tmp_path, seed=2).load() == 0
    assert open_position(tmp_path, corpus="b").load() == 0


def test_a_damaged_position_counts_as_the_beginning(tmp_path: Path) -> None:
    open_position(tmp_path).keep(sequences=20)

    (tmp_path / "drawn.json").write_text("torn")

    assert open_position(tmp_path).load() == 0


def test_only_secure_sums_stop_a_trainer_that_cannot_save_its_position(tmp_path: Path) -> None:
    not_a_folder = tmp_path / "file"
    not_a_folder.touch()
    position = open_position(not_a_folder)

    save_position(position.keep, sequences=5, charter=replace(samples.charter(), aggregation=Mean()))
    assert position.load() == 0

    with pytest.raises(StateError, match="no update leaves before the position in the text is saved"):
        save_position(position.keep, sequences=5, charter=replace(samples.charter(), aggregation=SecureSum()))


@pytest.mark.parametrize(
    ("tokens", "sequences_per_epoch"), [(LENGTH + 1, 1), (LENGTH + 2, 1), (2 * LENGTH, 1), (3 * LENGTH, 2)]
)
def test_little_text_is_an_epoch_of_few_sequences(tmp_path: Path, tokens: int, sequences_per_epoch: int) -> None:
    sampler = PackedSampler(write_shards(tmp_path, [tokens]), batch_size=1, sequence_length=LENGTH, seed=1)

    for batch in islice(sampler.batches(), 100):
        assert batch.max() < tokens

    assert sampler.epoch == 100 // sequences_per_epoch


def test_a_hundredth_of_a_shard_is_held_out_up_to_a_limit() -> None:
    shard_sizes = np.array([100_000, 300_000, 5, 40_000_000])

    held_out_sequences = count_held_out_tokens(shard_sizes, length=1000) // 1000

    assert held_out_sequences.tolist() == [1, 3, 0, 64]


def test_a_shards_held_out_text_does_not_depend_on_the_other_shards(tmp_path: Path) -> None:
    # One sequence is held out for every 1,600 tokens: four in the small shard, and twelve in the large one.
    small, large = write_shards(tmp_path, [6800, 20_000])

    of_large = PackedSampler([large], batch_size=1, sequence_length=LENGTH, seed=1).held_out()
    of_both = PackedSampler([small, large], batch_size=1, sequence_length=LENGTH, seed=1).held_out()

    assert len(of_large) == 12
    assert len(of_both) == 4 + 12
    assert set(of_large[:, 0].tolist()) <= set(of_both[:, 0].tolist())


def test_a_shard_whose_size_changed_is_named(shards: list[Path], tmp_path: Path) -> None:
    with (tmp_path / "s1.tokens.bin").open("ab") as file:
        file.write(b"1234")

    with pytest.raises(DataError, match=r"s1\.tokens\.bin is torn"):
        PackedSampler(shards, batch_size=1, sequence_length=LENGTH, seed=0)


def test_text_shorter_than_a_sequence_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="has 16 tokens; a training sequence needs 17"):
        PackedSampler(write_shards(tmp_path, [16]), batch_size=1, sequence_length=16, seed=0)


def test_a_shard_that_is_cut_while_it_is_read_is_named(tmp_path: Path) -> None:
    batches = PackedSampler(write_shards(tmp_path, [2**16]), batch_size=8, sequence_length=LENGTH, seed=0).batches()
    next(batches)

    (tmp_path / "s0.tokens.bin").write_bytes(b"")

    with pytest.raises(DataError, match=r"s0\.tokens\.bin was cut short"):
        next(batches)


def test_packed_tokens_are_read_at_millions_a_second(tmp_path: Path) -> None:
    batches = PackedSampler(write_shards(tmp_path, [2**22]), batch_size=8, sequence_length=1024, seed=0).batches()
    next(batches)

    started_s = time.process_time()
    for _ in range(400):
        next(batches)
    elapsed_s = time.process_time() - started_s

    tokens = 400 * 8 * 1024
    assert tokens / elapsed_s > 5e6


def test_position_ids_restart_after_each_document() -> None:
    tokens = torch.tensor([[5, 0, 7, 8, 0, 9], [0, 0, 1, 2, 3, 4]])

    assert positions(tokens, boundary=0).tolist() == [[0, 1, 0, 1, 2, 0], [0, 0, 0, 1, 2, 3]]


def test_bos_starts_a_document_even_if_it_is_also_the_boundary_token() -> None:
    tokens = torch.tensor([[2, 5, 6, 2, 2, 7, 8]])

    assert positions(tokens, boundary=2, bos=2).tolist() == [[0, 1, 2, 0, 0, 1, 2]]


def test_attention_stays_inside_documents() -> None:
    config = LlamaConfig(
        vocab_size=64, hidden_size=32, intermediate_size=32, num_hidden_layers=2, num_attention_heads=4
    )
    model = LlamaForCausalLM(config)
    tokens = torch.randint(1, 64, size=(2, 13))
    tokens[:, 6] = 0  # the first document ends here

    loss_together = within_documents(model, causal_loss, boundary=0)(model, tokens)

    # The first document's seven tokens predict tokens 1 to 7, and the second predicts the other five.
    first_loss = causal_loss(model, tokens[:, :8])
    second_loss = causal_loss(model, tokens[:, 7:])
    torch.testing.assert_close(loss_together, (7 * first_loss + 5 * second_loss) / 12)


def test_a_model_that_takes_no_position_ids_keeps_its_loss() -> None:
    assert within_documents(torch.nn.Linear(1, 1), causal_loss, boundary=0) is causal_loss
