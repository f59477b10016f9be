"""Tests of the acceptor's rules in a run that tolerates faults.

A voter first *endorses* a value, and votes for it once a quorum has. Its highest vote is a *lock*: it endorses another
value only with a *justification*, which is a quorum's endorsements of that value in a later ballot than the lock's.
"""

import random
from collections import Counter, defaultdict
from collections.abc import Callable

import pytest

from benchmarks.memory_network import run_virtual
from swarm.identity.peer_id import PeerId
from swarm.net.wire import Ballot, Sealed
from swarm.round.votes.acceptor import Acceptor, AcceptorState, accept, endorse, promise
from swarm.storage.memory_store import MemoryStore

ROUND = 1
LEADER = PeerId("leader")
SCHEDULES = 300


def ballot(attempt: int, term: int = 0) -> Ballot:
    return Ballot(attempt, LEADER, term)


def locked_on(value: bytes, attempt: int) -> AcceptorState:
    state = accept(AcceptorState(0), ROUND, ballot(attempt), value)
    assert state is not None
    return state


@pytest.mark.parametrize(
    ("value", "justified_attempt", "is_endorsed"),
    [(b"locked", None, True), (b"other", None, False), (b"other", 2, False), (b"other", 3, False), (b"other", 4, True)],
)
def test_a_lock_yields_only_to_a_later_quorum(value: bytes, justified_attempt: int | None, is_endorsed: bool) -> None:
    justified_in = None if justified_attempt is None else ballot(justified_attempt)

    state = endorse(locked_on(b"locked", attempt=3), ROUND, ballot(5), value, justified_in)

    assert (state is not None) == is_endorsed


def test_a_ballot_gets_endorsements_for_one_value_only() -> None:
    state = endorse(AcceptorState(0), ROUND, ballot(2), b"first", None)
    assert state is not None

    assert endorse(state, ROUND, ballot(2), b"first", None) == state
    assert endorse(state, ROUND, ballot(2), b"second", ballot(1)) is None
    assert endorse(state, ROUND, ballot(3), b"second", None) is not None, "an endorsement alone locks nothing"


def test_a_vote_promises_its_ballot() -> None:
    """A late vote in a lower ballot would otherwise move the lock back, to a value that was not decided."""
    state = locked_on(b"locked", attempt=3)

    assert promise(state, ROUND, ballot(2)) is None
    assert endorse(state, ROUND, ballot(2), b"locked", None) is None
    assert accept(state, ROUND, ballot(2), b"other") is None


def test_an_endorsement_promises_its_ballot() -> None:
    """A voter could otherwise help to decide one value after it has endorsed another in a later ballot."""
    state = endorse(AcceptorState(0), ROUND, ballot(3), b"later", None)
    assert state is not None

    assert accept(state, ROUND, ballot(2), b"earlier") is None


def test_a_lock_binds_only_its_own_round_and_term() -> None:
    state = locked_on(b"locked", attempt=1)
    in_next_round = endorse(state, ROUND + 1, ballot(1), b"other", None)

    assert in_next_round is not None
    assert endorse(in_next_round, ROUND, ballot(2), b"other", None) is None
    assert endorse(state, ROUND, ballot(1, term=1), b"other", None) is not None


def test_locks_and_endorsements_survive_a_crash() -> None:
    quorum = (Sealed(LEADER, b"endorsement", b"signature"),)

    async def main() -> None:
        store = MemoryStore()
        assert await Acceptor(store).endorse(ROUND, ballot(1), b"first", None)
        assert not await Acceptor(store).endorse(ROUND, ballot(1), b"second", None)
        assert await Acceptor(store).accept(ROUND, ballot(1), b"first", quorum)
        assert not await Acceptor(store).endorse(ROUND, ballot(2), b"second", None)

        vote = Acceptor(store).accepted_in(ROUND)
        assert vote is not None
        assert vote.endorsements == quorum

    run_virtual(main())


Endorse = Callable[[AcceptorState, int, Ballot, bytes, Ballot | None], AcceptorState | None]


def count_decided_values(seed: int, endorse_rule: Endorse) -> int:
    """Send three honest voters random requests. A fourth signs anything, so that two of them complete a quorum."""
    draw = random.Random(seed)
    states = [AcceptorState(0)] * 3
    endorsers = defaultdict[tuple[Ballot, bytes], set[int]](set)
    voters = defaultdict[tuple[Ballot, bytes], set[int]](set)

    for step in range(24):
        endorsed = [proposal for proposal, signers in endorsers.items() if len(signers) >= 2]
        is_vote = bool(endorsed) and draw.random() < 0.5
        if is_vote:
            proposed_in, value = draw.choice(endorsed[-3:])
        else:
            proposed_in = ballot(step // 4 + draw.randint(1, 3))
            value = draw.choice((b"x", b"y"))
        justifications = [earlier for earlier, other in endorsed if other == value and earlier < proposed_in]

        for voter in draw.sample(range(3), draw.randint(1, 3)):
            if is_vote:
                state = accept(states[voter], ROUND, proposed_in, value)
            else:
                state = endorse_rule(states[voter], ROUND, proposed_in, value, max(justifications, default=None))
            if state is not None:
                states[voter] = state
                (voters if is_vote else endorsers)[proposed_in, value].add(voter)
    return len({value for (_, value), signers in voters.items() if len(signers) >= 2})


def test_no_order_of_requests_decides_two_values() -> None:
    outcomes = Counter(count_decided_values(seed, endorse) for seed in range(SCHEDULES))

    assert outcomes[2] == 0
    assert outcomes[1] > SCHEDULES / 2


def test_the_same_requests_decide_two_values_without_the_lock() -> None:
    def endorse_unlocked(
        state: AcceptorState, number: int, proposed_in: Ballot, value: bytes, _: object
    ) -> AcceptorState | None:
        return endorse(state, number, proposed_in, value, justified_in=ballot(1000))

    assert any(count_decided_values(seed, endorse_unlocked) == 2 for seed in range(SCHEDULES))
