"""Tests that faulty records and inadmissible newcomers are refused with a reason, without harming honest peers.

Each faulty record comes from a source peer that claims to be ahead of all honest ones, and the newcomer must follow
only the honest records. A source that refuses a newcomer must keep serving others.
"""

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.absent_voters import AbsentVoter
from swarm.chain.records import Record
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.passport import PASSPORT_DOMAIN, SignedPassport
from swarm.errors import NetworkError
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.calls import Caller
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import (
    issue_passport,
    leader_of,
    make_chain,
    make_join,
    make_record,
    sign_roster,
    small_charter,
)
from tests.unit.sync.source_peers import NEWCOMER, NOW_S, Answer, SourcePeers, assert_same_head

RUN = Run(small_charter())
CHAIN = make_chain(RUN, rounds=2)
ROUND_1, ROUND_2 = CHAIN
FLEET = ROUND_2.fleet
OTHER_RUN = Run(small_charter(genesis=2))
OTHER_CHAIN = make_chain(OTHER_RUN, rounds=2, fleet=2)
NON_MEMBER_KEY = Identity.from_seed(bytes(range(32)))
VALID_PASSPORT = passports.decode(issue_passport(RUN, FLEET[0])).payload


def changed_passport(signer: Identity, **changes: object) -> bytes:
    """Return the first peer's passport with some fields changed, signed by `signer`."""
    payload = replace(VALID_PASSPORT, **changes)
    signature = signer.sign(PASSPORT_DOMAIN, passports.encode_payload(payload)).hex()
    return passports.encode(SignedPassport(payload=payload, signer=signer.peer_id, signature=signature))


def record_voted_by(voters: Sequence[Identity], encoded_value: bytes = ROUND_2.encoded) -> bytes:
    return make_record(RUN, round_number=2, ballot=ROUND_2.ballot, encoded_value=encoded_value, voters=voters)


def record_with_forged_vote() -> bytes:
    """Return a record with three votes, the last of which has another voter's signature."""
    first, second, third = wire.decode(ROUND_2.record, Record).votes
    return wire.encode(Record(ROUND_2.encoded, (first, second, replace(third, signature=second.signature))))


def record_with_invented_voter() -> bytes:
    """Return a record that all peers voted for, and which gives a stranger the vote of an absent peer."""
    stranger = AbsentVoter(peer_identity(70).peer_id, member="m0", dialable=True, passport=b"")
    return record_voted_by(FLEET, wire.encode(replace(ROUND_2.value, absent=(stranger,))))


def record_with_passport(passport: bytes) -> bytes:
    """Return a record that all peers voted for, and in whose roster the first peer has this passport."""
    joins = [make_join(RUN, ROUND_1.after, peer, ROUND_2.ballot, member=index) for index, peer in enumerate(FLEET)]
    joins[0] = replace(joins[0], passport=passport)
    signed_joins = [wire.seal(peer, join) for peer, join in zip(FLEET, joins, strict=True)]
    roster = sign_roster(RUN, signed_joins, leader_of(ROUND_2.ballot, FLEET), ROUND_2.ballot, ROUND_1.after)
    return record_voted_by(FLEET, wire.encode(replace(ROUND_2.value, roster=roster)))


def offer_as_round_2(record: bytes) -> Answer:
    """Play a source peer that claims to be at round 2, and offers this record as proof."""

    async def answer(stream: AuditedStream, request: wire.Request) -> bool:
        match request:
            case wire.GetStatus():
                await stream.send(wire.Status(head=2, head_digest=bytes(32), attempt=0, phase=""))
            case wire.GetRecords(first_round):
                for offered in (ROUND_1.record, record)[first_round - 1 :]:
                    await stream.send(wire.RecordIs(offered))
                await stream.send(wire.Missing())
            case _:
                return False
        return True

    return answer


