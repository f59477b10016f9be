"""Tests of restarts, with which founders recover a run that has lost its quorum, or roll it back.

A restart is a signed document that names a record and the voters of the round after it. It begins a new term, which
outranks all earlier ones. The first record of that term carries the document.
"""

import asyncio
from collections.abc import AsyncGenerator
from dataclasses import replace

import msgspec
import pytest

from swarm.chain.position import ChainPosition, stored_position
from swarm.chain.records import Record
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.charter.manifest import Admission, Quorum
from swarm.charter.proposal import new_key_change
from swarm.charter.restart import Restart, SignedRestart, encode, sign_restart
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.storage.memory_store import MemoryStore
from swarm.storage.stored_chain import StoredChain
from swarm.sync.forks import Fork, find_fork
from tests.simulation import MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import SampleRound, make_chain, make_round, small_charter

RUN = Run(small_charter())
ROUND_1, ROUND_2 = make_chain(RUN, rounds=2)
AFTER_ROUND_1 = ROUND_1.after.position
AFTER_ROUND_2 = ROUND_2.after.position
NEW_VOTERS = (peer_identity(1), peer_identity(5))
"""One peer of the old voter set, and one outside it."""


def restart_at(position: ChainPosition, *, term: int = 1) -> bytes:
    restart = Restart(
        run_id=RUN.id,
        term=term,
        round=position.round,
        record=position.digest.hex(),
        peers=tuple(voter.peer_id for voter in NEW_VOTERS),
    )
    return encode(sign_restart(SignedRestart(restart=restart), RUN.charter, MEMBER_KEYS[0]))


def first_record_after_restart(sample: SampleRound) -> bytes:
    """Restart the run after this round, and let the new voters commit the next one."""
    position = sample.after.position.restarted(RUN, (restart_at(sample.after.position),))
    head = replace(sample.after, voter_set=position.voter_set)
    return asyncio.run(make_round(RUN, head, NEW_VOTERS, seed=9)).record


def with_restarts(record: bytes, restarts: tuple[bytes, ...]) -> bytes:
    return wire.encode(msgspec.structs.replace(wire.decode(record, Record), restarts=restarts))


def test_record_that_carries_its_restart_brings_in_the_new_voters() -> None:
    record = with_restarts(first_record_after_restart(ROUND_2), (restart_at(AFTER_ROUND_2),))

    voter_set = ChainPosition.after(RUN, AFTER_ROUND_2.verify(RUN, record)).voter_set

    assert voter_set.term == 1
    assert voter_set.peers == {voter.peer_id for voter in NEW_VOTERS}
    assert voter_set.restarts == ()
    assert voter_set.replaced is None


@pytest.mark.parametrize(
    "restarts",
    [(), (restart_at(AFTER_ROUND_2, term=2),), (restart_at(AFTER_ROUND_1),)],
    ids=["none", "of another term", "at another round"],
)
def test_record_of_a_new_term_is_refused_without_its_own_restart(restarts: tuple[bytes, ...]) -> None:
    record = with_restarts(first_record_after_restart(ROUND_2), restarts)

    with pytest.raises(ProtocolError):
        AFTER_ROUND_2.verify(RUN, record)


def test_a_record_of_the_old_term_is_refused_once_the_founders_have_restarted() -> None:
    old_round_3 = asyncio.run(make_round(RUN, ROUND_2.after, ROUND_2.fleet))
    assert AFTER_ROUND_2.verify(RUN, old_round_3.record).digest == old_round_3.digest

    restarted = AFTER_ROUND_2.restarted(RUN, (restart_at(AFTER_ROUND_2),))

    with pytest.raises(ProtocolError, match="which the founders' restart of term 1 has ended"):
        restarted.verify(RUN, old_round_3.record)


TERM_1, TERM_2, TERM_3 = (restart_at(AFTER_ROUND_2, term=term) for term in (1, 2, 3))


def test_terms_only_rise() -> None:
    in_term_2 = AFTER_ROUND_2.restarted(RUN, (TERM_2,))

    with pytest.raises(ProtocolError, match="term 1, and term 2 is in force"):
        in_term_2.restarted(RUN, (TERM_1,))
    with pytest.raises(ProtocolError, match="order of their terms"):
        AFTER_ROUND_2.restarted(RUN, (TERM_2, TERM_1))


def test_voter_set_remembers_the_terms_that_it_has_replaced() -> None:
    in_term_2 = AFTER_ROUND_2.restarted(RUN, (TERM_2,))

    voter_set = in_term_2.restarted(RUN, (TERM_2, TERM_3)).voter_set

    assert [term for term in range(4) if voter_set.of_term(term) is not None] == [0, 2, 3]


