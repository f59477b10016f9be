"""Batches of a packed corpus: every token once an epoch, for each peer in an order of its own."""

import time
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


def make_shards(folder: Path, *sizes: int) -> list[Path]:
    """Makes shards of these sizes, in which each token equals its position in the corpus."""
    first = 0
    for number, size in enumerate(sizes):
        writer = ShardWriter(folder / f"s{number}", "int32")
        writer.add(np.arange(first, first + size), ends_document=True)
        writer.close()
        first += size
    return [folder / f"s{number}" for number in range(len(sizes))]


@pytest.fixture
def shards(tmp_path: Path) -> list[Path]:
    return make_shards(tmp_path, 1000, 7, 1601)


@pytest.mark.parametrize("count", [1, 2, 3, 17, 256, 1000])
def test_permutation_is_complete_and_depends_on_its_key(count: int) -> None:
    one = permute(np.arange(count), count, 5)
    other = permute(np.arange(count), count, 6)
    assert sorted(one.tolist()) == list(range(count))
    assert count < 17 or one.tolist() != other.tolist()


def test_an_epoch_has_every_token_once(shards: list[Path]) -> None:
    sampler = PackedSampler(shards, 1, LENGTH, seed=3)
    for epoch in range(3):
        predicted: list[int] = []
        for batch_BL in sampler.batches():
            # Tokens that follow each other in the corpus do so here, also across shards and held-out text.
            assert set(np.diff(batch_BL).flatten().tolist()) <= {1, 1 + LENGTH + 1}
            predicted += batch_BL[:, 1:].flatten().tolist()
            if sampler.epoch > epoch:
                break
        held = set(sampler.held_out()[:, 1:].flatten().tolist())
        assert len(held) == LENGTH
        assert not held & set(predicted)
        assert len(set(predicted)) == len(predicted) > 2608 - 4 * LENGTH


