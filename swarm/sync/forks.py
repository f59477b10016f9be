"""Finds where another peer's chain parts from this peer's, and which of the two is the better.

Under quorum kind `available` both sides of a partition go on, so chains part. The better chain is, in this order:

 1. the one of the higher term, which founders have restarted;
 2. the one with more weight since the fork;
 3. the one whose first record after the fork has the lower digest.

The weight of a round is the number of members whose updates it counted. So more passports give a member no more weight,
and all volunteers are one member. In a run without members each peer counts instead. Otherwise every round would weigh
the same, and a peer that goes on alone, quicker than many together, would soon win.

Records count once they are verified, from the last common one on.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import islice

from swarm.chain.position import ChainPosition, walk_stored_chain
from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.storage.stored_chain import StoredChain
from swarm.sync.records import RecordSource, fetch_records

_LOOKAHEAD_ROUNDS = 256
"""Rounds beyond this peer's chain after which a better chain is not read on: more records only make it better."""


@dataclass(frozen=True)
class Fork:
    """Two chains with a common history up to `at`."""

    run: Run
    at: ChainPosition
    ours: tuple[Decided, ...]
    theirs: tuple[Decided, ...]

    @property
    def weight_lost(self) -> int:
        return sum(weight_of(self.run, item) for item in self.ours)

    @property
    def weight_won(self) -> int:
        return sum(weight_of(self.run, item) for item in self.theirs)

    @property
    def their_term(self) -> int:
        return _term_of(self.theirs)

    @property
    def is_theirs_better(self) -> bool:
        if not (self.theirs and self.ours):
            return bool(self.theirs)
        theirs, ours = (self.their_term, self.weight_won), (_term_of(self.ours), self.weight_lost)
        return theirs > ours or (theirs == ours and self.theirs[0].digest < self.ours[0].digest)


def weight_of(run: Run, decided: Decided) -> int:
    """Members whose updates a round counted (peers, in a run without members); 0 if it was rejected."""
    if not run.genesis.charter.members:
        return len(decided.counted)
    return len({decided.roster.participants[participant].member for participant in decided.counted})


async def find_fork(
    chain: StoredChain, source: RecordSource, *, our_round: int, their_round: int, first_look: int
) -> Fork | None:
    """The fork between a source's chain and the stored one; None if the source gives no record that verifies.

    The search begins `first_look` rounds back, then goes twice as far each time, down to the charter.
    """
    run, back = chain.run, first_look
    while True:
        start = max(0, min(our_round, their_round) - back)
        mark = chain.saved_at(start)
        if mark is not None and (theirs := await fetch_records(run, source, mark, our_round + _LOOKAHEAD_ROUNDS)):
            break
        if start == 0:
            return None
        back *= 2
    at, shared = mark, 0  # the fork leaves out the records that both chains have
    for item in theirs:
        ours = chain.saved_at(item.value.round)
        if ours is None or item.value.round > our_round or ours != ChainPosition.after(run, item):
            break
        at, shared = ours, shared + 1
    kept = islice(walk_stored_chain(run, chain.store.load_record, at), max(0, our_round - at.round))
    fork = Fork(run, at, tuple(decided for _, decided in kept), tuple(theirs[shared:]))
    if fork.is_theirs_better or theirs[-1].value.round < our_round + _LOOKAHEAD_ROUNDS:
        return fork
    more = await fetch_records(run, source, ChainPosition.after(run, theirs[-1]))
    return replace(fork, theirs=(*fork.theirs, *more))


def _term_of(chain: Sequence[Decided]) -> int:
    voters = chain[-1].voters
    return 0 if voters is None else voters.term