def test_restart_at_an_unknown_record_is_refused() -> None:
    on_another_chain = replace(AFTER_ROUND_2, digest=bytes(32))

    with pytest.raises(ProtocolError, match="unknown record"):
        AFTER_ROUND_2.restarted(RUN, (restart_at(on_another_chain),))


@pytest.mark.parametrize("is_key_replaced", [False, True])
def test_a_fork_counts_only_if_its_restart_has_current_keys(is_key_replaced: bool) -> None:
    their_round_2 = with_restarts(first_record_after_restart(ROUND_1), (restart_at(AFTER_ROUND_1),))
    (history,) = RUN.rules.founder_histories
    change = new_key_change(RUN.rules, history, MEMBER_KEYS[0], key=peer_identity(500), term=0)

    async def their_records(first_round: int) -> AsyncGenerator[bytes]:
        for record in (ROUND_1.record, their_round_2)[first_round - 1 :]:
            yield record

    async def main() -> Fork | None:
        chain = StoredChain(RUN, MemoryStore())
        await chain.advance(ROUND_1.record)
        await chain.advance(ROUND_2.record)
        if is_key_replaced:
            rules = replace(RUN.rules, revoked=RUN.rules.revoked.with_key_change(change))
            chain.position = replace(chain.position, rules=rules)
        return await find_fork(chain, their_records, our_round=2, their_round=2, first_rounds_back=1)

    fork = asyncio.run(main())

    is_followed = fork is not None and fork.is_theirs_better
    assert is_followed != is_key_replaced


def test_stored_chain_follows_a_rollback_and_persists_it() -> None:
    rollback = (restart_at(AFTER_ROUND_1),)
    new_round_2 = first_record_after_restart(ROUND_1)

    async def main() -> None:
        store = MemoryStore()
        chain = StoredChain(RUN, store)
        await chain.advance(ROUND_1.record)
        await chain.advance(ROUND_2.record)
        announced: list[ChainPosition] = []

        async def on_rollback(position: ChainPosition) -> None:
            assert store.load_record(2) is not None, "the call must come before any record is removed"
            announced.append(position)

        await chain.restart(rollback, on_rollback)
        assert chain.position.round == 1
        assert chain.position.voter_set.term == 1
        assert store.load_record(2) is None

        # The same restart again changes nothing, and another one of the same term is refused.
        await chain.restart(rollback, on_rollback)
        assert announced == [AFTER_ROUND_1.restarted(RUN, rollback)]
        with pytest.raises(ProtocolError, match="a second restart of term 1"):
            await chain.restart((restart_at(ChainPosition.genesis(RUN)),), on_rollback)

        # The store gives the same position after a crash, both before and after the new term's first record.
        assert StoredChain(RUN, store).position == chain.position
        await chain.advance(new_round_2)
        assert chain.position.round == 2
        assert StoredChain(RUN, store).position == chain.position
        assert stored_position(RUN, store.load_record, round_number=2) == chain.position
        assert stored_position(RUN, store.load_record, round_number=3) is None

    asyncio.run(main())


# With the quorum "available", a minority of the voters may continue a run if the others are absent.

FIVE_VOTERS = frozenset(peer_identity(number).peer_id for number in range(5))
A, B, C, D, E = sorted(FIVE_VOTERS)
NEWCOMER = peer_identity(9).peer_id
AVAILABLE = VoterSet(FIVE_VOTERS, witnesses=frozenset(), quorum_kind="available")
STRICT = VoterSet(FIVE_VOTERS, witnesses=frozenset())


def test_first_round_needs_a_majority_even_with_the_available_quorum() -> None:
    charter = msgspec.structs.replace(
        small_charter(), quorum=Quorum(kind="available"), admission=Admission(kind="open")
    )

    assert VoterSet.genesis(Run(charter)).quorum_kind == "majority"


def test_available_quorum_lets_a_roster_close_with_any_one_voter() -> None:
    assert AVAILABLE.rule.may_close({A})
    assert not AVAILABLE.rule.may_close({NEWCOMER})
    assert not STRICT.rule.may_close({A, B})


def test_available_quorum_is_a_majority_of_the_voters_present() -> None:
    assert AVAILABLE.rule.decides(votes={A, B}, roster={A, B})
    assert not AVAILABLE.rule.decides(votes={A}, roster={A, B})
    assert AVAILABLE.rule.decides(votes={A}, roster={A, NEWCOMER})
    assert not STRICT.rule.decides(votes={A, B}, roster={A, B})


def test_available_quorum_is_a_majority_of_all_voters_if_that_many_are_present() -> None:
    assert not AVAILABLE.rule.decides(votes={A, B}, roster={A, B, C})
    assert AVAILABLE.rule.decides(votes={A, B, C}, roster={A, B, C, D, E})