def test_two_peers_of_one_corpus_share_no_batch(shards: list[Path]) -> None:
    def epoch(seed: int) -> set[bytes]:
        sampler = PackedSampler(shards, 4, LENGTH, seed)
        batches = sampler.batches()
        return {next(batches).tobytes() for _ in range(2608 // LENGTH // 4)}

    assert not epoch(1) & epoch(2)


def test_restart_resumes_at_the_same_position(shards: list[Path]) -> None:
    whole = PackedSampler(shards, 3, LENGTH, seed=1)
    drawn = [batch for batch, _ in zip(whole.batches(), range(100), strict=False)]
    first = PackedSampler(shards, 3, LENGTH, seed=1)
    for _ in zip(range(42), first.batches(), strict=False):
        pass
    again = PackedSampler(shards, 3, LENGTH, seed=1, drawn=first.drawn)
    assert all(np.array_equal(a, b) for a, b in zip(drawn[42:], again.batches(), strict=False))


def test_saved_position_applies_only_to_the_same_seed_and_corpus(tmp_path: Path) -> None:
    training = Training(batch_size=2, sequence_length=LENGTH)

    def place(seed: int = 1, corpus: str = "a") -> CorpusPosition:
        return CorpusPosition(tmp_path, training, seed, corpus)

    assert place().load() == 0
    place().keep(20)
    assert place().load() == 20
    assert place(seed=2).load() == place(corpus="b").load() == 0
    (tmp_path / "drawn.json").write_text("torn")
    assert place().load() == 0


@pytest.mark.parametrize(("size", "count"), [(LENGTH + 1, 1), (LENGTH + 2, 1), (2 * LENGTH, 1), (3 * LENGTH, 2)])
def test_little_text_is_an_epoch_of_few_sequences(tmp_path: Path, size: int, count: int) -> None:
    sampler = PackedSampler(make_shards(tmp_path, size), 1, LENGTH, seed=1)
    batches = sampler.batches()
    for _ in range(100):
        assert next(batches).max() < size
    assert sampler.epoch == 100 // count


def test_a_hundredth_of_each_long_shard_is_held_out_whatever_the_others_are(tmp_path: Path) -> None:
    sizes_S = np.array([100_000, 300_000, 5, 40_000_000])
    assert (count_held_out_tokens(sizes_S, 1000) // 1000).tolist() == [1, 3, 0, 64]
    shards = make_shards(tmp_path, 4 * 1700, 20_000)
    alone, both = (PackedSampler(some, 1, LENGTH, seed=1).held_out() for some in (shards[1:], shards))
    assert (len(alone), len(both)) == (12, 16)
    assert set(alone[:, 0].tolist()) <= set(both[:, 0].tolist())


def test_a_shard_that_changed_and_text_that_is_too_short_are_named(shards: list[Path], tmp_path: Path) -> None:
    with (tmp_path / "s1.tokens.bin").open("ab") as file:
        file.write(b"1234")
    with pytest.raises(DataError, match=r"s1\.tokens\.bin is torn"):
        PackedSampler(shards, 1, LENGTH, seed=0)
    with pytest.raises(DataError, match="has 16 tokens; a training sequence needs 17"):
        PackedSampler(make_shards(tmp_path, 16), 1, LENGTH, seed=0)


def test_a_shard_that_is_cut_while_it_is_read_is_named(tmp_path: Path) -> None:
    batches = PackedSampler(make_shards(tmp_path, 2**16), 8, LENGTH, seed=0).batches()
    next(batches)
    (tmp_path / "s0.tokens.bin").write_bytes(b"")
    with pytest.raises(DataError, match=r"s0\.tokens\.bin was cut short"):
        next(batches)


def test_position_ids_restart_after_each_document() -> None:
    tokens_BL = torch.tensor([[5, 0, 7, 8, 0, 9], [0, 0, 1, 2, 3, 4]])
    assert positions(tokens_BL, boundary=0).tolist() == [[0, 1, 0, 1, 2, 0], [0, 0, 0, 1, 2, 3]]


def test_attention_stays_inside_documents() -> None:
    config = LlamaConfig(
        vocab_size=64, hidden_size=32, intermediate_size=32, num_hidden_layers=2, num_attention_heads=4
    )
    model = LlamaForCausalLM(config)
    tokens_BL = torch.randint(1, 64, (2, 13))
    tokens_BL[:, 6] = 0
    together = within_documents(model, causal_loss, 0)(model, tokens_BL)
    apart = 7 * causal_loss(model, tokens_BL[:, :8]) + 5 * causal_loss(model, tokens_BL[:, 7:])
    torch.testing.assert_close(together, apart / 12)
    assert within_documents(torch.nn.Linear(1, 1), causal_loss, 0) is causal_loss  # this model takes no position ids


def test_packed_tokens_are_read_at_millions_a_second(tmp_path: Path) -> None:
    sampler = PackedSampler(make_shards(tmp_path, 2**22), 8, 1024, seed=0)
    batches = sampler.batches()
    next(batches)
    began = time.process_time()
    for _ in range(400):
        next(batches)
    assert 400 * 8 * 1024 / (time.process_time() - began) > 5e6


def test_bos_starts_a_document_even_if_it_is_also_the_boundary_token() -> None:
    assert positions(torch.tensor([[2, 5, 6, 2, 2, 7, 8]]), 2, bos=2).tolist() == [[0, 1, 2, 0, 0, 1, 2]]


def test_only_secure_sums_stop_a_trainer_that_cannot_save_its_position(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    position = CorpusPosition(tmp_path / "file", Training(), 1, "a")
    plain = samples.charter()
    save_position(position.keep, 5, replace(plain, aggregation=Mean()))
    assert position.load() == 0
    with pytest.raises(StateError, match="no update leaves before the position in the text is saved"):
        save_position(position.keep, 5, replace(plain, aggregation=SecureSum()))
