"""No step takes a sequence of a corpus that the run has removed, although its shard is open, offered and read ahead.

Every token of corpus 1 is a one, and so on.
"""

from itertools import islice
from pathlib import Path

import pytest
from msgspec.structs import replace

from peers.data.shards.mixture import Mixture
from peers.machine.accelerator import Device
from peers.training.parallel import RankedFeed
from peers.training.provided_feed import ProvidedFeed
from swarm.charter.manifest import Corpus, Training
from swarm.corpora import mailbox
from swarm.diloco.ranks import ALONE
from tests.unit.peers.data.shard_turns import make_shard_turn

CPU = Device("cpu", "a small machine", memory_bytes=2**30, precisions=("fp32",))
TRAINING = Training(batch_size=4, sequence_length=16)


def provide(scratch: Path, numbers: list[int], *, has_shares: bool) -> None:
    """Name these corpora, and offer one long shard of each, as a node does."""
    share = 1 / len(numbers) if has_shares else 0.0
    corpora = [Corpus(name="", digest=str(number), bytes=1, tokens=1, licences=(), share=share) for number in numbers]
    turns = [replace(make_shard_turn(scratch, number, tokens=20_000), shard=(str(number), 0)) for number in numbers]
    mailbox.write_named_corpora(scratch, map(str, numbers))
    mailbox.write_mixture(scratch, corpora)
    if has_shares:
        for turn in turns:
            mailbox.write_offer(mailbox.folder_of(scratch, turn.shard[0]), mailbox.ShardOffer(turns=(turn,)))
    else:
        mailbox.write_offer(scratch, mailbox.ShardOffer(turns=tuple(turns), at_once=len(turns)))


def corpora_in_step(feed: ProvidedFeed, sequences: int) -> set[int]:
    tokens_bL = feed.take(sequences)
    assert tokens_bL is not None
    assert len(tokens_bL) == sequences
    return set(tokens_bL.flatten().tolist())


@pytest.mark.parametrize("has_shares", [True, False])
def test_the_very_next_step_has_only_the_remaining_corpus(tmp_path: Path, has_shares: bool) -> None:
    provide(tmp_path, [1, 2], has_shares=has_shares)
    mixture = Mixture(tmp_path, TRAINING, seed=1)

    with ProvidedFeed(mixture, CPU) as feed:
        assert corpora_in_step(feed, 31) == {1, 2}
        mailbox.write_named_corpora(tmp_path, ["2"])
        assert corpora_in_step(feed, 64) == {2}

    # Spot checks are told the starts of the first `taken` sequences.
    claimed = [start[0][0] for start in islice(mixture.starts, feed.taken) if start is not None]
    assert claimed[-40:] == ["2"] * 40


@pytest.mark.parametrize("has_shares", [True, False])
def test_there_are_no_steps_between_the_removal_of_all_text_and_a_new_corpus(tmp_path: Path, has_shares: bool) -> None:
    provide(tmp_path, [1], has_shares=has_shares)

    with ProvidedFeed(Mixture(tmp_path, TRAINING, seed=1), CPU) as feed:
        assert corpora_in_step(feed, 3) == {1}
        mailbox.write_named_corpora(tmp_path, [])
        assert feed.take(1) is None
        assert RankedFeed(feed, ALONE, TRAINING).take(4) is None

        provide(tmp_path, [2], has_shares=has_shares)
        feed.take(1)  # this may still report the failure of a draw from before
        assert corpora_in_step(feed, 8) == {2}
