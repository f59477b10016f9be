"""A peer with text of its own mixes in the run's replay corpus, at the share that its charter states.

Every token of the replay corpus is a seven, and the peer's own sequence number n consists of the token 100 + n.
"""

from itertools import count
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from msgspec.structs import replace

from peers.data.shards.replay import ReplayText
from peers.machine.accelerator import Device
from peers.training.feed import Feed
from peers.training.replay_feed import ReplayFeed
from swarm.charter.data_rules import check_corpora
from swarm.charter.manifest import Charter, Corpus, Data, SecureSum, Training
from swarm.charter.needs import with_needs
from swarm.corpora import mailbox
from swarm.errors import CharterError
from swarm.node.training.short_updates import min_update_steps
from tests.unit.charter import samples
from tests.unit.peers.data.shard_turns import REPLAY, offer_replay

CPU = Device("cpu", "a small machine", memory_bytes=2**30, precisions=("fp32",))
TRAINING = Training(batch_size=4, sequence_length=16)


def make_feed(scratch: Path) -> ReplayFeed:
    batches = (np.full((1, TRAINING.sequence_length + 1), token) for token in count(100))
    return ReplayFeed(Feed(batches, CPU), ReplayText(scratch, TRAINING, seed=1))


def first_tokens(feed: ReplayFeed, *step_sizes: int) -> list[int]:
    return [token for size in step_sizes for token in feed.take(size)[:, 0].tolist()]


def secure_charter(*corpora: Corpus) -> Charter:
    charter = samples.charter()
    model = replace(charter.model, tokenizer_digest="e" * 64)
    training = Training(inner_steps=24, waits=False)
    return replace(charter, model=model, training=training, aggregation=SecureSum(), data=Data(corpora=corpora))


@pytest.mark.parametrize("step_sizes", [[1] * 40, [4] * 10, [7, 3, 1, 29]])
def test_replay_has_its_share_and_no_own_sequence_is_skipped(tmp_path: Path, step_sizes: list[int]) -> None:
    offer_replay(tmp_path)

    with make_feed(tmp_path) as feed:
        tokens = first_tokens(feed, *step_sizes)

    assert tokens.count(7) == 10
    assert [token for token in tokens if token != 7] == list(range(100, 130))
    assert feed.taken == 30


def test_steps_follow_amendments_and_do_not_wait_for_a_new_corpus(tmp_path: Path) -> None:
    with make_feed(tmp_path) as feed:
        assert 7 not in first_tokens(feed, 8)
        mailbox.write_mixture(tmp_path, [REPLAY])
        assert 7 not in first_tokens(feed, 8)
        offer_replay(tmp_path)
        assert first_tokens(feed, 8).count(7) == 2
        mailbox.write_mixture(tmp_path, [])
        assert 7 not in first_tokens(feed, 8)


def test_a_start_without_a_source_warns_and_takes_replay_up_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peers.data.shards.replay._PATIENCE_S", 0.0)
    mailbox.write_mixture(tmp_path, [REPLAY])
    replay = ReplayText(tmp_path, TRAINING, seed=1)
    node = Mock(has_message=lambda _: False)

    replay.await_first(node)

    assert "trains without it" in node.send.call_args.args[0].text
    assert not replay.draw(8)
    offer_replay(tmp_path)
    assert len(replay.draw(8)) == 2


def test_a_restart_continues_with_other_sequences(tmp_path: Path) -> None:
    offer_replay(tmp_path, np.arange(20_000))
    before = ReplayText(tmp_path, TRAINING, seed=1)
    drawn = {int(sequence[0]) for sequence in before.draw(40)}
    before.keep()

    after = ReplayText(tmp_path, TRAINING, seed=1)

    assert len(drawn | {int(sequence[0]) for sequence in after.draw(40)}) == 20


@pytest.mark.parametrize(("share", "steps"), [(0.0, 12), (0.25, 16), (0.5, 24)])
def test_a_secure_sum_needs_half_of_the_planned_steps_in_private_text(share: float, steps: int) -> None:
    charter = secure_charter(replace(REPLAY, share=share)) if share else secure_charter()

    assert min_update_steps(charter, round_number=1) == steps


@pytest.mark.parametrize(
    ("corpora", "remedy"),
    [
        ([replace(REPLAY, share=0.51)], "at most 50%"),
        ([replace(REPLAY, share=0.0)], "needs a share"),
        ([REPLAY, replace(REPLAY, name="more", digest="d" * 64)], "pack them into one"),
    ],
)
def test_impossible_replay_is_refused(corpora: list[Corpus], remedy: str) -> None:
    with pytest.raises(CharterError, match=remedy):
        check_corpora(secure_charter(*corpora))


def test_only_a_marked_corpus_needs_the_release_that_mixes_it_in() -> None:
    def needs(corpus: Corpus) -> str:
        return with_needs(replace(samples.charter(), data=Data(corpora=(corpus,)))).needs

    assert needs(REPLAY) == "0.12"
    assert needs(replace(REPLAY, replay=False)) != "0.12"
