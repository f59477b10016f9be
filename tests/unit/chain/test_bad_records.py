"""Tests that faulty records and inadmissible newcomers are refused with a reason, without harming honest peers.

Each faulty record comes from a source peer that claims to be ahead of all honest ones, and the newcomer must follow
only the honest records. A source that refuses a newcomer must keep serving others.
"""

from collections.abc import Callable, Sequence

import msgspec
import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.records import Record, value_digest
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.passport import PASSPORT_DOMAIN, SignedPassport
from swarm.errors import NetworkError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.calls import Caller
from tests.simulation import CREATED_S, MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import (
    SampleRound,
    issue_passport,
    make_chain,
    make_join,
    sign_roster,
    small_charter,
    vote_for,
)
from tests.unit.sync.source_peers import NEWCOMER, NOW_S, Answer, SourcePeers, assert_same_head

RUN = Run(small_charter())
CHAIN = make_chain(RUN, 2)
TRUE, NEXT = CHAIN
OTHER_RUN = Run(small_charter(2))
OTHER_CHAIN = make_chain(OTHER_RUN, 2, fleet=2)
NO_MEMBER = Identity.from_seed(bytes(range(32)))
GOOD = passports.decode(issue_passport(RUN, TRUE.fleet[0]))


def record_with(votes: Sequence[wire.Sealed], made: SampleRound = NEXT) -> bytes:
    return wire.encode(Record(made.encoded, tuple(votes)))


def votes_of(fleet: Sequence[Identity], made: SampleRound = NEXT) -> list[wire.Sealed]:
    return [wire.seal(one, vote_for(RUN, made.value.round, made.ballot, made.digest)) for one in fleet]


def forged() -> bytes:
    """A record with three votes, the last of which has the signature of another statement."""
    first, second, third = votes_of(NEXT.fleet)
    return record_with([first, second, msgspec.structs.replace(third, signature=second.signature)])


def with_passport(signed: SignedPassport) -> bytes:
    """Build a record that all peers voted for, and in whose roster one peer has this passport."""
    fleet = NEXT.fleet
    joins = [make_join(RUN, NEXT.before, one, NEXT.ballot, member=number) for number, one in enumerate(fleet)]
    joins[0] = msgspec.structs.replace(joins[0], passport=passports.encode(signed))
    leader = next(one for one in fleet if one.peer_id == NEXT.ballot.leader)
    sealed = [wire.seal(one, join) for one, join in zip(fleet, joins, strict=True)]
    roster = sign_roster(RUN, sealed, leader, NEXT.ballot, NEXT.before)
    encoded = wire.encode(msgspec.structs.replace(NEXT.value, roster=roster))
    vote = vote_for(RUN, 2, NEXT.ballot, value_digest(encoded))
    return wire.encode(Record(encoded, tuple(wire.seal(one, vote) for one in fleet)))


def signed_by(signer: Identity, **changes: object) -> SignedPassport:
    payload = msgspec.structs.replace(GOOD.payload, **changes)
    signature = signer.sign(PASSPORT_DOMAIN, passports.encode_payload(payload)).hex()
    return SignedPassport(payload=payload, signer=signer.peer_id, signature=signature)


RECORDS: dict[str, tuple[Callable[[], bytes], str]] = {
    "forged signature": (forged, "a signature that is not its author's"),
    "one signature is missing for a quorum": (lambda: record_with(votes_of(NEXT.fleet[:1])), "with 1 of 3 votes"),
    "no signatures": (lambda: record_with([]), "with 0 of 3 votes"),
    "signatures of strangers": (
        lambda: record_with(votes_of([peer_identity(number) for number in (70, 71, 72)])),
        "with 0 of 3 votes",
    ),
    "one signature many times": (lambda: record_with(votes_of(NEXT.fleet[:1]) * 3), "with 1 of 3 votes"),
    "passport revoked: its signer is no member": (
        lambda: with_passport(signed_by(NO_MEMBER)),
        "refused: bad_signature",
    ),
    "passport revoked: the member is not in the charter": (
        lambda: with_passport(signed_by(NO_MEMBER, member="gone")),
        "refused: unknown_member",
    ),
    "passport that was never valid": (
        lambda: with_passport(signed_by(MEMBER_KEYS[0], expires=GOOD.payload.not_before)),
        "refused: expired",
    ),
    "passport of another run": (
        lambda: with_passport(signed_by(MEMBER_KEYS[0], run_id=OTHER_RUN.id)),
        "refused: wrong_run",
    ),
    "replayed old record": (lambda: TRUE.record, "wanted round 2, got 1"),
    "another run's record": (lambda: OTHER_CHAIN[1].record, "a value of another run"),
    "torn record": (lambda: NEXT.record[:-3], "bad frame"),
}


def offering(record: bytes) -> Answer:
    """Play a source peer that claims to be at round 2, and offers this record as proof."""

    async def answer(stream: AuditedStream, request: wire.Request) -> bool:
        match request:
            case wire.GetStatus():
                await stream.send(wire.Status(2, bytes(32), 0, ""))
            case wire.GetRecords(first):
                for known in (TRUE.record, record)[first - 1 :]:
                    await stream.send(wire.RecordIs(known))
                await stream.send(wire.Missing())
            case _:
                return False
        return True

    return answer


