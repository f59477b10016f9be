"""Tests of how rosters, values and stored records are verified after amendments and revocations."""

import asyncio

import msgspec
import pytest

from swarm.chain.position import last_position, stored_position
from swarm.chain.records import Record, value_digest
from swarm.chain.roster import read_roster
from swarm.chain.run import Run
from swarm.charter import epochs
from swarm.errors import ProtocolError, RulesApartError
from swarm.net import wire
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.permit import Denied
from swarm.storage.documents import DocumentStore
from swarm.storage.head import Head
from swarm.storage.memory_store import MemoryStore
from swarm.storage.store import DiskStore
from swarm.storage.stored_chain import Archive
from tests.governing import make_amendment, make_revocation
from tests.simulation import MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import (
    SampleRound,
    first_ballot_led_by,
    initial_head,
    make_join,
    make_round,
    sign_roster,
    small_charter,
    vote_for,
)

RUN = Run(small_charter())
FLEET = tuple(peer_identity(number) for number in range(3))
MEMBERS = MEMBER_KEYS[:12]
AMENDED = RUN.under(epochs.apply_document(RUN.rules, make_amendment(RUN.rules, MEMBERS, deadlines={"floor_s": 0.5})))
REVOKED = RUN.under(
    epochs.apply_document(RUN.rules, make_revocation(RUN.id, MEMBERS[2].peer_id, [MEMBERS[2]], peer=FLEET[2].peer_id))
)


def roster_under(run: Run, fleet: tuple[int, ...] = (0, 1, 2), *, joins_under: Run | None = None) -> wire.Sealed:
    head = initial_head(RUN)
    ballot = first_ballot_led_by(RUN, head, FLEET[:2])
    joins = []
    for number in fleet:
        join = make_join(RUN, head, FLEET[number], ballot, member=number)
        join = msgspec.structs.replace(join, rules=(joins_under or run).rules.in_force)
        joins.append(wire.seal(FLEET[number], join))
    leader = next(one for one in FLEET if one.peer_id == ballot.leader)
    plain = wire.unseal(sign_roster(RUN, joins, leader, ballot, head), wire.Roster)
    return wire.seal(leader, msgspec.structs.replace(plain, rules=run.rules.in_force))


def read(sealed: wire.Sealed, run: Run) -> tuple[str, ...]:
    return read_roster(sealed, run, initial_head(RUN).state_digest).peers


def test_roster_under_different_rules_is_refused_with_both_epochs_named() -> None:
    assert len(read(roster_under(AMENDED), AMENDED)) == 3
    for theirs, ours in ((RUN, AMENDED), (AMENDED, RUN), (REVOKED, RUN), (AMENDED, REVOKED)):
        with pytest.raises(RulesApartError, match=r"a roster under epoch \d.*here it is epoch \d"):
            read(roster_under(theirs), ours)
    with pytest.raises(ProtocolError, match="with a join under epoch 0"):
        read(roster_under(AMENDED, joins_under=RUN), AMENDED)


def test_roster_that_lists_a_revoked_peer_is_refused() -> None:
    assert len(read(roster_under(REVOKED, (0, 1)), REVOKED)) == 2
    with pytest.raises(ProtocolError, match="refused: revoked"):
        read(roster_under(REVOKED), REVOKED)


def governed(made: SampleRound, **changes: object) -> bytes:
    """The record of a round with a changed value and new votes."""
    value = wire.encode(msgspec.structs.replace(made.value, **changes))
    vote = vote_for(RUN, made.value.round, made.ballot, value_digest(value))
    return wire.encode(Record(value, tuple(wire.seal(one, vote) for one in made.fleet)))


