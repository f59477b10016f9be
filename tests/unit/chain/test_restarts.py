"""Tests of founders' restarts of a chain: which record they follow, which term wins, and how records verify."""

import asyncio
from dataclasses import replace

import msgspec
import pytest

from swarm.chain.position import ChainPosition, stored_position
from swarm.chain.records import Record
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.charter.manifest import Admission, Quorum
from swarm.charter.restart import Restart, SignedRestart, encode, sign_restart
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.storage.memory_store import MemoryStore
from swarm.storage.stored_chain import StoredChain
from tests.simulation import MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import SampleRound, make_chain, make_round, small_charter

RUN = Run(small_charter())
CHAIN = make_chain(RUN, 2)
FLEET = (peer_identity(1), peer_identity(5))
"""One peer of the old voter set, and one outside it."""


def document(mark: ChainPosition, *, term: int = 1, record: bytes | None = None, run: Run = RUN) -> bytes:
    payload = Restart(
        run_id=run.id,
        term=term,
        round=mark.round,
        record=(mark.digest if record is None else record).hex(),
        peers=tuple(one.peer_id for one in FLEET),
    )
    return encode(sign_restart(SignedRestart(restart=payload), run.charter, MEMBER_KEYS[0]))


def after_restart(made: SampleRound, *, term: int = 1) -> SampleRound:
    """Commit the next round with the peers that the founders named."""
    position = made.after.position.restarted(RUN, (document(made.after.position, term=term),))
    head = replace(made.after, voter_set=position.voter_set)
    return asyncio.run(make_round(RUN, head, FLEET, seed=9))


def carrying(made: SampleRound, *documents: bytes) -> bytes:
    record = wire.decode(made.record, Record)
    return wire.encode(msgspec.structs.replace(record, restarts=documents))


MARK = CHAIN[-1].after.position
NEXT = after_restart(CHAIN[-1])
INSTEAD = after_restart(CHAIN[0])


def test_a_record_carries_its_restart_and_needs_it() -> None:
    decided = MARK.verify(RUN, carrying(NEXT, document(MARK)))
    after = ChainPosition.after(RUN, decided)
    assert (after.voter_set.term, after.voter_set.peers) == (1, {one.peer_id for one in FLEET})
    assert after.voter_set.restarts == ()
    assert after.voter_set.replaced is None
    for documents in ((), (document(MARK, term=2),), (document(CHAIN[0].after.position),)):
        with pytest.raises(ProtocolError):
            MARK.verify(RUN, carrying(NEXT, *documents))


def test_a_record_of_the_old_term_is_refused_once_the_founders_have_restarted() -> None:
    old = asyncio.run(make_round(RUN, CHAIN[-1].after, CHAIN[-1].fleet))
    assert MARK.verify(RUN, old.record).digest == old.digest
    restarted = MARK.restarted(RUN, (document(MARK),))
    with pytest.raises(ProtocolError, match="which the founders' restart of term 1 has ended"):
        restarted.verify(RUN, old.record)


def test_terms_only_rise_and_each_has_one_restart() -> None:
    first = MARK.restarted(RUN, (document(MARK, term=2),))
    with pytest.raises(ProtocolError, match="term 1, and term 2 is in force"):
        first.restarted(RUN, (document(MARK, term=1),))
    second = first.restarted(RUN, (document(MARK, term=2), document(MARK, term=3)))
    assert [second.voter_set.of_term(term) is None for term in range(4)] == [False, True, False, False]
    with pytest.raises(ProtocolError, match="unknown record"):
        MARK.restarted(RUN, (document(MARK, record=bytes(32)),))
    with pytest.raises(ProtocolError, match="order of their terms"):
        MARK.restarted(RUN, (document(MARK, term=2), document(MARK, term=1)))


def test_witness_follows_a_rollback_and_persists_the_chain() -> None:
    async def main() -> None:
        store = MemoryStore()
        chain = StoredChain(RUN, store)
        for made in CHAIN:
            await chain.advance(made.record)
        first = CHAIN[0].after.position
        back_to: list[ChainPosition] = []

        async def going_back(mark: ChainPosition) -> None:
            assert store.load_record(2) is not None, "before anything is set aside"
            back_to.append(mark)

        await chain.restart((document(first),), going_back)
        assert (chain.position.round, chain.position.voter_set.term) == (1, 1)
        assert store.load_record(2) is None
        await chain.restart((document(first),), going_back)  # known already
        assert back_to == [first.restarted(RUN, (document(first),))]
        with pytest.raises(ProtocolError, match="a second restart of term 1"):
            await chain.restart((document(ChainPosition.genesis(RUN)),), going_back)
        assert StoredChain(RUN, store).position == chain.position, "also after a crash"
        await chain.advance(INSTEAD.record)
        assert chain.position.round == 2
        assert StoredChain(RUN, store).position == chain.position
        assert stored_position(RUN, store.load_record, 2) == chain.position
        assert stored_position(RUN, store.load_record, 3) is None

    asyncio.run(main())


def test_available_quorum_is_a_majority_of_the_voters_present() -> None:
    charter = msgspec.structs.replace(
        small_charter(), quorum=Quorum(kind="available"), admission=Admission(kind="open")
    )
    run = Run(charter)
    assert not VoterSet.genesis(run).allows_minority, "a run begins together"
    peers = frozenset(peer_identity(number).peer_id for number in range(5))
    a, b, c, d, e = sorted(peers)
    thin = VoterSet(peers, frozenset(), allows_minority=True)
    strict = VoterSet(peers, frozenset())
    assert thin.may_close({a})
    assert not strict.may_close({a, b})
    assert not thin.may_close({peer_identity(9).peer_id}), "somebody of the last round must be in it"
    assert thin.decides({a, b}, {a, b})
    assert not thin.decides({a}, {a, b})
    assert thin.decides({a}, {a, peer_identity(9).peer_id}), "newcomers do not count"
    assert not thin.decides({a, b}, {a, b, c}) and thin.decides({a, b, c}, {a, b, c, d, e}), "a majority where it is"
    assert not strict.decides({a, b}, {a, b})