@pytest.mark.parametrize("name", RECORDS)
def test_a_record_that_no_quorum_of_the_run_signed_is_refused_with_the_reason(name: str) -> None:
    make, reason = RECORDS[name]

    async def main() -> None:
        crowd = SourcePeers(RUN, CHAIN[:1])
        sources = [await crowd.add(50, offering(make())), await crowd.add(51)]
        caught = await crowd.catch_up(sources)
        assert_same_head(caught.head, TRUE.after)
        notes = [event.text for event in crowd.seen if isinstance(event, events.Note)]
        assert any(reason in note and sources[0] in note for note in notes), notes
        assert crowd.store.load_record(2) is None
        later = await crowd.catch_up(sources, caught.head)  # the same holds for a peer already at round 1
        assert later.head.round == 1

    run_virtual(main())


def test_same_offer_with_the_valid_record_is_accepted() -> None:
    """The records above are refused for their faults, and for nothing else."""

    async def main() -> None:
        crowd = SourcePeers(RUN, CHAIN)
        caught = await crowd.catch_up([await crowd.add(50, offering(NEXT.record))])
        assert_same_head(caught.head, NEXT.after)

    run_virtual(main())


def other_charter(crowd: SourcePeers) -> Caller:
    """A newcomer with the hello, passport and charter of another run."""
    return crowd.caller(run=OTHER_RUN)


def other_model(crowd: SourcePeers) -> Caller:
    """A newcomer whose charter has the same name, but another model configuration: that is another run."""
    charter = msgspec.structs.replace(
        RUN.charter, model=msgspec.structs.replace(RUN.charter.model, schema_digest="b" * 64)
    )
    return crowd.caller(run=Run(charter))


def foreign_passport(crowd: SourcePeers) -> Caller:
    """A newcomer that names this run, with a passport of another one."""
    return Caller(crowd.audited(NEWCOMER), wire.Hello(RUN.id, issue_passport(OTHER_RUN, NEWCOMER)))


def expired_passport(crowd: SourcePeers) -> Caller:
    return crowd.caller(expires_s=NOW_S - 1)


def revoked_passport(crowd: SourcePeers) -> Caller:
    """A passport signed by a key that the charter does not name."""
    payload = msgspec.structs.replace(GOOD.payload, peer_id=NEWCOMER.peer_id)
    signature = NO_MEMBER.sign(PASSPORT_DOMAIN, passports.encode_payload(payload)).hex()
    signed = SignedPassport(payload=payload, signer=NO_MEMBER.peer_id, signature=signature)
    return Caller(crowd.audited(NEWCOMER), wire.Hello(RUN.id, passports.encode(signed)))


def anothers_passport(crowd: SourcePeers) -> Caller:
    return Caller(crowd.audited(NEWCOMER), wire.Hello(RUN.id, issue_passport(RUN, peer_identity(41))))


NEWCOMERS: dict[str, tuple[Callable[[SourcePeers], Caller], str]] = {
    "another charter": (other_charter, "another run"),
    "another model config": (other_model, "another run"),
    "a passport of another run": (foreign_passport, "wrong_run"),
    "an expired passport": (expired_passport, "expired"),
    "a passport whose signer is no member": (revoked_passport, "bad_signature"),
    "another peer's passport": (anothers_passport, "wrong_peer"),
}


@pytest.mark.parametrize("name", NEWCOMERS)
def test_inadmissible_newcomer_gets_a_reason_and_sources_keep_serving(name: str) -> None:
    caller_of, reason = NEWCOMERS[name]

    async def main() -> None:
        crowd = SourcePeers(RUN, CHAIN)
        sources = [await crowd.add(50), await crowd.add(51)]
        with pytest.raises(NetworkError, match=reason):
            await crowd.catch_up(sources, caller=caller_of(crowd))
        assert crowd.store.snapshots() == []
        refused = [event for event in crowd.refused if isinstance(event, events.FrameRefused)]
        assert refused
        assert all(event.peer == NEWCOMER.peer_id and reason in event.reason for event in refused)
        caught = await crowd.catch_up(sources, caller=crowd.caller(peer_identity(42)))
        assert_same_head(caught.head, NEXT.after)
        assert crowd.network.errors == []

    run_virtual(main())


def test_sources_of_another_run_are_not_trusted() -> None:
    """The given addresses lead to a swarm with another charter: the newcomer takes nothing from it."""

    async def main() -> None:
        crowd = SourcePeers(RUN, CHAIN)
        strangers: list[PeerId] = [
            await crowd.add(50 + number, run=OTHER_RUN, chain=OTHER_CHAIN) for number in range(2)
        ]
        with pytest.raises(NetworkError, match="another run"):
            await crowd.catch_up(strangers)
        caught = await crowd.catch_up([*strangers, await crowd.add(60)])
        assert_same_head(caught.head, NEXT.after)

    run_virtual(main())


def test_sample_passport_is_valid_at_the_time_these_tests_use() -> None:
    assert GOOD.payload.not_before < CREATED_S + 1 <= NOW_S < GOOD.payload.expires