def test_records_bring_their_documents_and_a_chain_verifies_from_the_charter_alone() -> None:
    document = make_amendment(RUN.rules, MEMBERS, deadlines={"floor_s": 0.5}, from_round=2)

    async def main() -> tuple[list[SampleRound], MemoryStore]:
        head: Head = initial_head(RUN)
        made = [await make_round(RUN, head, FLEET)]
        for documents in ((document,), ()):
            head = made[-1].after
            made.append(await make_round(RUN.under(head.rules), head, FLEET, documents=documents))
        store = MemoryStore()
        for one in made:
            await store.save_record(one.value.round, one.record)
        return made, store

    made, store = asyncio.run(main())
    assert [one.value.epoch for one in made] == [0, 1, 1]
    assert [one.value.amended_in for one in made] == [0, 0, 2]
    position = last_position(RUN, store.load_record)
    assert (position.round, position.rules.epoch, position.rules.since) == (3, 1, 2)
    assert [stored_position(RUN, store.load_record, number) for number in (1, 2, 3)] == [
        one.after.position for one in made
    ]
    found = Archive(RUN, store).committed(3)
    assert found is not None
    assert found.roster.peers == made[2].roster.peers
    start = made[0].after.position
    for changes, cause in (
        ({"documents": ()}, "it follows rules of epoch 0"),
        ({"epoch": 0}, "of epoch 0"),
        ({"amended_in": 1}, "amended in round 1"),
        ({"documents": (document, document)}, "has its amendment"),
        ({"documents": (make_amendment(RUN.rules, MEMBERS[:2]),)}, "members in force and has 2"),
    ):
        with pytest.raises(ProtocolError, match=cause):
            start.verify(RUN, governed(made[1], **changes))
    assert start.verify(RUN, made[1].record).rules == made[1].after.rules


def test_the_vote_of_a_peer_whose_passport_is_withdrawn_makes_no_quorum() -> None:
    """The peer remains in the previous record's voter set, but its vote no longer counts."""
    document = make_revocation(RUN.id, MEMBERS[2].peer_id, [MEMBERS[2]], peer=FLEET[2].peer_id)

    async def main() -> tuple[SampleRound, SampleRound]:
        first = await make_round(RUN, initial_head(RUN), FLEET)
        return first, await make_round(RUN, first.after, FLEET[:2], documents=(document,))

    first, second = asyncio.run(main())

    def voted_by(*numbers: int, encoded: bytes = second.encoded) -> bytes:
        vote = vote_for(RUN, 2, second.ballot, value_digest(encoded))
        return wire.encode(Record(encoded, tuple(wire.seal(FLEET[number], vote) for number in numbers)))

    position = first.after.position
    assert position.verify(RUN, voted_by(0, 1)).rules == second.after.rules
    assert position.verify(RUN, voted_by(0, 1, 2)).rules == second.after.rules
    for revoked_and_one_more in ((0, 2), (1, 2)):
        with pytest.raises(ProtocolError, match="with 1 of 3 votes: no quorum, not counting peers whose passports"):
            position.verify(RUN, voted_by(*revoked_and_one_more))
    before = asyncio.run(make_round(RUN, first.after, FLEET))
    assert position.verify(RUN, before.record), "under the rules before, the same peers were a quorum"


def test_documents_in_the_governance_folder_are_loaded_and_kept(tmp_path) -> None:
    store = DiskStore(tmp_path)
    seen = []
    document = make_amendment(RUN.rules, MEMBERS)
    (tmp_path / "governance" / "from a member.json").write_bytes(document)
    (tmp_path / "governance" / "holiday.txt").write_bytes(b"not a document")
    document_store = DocumentStore(store, seen.append)
    for _ in range(2):
        taken = document_store.scan_folder(RUN.rules)
        asyncio.run(document_store.save(taken))
    assert document_store.held == (document,)
    assert sorted(type(event).__name__ for event in seen) == ["DocumentRefused", "DocumentTaken"], "each is said once"
    later = DocumentStore(DiskStore(tmp_path), seen.append)
    later.scan_folder(RUN.rules)
    assert later.held == (document,)


@pytest.mark.parametrize("label", [Label.CONTROLLED, Label.SOVEREIGN, Label.PRIVATE])
def test_an_amended_border_rule_loosens_no_members_policy(label: Label) -> None:
    """The charter may let updates cross, but a member whose label forbids it sends none in any epoch."""
    import numpy as np

    run = RUN.under(
        epochs.apply_document(RUN.rules, make_amendment(RUN.rules, MEMBERS, reduce={"min_contributors": 1}))
    )
    gate = Gate(region="eu", label=label, min_contributors=3)
    gate.follow_charter(lambda: run.border)
    verdict = gate.check_update(
        round_number=1,
        update_N=np.zeros(RUN.grid.elements, np.float32),
        grid=RUN.grid,
        max_rms=1.0,
        recipients={FLEET[1].peer_id: "asia"},
        regions={"eu", "asia"},
    )
    assert isinstance(verdict, Denied)
