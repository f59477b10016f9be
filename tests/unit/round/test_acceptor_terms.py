"""Tests of the Paxos acceptor's rules across rounds and terms.

A new term begins whenever the founders restart the run, possibly from an earlier round. An acceptor remembers only its
newest round and the one before. `promise` and `accept` return its new state, or None if it refuses.
"""

from benchmarks.memory_network import run_virtual
from swarm.identity.peer_id import PeerId
from swarm.net.wire import Accepted, Ballot
from swarm.round.votes.acceptor import Acceptor, AcceptorState, accept, promise
from swarm.storage.memory_store import MemoryStore

LEADER = PeerId("leader")
FIRST_TERM = Ballot(attempt=1, leader=LEADER, term=0)
SECOND_TERM = Ballot(attempt=1, leader=LEADER, term=1)


def test_earlier_term_gets_no_promise_even_in_a_later_round() -> None:
    state = AcceptorState(round=5, promised=SECOND_TERM)

    assert promise(state, round_number=6, ballot=FIRST_TERM) is None


def test_later_term_gets_a_promise_even_in_a_forgotten_round() -> None:
    state = AcceptorState(round=9, promised=FIRST_TERM)

    assert promise(state, round_number=2, ballot=SECOND_TERM) == AcceptorState(round=2, promised=SECOND_TERM)


def test_previous_round_still_gets_a_vote() -> None:
    state = accept(AcceptorState(round=8, promised=FIRST_TERM), round_number=7, ballot=FIRST_TERM, value=b"value")

    assert state is not None
    assert state.accepted_in(7) == Accepted(FIRST_TERM, b"value")
    assert state.round == 8


def test_round_before_the_previous_one_gets_no_promise() -> None:
    state = AcceptorState(round=8, promised=FIRST_TERM)

    assert promise(state, round_number=6, ballot=FIRST_TERM) is None


def test_restart_durably_forgets_earlier_votes_and_refuses_the_earlier_term() -> None:
    async def main() -> None:
        store = MemoryStore()
        acceptor = Acceptor(store)
        await acceptor.accept(5, FIRST_TERM, b"abandoned")

        await acceptor.begin_term(round_number=4, term=1)

        reopened = Acceptor(store)
        assert reopened.accepted_in(5) is None
        assert not await reopened.promise(5, FIRST_TERM)

    run_virtual(main())


def test_taking_the_same_restart_again_keeps_the_votes_of_its_term() -> None:
    async def main() -> None:
        acceptor = Acceptor(MemoryStore())
        await acceptor.begin_term(round_number=4, term=1)
        await acceptor.accept(5, SECOND_TERM, b"value")

        await acceptor.begin_term(round_number=4, term=1)

        assert acceptor.accepted_in(5) == Accepted(SECOND_TERM, b"value")

    run_virtual(main())


def test_peer_that_leaves_its_chain_durably_forgets_its_promises() -> None:
    async def main() -> None:
        store = MemoryStore()
        acceptor = Acceptor(store)
        await acceptor.promise(9, SECOND_TERM)

        await acceptor.start_over()

        assert await Acceptor(store).promise(1, FIRST_TERM)

    run_virtual(main())