@pytest.mark.parametrize(
    ("record", "reason"),
    [
        pytest.param(record_with_forged_vote(), "a signature that is not its author's", id="forged vote"),
        pytest.param(record_voted_by(FLEET[:1]), "with 1 of 3 votes", id="one vote short of a quorum"),
        pytest.param(record_voted_by([]), "with 0 of 3 votes", id="no votes"),
        pytest.param(
            record_voted_by([peer_identity(number) for number in (70, 71, 72)]),
            "with 0 of 3 votes",
            id="strangers vote",
        ),
        pytest.param(record_voted_by([FLEET[0]] * 3), "with 1 of 3 votes", id="one vote three times"),
        pytest.param(record_with_invented_voter(), "lists other absent voters", id="invented absent voter"),
        pytest.param(
            record_with_passport(changed_passport(NON_MEMBER_KEY)),
            "refused: bad_signature",
            id="passport signed by a non-member",
        ),
        pytest.param(
            record_with_passport(changed_passport(NON_MEMBER_KEY, member="gone")),
            "refused: unknown_member",
            id="passport of a member that is not in the charter",
        ),
        pytest.param(
            record_with_passport(changed_passport(MEMBER_KEYS[0], expires=VALID_PASSPORT.not_before)),
            "refused: expired",
            id="passport that was never valid",
        ),
        pytest.param(
            record_with_passport(changed_passport(MEMBER_KEYS[0], run_id=OTHER_RUN.id)),
            "refused: wrong_run",
            id="passport of another run",
        ),
        pytest.param(ROUND_1.record, "wanted round 2, got 1", id="replayed old record"),
        pytest.param(OTHER_CHAIN[1].record, "a value of another run", id="another run's record"),
        pytest.param(ROUND_2.record[:-3], "bad frame", id="truncated record"),
    ],
)
def test_a_record_that_no_quorum_of_the_run_signed_is_refused_with_the_reason(record: bytes, reason: str) -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, [ROUND_1])
        liar = await sources.add(50, offer_as_round_2(record))
        honest = await sources.add(51)

        caught_up = await sources.catch_up([liar, honest])

        assert_same_head(caught_up.head, ROUND_1.after)
        assert any(reason in note and liar in note for note in sources.notes()), sources.notes()
        assert sources.newcomer_store.load_record(2) is None

        # A peer that already has round 1 is not fooled either.
        second_try = await sources.catch_up([liar, honest], caught_up.head)
        assert second_try.head.round == 1

    run_virtual(main())


def test_same_offer_with_the_valid_record_is_accepted() -> None:
    """The records above are refused for their faults, and for nothing else."""

    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        source = await sources.add(50, offer_as_round_2(ROUND_2.record))

        caught_up = await sources.catch_up([source])

        assert_same_head(caught_up.head, ROUND_2.after)

    run_virtual(main())


def hello_of_run(run: Run) -> wire.Hello:
    """Return how the newcomer introduces itself if its charter and passport are those of `run`."""
    return wire.Hello(run.id, issue_passport(run, NEWCOMER))


RUN_WITH_OTHER_MODEL = Run(replace(RUN.charter, model=replace(RUN.charter.model, schema_digest="b" * 64)))
EXPIRED_PASSPORT = changed_passport(MEMBER_KEYS[0], peer_id=NEWCOMER.peer_id, expires=int(NOW_S) - 1)
NON_MEMBERS_PASSPORT = changed_passport(NON_MEMBER_KEY, peer_id=NEWCOMER.peer_id)


@pytest.mark.parametrize(
    ("hello", "reason"),
    [
        pytest.param(hello_of_run(OTHER_RUN), "another run", id="another charter"),
        pytest.param(hello_of_run(RUN_WITH_OTHER_MODEL), "another run", id="another model config"),
        pytest.param(
            wire.Hello(RUN.id, issue_passport(OTHER_RUN, NEWCOMER)), "wrong_run", id="passport of another run"
        ),
        pytest.param(wire.Hello(RUN.id, EXPIRED_PASSPORT), "expired", id="expired passport"),
        pytest.param(wire.Hello(RUN.id, NON_MEMBERS_PASSPORT), "bad_signature", id="passport signed by a non-member"),
        pytest.param(wire.Hello(RUN.id, issue_passport(RUN, peer_identity(41))), "wrong_peer", id="another's passport"),
    ],
)
def test_inadmissible_newcomer_gets_a_reason_and_sources_keep_serving(hello: wire.Hello, reason: str) -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        peers = [await sources.add(50), await sources.add(51)]

        with pytest.raises(NetworkError, match=reason):
            await sources.catch_up(peers, caller=Caller(sources.transport_for(NEWCOMER), hello))

        assert sources.newcomer_store.snapshots() == []
        refusals = [event for event in sources.source_events if isinstance(event, events.FrameRefused)]
        assert {refusal.peer for refusal in refusals} == {NEWCOMER.peer_id}
        assert all(reason in refusal.reason for refusal in refusals)

        # An admissible peer is still served.
        caught_up = await sources.catch_up(peers, caller=sources.caller(peer_identity(42)))
        assert_same_head(caught_up.head, ROUND_2.after)
        assert sources.network.errors == []

    run_virtual(main())


def test_sources_of_another_run_are_not_trusted() -> None:
    async def main() -> None:
        sources = SourcePeers(RUN, CHAIN)
        strangers = [await sources.add(number, run=OTHER_RUN, chain=OTHER_CHAIN) for number in (50, 51)]

        with pytest.raises(NetworkError, match="another run"):
            await sources.catch_up(strangers)

        honest = await sources.add(60)
        caught_up = await sources.catch_up([*strangers, honest])
        assert_same_head(caught_up.head, ROUND_2.after)

    run_virtual(main())


def test_sample_passport_is_valid_at_the_time_these_tests_use() -> None:
    assert VALID_PASSPORT.not_before <= CREATED_S < NOW_S < VALID_PASSPORT.expires
