"""Chooses the text for a spot check, which tests whether a peer has trained on the sequences that it claims.

A peer's *claim* lists where in the run's shards its sequences begin. The coordinator (`coordinator.py`) reads a sample
of them, and as *controls* some sequences from random places in the same shards. An honest update aligns better with the
gradients of the claimed sequences than with those of the controls.
"""

from collections.abc import Sequence
from random import Random
from typing import NamedTuple, Protocol

from swarm.charter.manifest import Charter
from swarm.net import wire
from swarm.node.spot_checks.trainer_side import (
    MAX_CLAIMED,
)
from swarm.node.spot_checks.verdicts import (
    SEQUENCES,
)

CheckText = list[tuple[str, bytes]]
"""The sequences for one checked peer, controls first, each with the digest of its corpus."""


class ShardReader(Protocol):
    """Access to the tokens of the run's shards, as bytes."""

    def shard_bytes(self, corpus: str, shard: int) -> int:
        """Return the size of a shard, or 0 if this peer does not know it."""
        ...

    def read_shard(self, corpus: str, shard: int, start: int, count: int) -> bytes:
        """Return `count` bytes of a shard, or raise `OSError` if it is not stored here."""
        ...


class _ClaimedSequence(NamedTuple):
    """The location of one sequence in a claim."""

    source: wire.Sequences
    start: int
    start_limit: int
    """The first token of the shard at which no whole sequence can start any more."""


def sample_sequences(
    shards: ShardReader, charter: Charter, claim: wire.Claim, recorded_tokens: Sequence[int], random: Random
) -> CheckText:
    """Read `SEQUENCES` controls, followed by a sample of the claimed sequences. An empty claim yields nothing.

    Args:
        recorded_tokens: The tokens that the commit records state for the peer, in each round that the claim covers.

    Raises:
        OSError: A shard is not stored here.
    """
    length = charter.training.sequence_length
    listed = _list_claimed_sequences(shards, charter, claim)
    if not listed:
        return []

    # Draw from all the sequences that the peer got credit for. Those that its claim does not list are replaced by
    # random text, so overstating its tokens lowers its t statistic.
    credited = sum(min(MAX_CLAIMED, tokens // length) for tokens in recorded_tokens)
    total = max(len(listed), credited)
    drawn = random.sample(range(total), min(total, SEQUENCES))

    def read(number: int, *, is_control: bool) -> tuple[str, bytes]:
        source, start, start_limit = listed[number % len(listed)]
        if is_control or number >= len(listed):
            start = random.randrange(start_limit)
        size = source.token_bytes
        return source.corpus, shards.read_shard(source.corpus, source.shard, start * size, (length + 1) * size)

    # The controls come from the same shards as the drawn sequences.
    controls = [read(drawn[row % len(drawn)], is_control=True) for row in range(SEQUENCES)]
    return controls + [read(number, is_control=False) for number in drawn]


def _list_claimed_sequences(shards: ShardReader, charter: Charter, claim: wire.Claim) -> list[_ClaimedSequence]:
    """Return the claimed sequences that exist in the run's corpora, counting each stretch of a shard only once."""
    length = charter.training.sequence_length
    corpora = {corpus.digest for corpus in charter.data.corpora}

    listed: dict[tuple[str, int, int], _ClaimedSequence] = {}
    for source in claim.read:
        if source.corpus not in corpora:
            continue
        start_limit = shards.shard_bytes(source.corpus, source.shard) // source.token_bytes - length
        for start in source.starts:
            if start < start_limit:
                listed[source.corpus, source.shard, start // length] = _ClaimedSequence(source, start, start_limit)
    return list(listed.values())
