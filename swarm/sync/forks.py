"""Finds the round at which another peer's chain diverges from this peer's, and decides which chain is better.

Chains fork when the founders restart a run from an earlier round, or under the `available` quorum, where both sides of
a partition continue. A faulty voter can also fork one, which halts peers (`swarm.round.monitoring.fork_watch`), while
newcomers and observers still have to choose. The better chain is, in this order:

1. the one with the higher term, meaning the later restart;
2. the one with more weight since the fork;
3. the one whose first record after the fork has the lower digest.

A round's weight is the number of members whose updates it counted. A member therefore gains nothing from more
passports, and all volunteers together count once. In a run without members, each peer counts instead. Otherwise all
rounds would weigh the same, and a lone peer, which commits rounds faster than many together, would soon win.

Only verified records count, starting from the last one that both chains share.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import islice

from swarm.chain.position import ChainPosition, check_opening_is_timely, walk_stored_chain
from swarm.chain.records import Decided
from swarm.chain.restarts import check_signers
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.storage.stored_chain import StoredChain, load_restarts
from swarm.sync.records import RecordSource, fetch_records

_LOOKAHEAD_ROUNDS = 256
"""How far beyond our own chain a better one is read. More records could only make it better still."""


@dataclass(frozen=True)
class Fork:
    """Two chains that share their history up to the position `at`, with the rounds that each has after it."""

    run: Run
    at: ChainPosition
    ours: tuple[Decided, ...]
    theirs: tuple[Decided, ...]

    @property
    def weight_lost(self) -> int:
        """The weight of our rounds, which a switch would discard."""
        return sum(weight_of(self.run, item) for item in self.ours)

    @property
    def weight_won(self) -> int:
        """The weight of their rounds."""
        return sum(weight_of(self.run, item) for item in self.theirs)

    @property
    def their_term(self) -> int:
        return _term_of(self.theirs)

    @property
    def is_theirs_better(self) -> bool:
        if not self.theirs:
            return False
        if not self.ours:
            return True

        their_rank = (self.their_term, self.weight_won)
        our_rank = (_term_of(self.ours), self.weight_lost)
        if their_rank != our_rank:
            return their_rank > our_rank
        return self.theirs[0].digest < self.ours[0].digest


def weight_of(run: Run, decided: Decided) -> int:
    """Return the number of members whose updates a round counted, or of peers if the run has no members."""
    if not run.genesis.charter.members:
        return len(decided.counted)
    return len({decided.roster.participants[index].member for index in decided.counted})


async def find_fork(
    chain: StoredChain, source: RecordSource, *, our_round: int, their_round: int, first_rounds_back: int
) -> Fork | None:
    """Return the fork between a source's chain and the stored one, or None if the source's records do not count.

    The search begins `first_rounds_back` rounds back, and doubles that distance until it reaches the start of the run.
    """
    run = chain.run
    rounds_back = first_rounds_back
    while True:
        start_round = max(0, min(our_round, their_round) - rounds_back)
        start = chain.saved_at(start_round)
        if start is not None:
            theirs = await fetch_records(run, source, start, our_round + _LOOKAHEAD_ROUNDS)
            if theirs:
                break
        if start_round == 0:
            return None
        rounds_back *= 2

    # The search may have gone back too far, so skip the records that both chains have.
    fork_point = start
    shared_rounds = 0
    for decided in theirs:
        ours = chain.saved_at(decided.value.round)
        if ours is None or decided.value.round > our_round or ours != ChainPosition.after(run, decided):
            break
        fork_point = ours
        shared_rounds += 1

    our_rounds = islice(
        walk_stored_chain(run, chain.store.load_record, fork_point), max(0, our_round - fork_point.round)
    )
    fork = Fork(run, fork_point, tuple(decided for _, decided in our_rounds), tuple(theirs[shared_rounds:]))
    has_read_all = theirs[-1].value.round < our_round + _LOOKAHEAD_ROUNDS
    if not (fork.is_theirs_better or has_read_all):
        # Their chain is worse so far, but the rest of it could change that.
        more = await fetch_records(run, source, ChainPosition.after(run, theirs[-1]))
        fork = replace(fork, theirs=(*fork.theirs, *more))
    return None if _relies_on_outdated_keys(fork, chain) else fork


def _relies_on_outdated_keys(fork: Fork, chain: StoredChain) -> bool:
    """Return whether their chain owes its later term to keys that are replaced or expired on ours.

    Their records were verified under the rules at the fork, and a thief can fork from before its key was replaced.
    """
    our_end = chain.position
    restarts = [document for decided in fork.theirs if decided.voters for document in decided.voters.restarts]
    if not restarts or fork.their_term <= our_end.voter_set.term:
        return False
    try:
        check_signers(restarts[-1], fork.run, our_end.rules)
        check_opening_is_timely(fork.run, restarts[-1], our_end, load_restarts(chain.store))
    except ProtocolError:
        return True
    return False


def _term_of(chain: Sequence[Decided]) -> int:
    voters = chain[-1].voters
    return 0 if voters is None else voters.term
