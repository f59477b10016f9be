"""Tests of how rosters, values and stored records are verified after amendments and revocations.

Both are signed documents that change a run's rules once a record carries them. An amendment changes the charter and
begins a new epoch, and a revocation withdraws a passport. `run.under(rules)` is the run with such changed rules.
"""

import asyncio
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from swarm import events
from swarm.chain.position import last_position, stored_position
from swarm.chain.roster import read_roster
from swarm.chain.run import Run
from swarm.charter import epochs
from swarm.errors import ProtocolError, RulesApartError
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.permit import Denied
from swarm.storage.documents import DocumentStore
from swarm.storage.memory_store import MemoryStore
from swarm.storage.store import DiskStore
from swarm.storage.stored_chain import Archive
from tests.governing import make_amendment, make_revocation
from tests.simulation import MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import (
    SampleRound,
    first_ballot_led_by,
    initial_head,
    leader_of,
    make_join,
    make_record,
    make_round,
    sign_roster,
    small_charter,
)

RUN = Run(small_charter())
FLEET = tuple(peer_identity(number) for number in range(3))
MEMBERS = MEMBER_KEYS[:12]
AMENDMENT = make_amendment(RUN.rules, MEMBERS, deadlines={"floor_s": 0.5})
REVOCATION_OF_LAST_PEER = make_revocation(RUN.id, MEMBERS[2].peer_id, signers=[MEMBERS[2]], peer=FLEET[2].peer_id)
AMENDED_RUN = RUN.under(epochs.apply_document(RUN.rules, AMENDMENT))
RUN_WITH_REVOCATION = RUN.under(epochs.apply_document(RUN.rules, REVOCATION_OF_LAST_PEER))


def roster_under(run: Run, fleet: Sequence[Identity] = FLEET, *, joins_under: Run | None = None) -> wire.Sealed:
    """Return a roster for round 1 that names the rules of `run`, as do its joins unless `joins_under` is given."""
    head = initial_head(RUN)
    ballot = first_ballot_led_by(RUN, head, FLEET[:2])
    join_rules = (joins_under or run).rules.in_force
    joins = [
        wire.seal(peer, replace(make_join(RUN, head, peer, ballot, member=index), rules=join_rules))
        for index, peer in enumerate(fleet)
    ]
    return sign_roster(run, joins, leader_of(ballot, FLEET), ballot, head)


def verified_peers(roster: wire.Sealed, run: Run) -> tuple[str, ...]:
    return read_roster(roster, run, initial_head(RUN).state_digest).peers


def test_roster_under_the_readers_amended_rules_is_accepted() -> None:
    assert len(verified_peers(roster_under(AMENDED_RUN), AMENDED_RUN)) == len(FLEET)


@pytest.mark.parametrize(
    ("leaders_run", "readers_run"),
    [
        pytest.param(RUN, AMENDED_RUN, id="leader lacks an amendment"),
        pytest.param(AMENDED_RUN, RUN, id="reader lacks an amendment"),
        pytest.param(RUN_WITH_REVOCATION, RUN, id="reader lacks a revocation"),
        pytest.param(AMENDED_RUN, RUN_WITH_REVOCATION, id="each lacks a document"),
    ],
)
def test_roster_under_different_rules_is_refused_with_both_epochs_named(leaders_run: Run, readers_run: Run) -> None:
    with pytest.raises(RulesApartError, match=r"a roster under epoch \d.*here it is epoch \d"):
        verified_peers(roster_under(leaders_run), readers_run)


def test_roster_with_joins_under_older_rules_is_refused() -> None:
    with pytest.raises(ProtocolError, match="with a join under epoch 0"):
        verified_peers(roster_under(AMENDED_RUN, joins_under=RUN), AMENDED_RUN)


def test_roster_that_lists_a_revoked_peer_is_refused() -> None:
    assert len(verified_peers(roster_under(RUN_WITH_REVOCATION, FLEET[:2]), RUN_WITH_REVOCATION)) == 2

    with pytest.raises(ProtocolError, match="refused: revoked"):
        verified_peers(roster_under(RUN_WITH_REVOCATION, FLEET), RUN_WITH_REVOCATION)


AMENDMENT_FROM_ROUND_2 = make_amendment(RUN.rules, MEMBERS, deadlines={"floor_s": 0.5}, from_round=2)


@pytest.fixture(scope="module")
def amended_chain() -> list[SampleRound]:
    """Three rounds, of which the second carries an amendment."""
    first = asyncio.run(make_round(RUN, initial_head(RUN), FLEET))
    second = asyncio.run(make_round(RUN, first.after, FLEET, documents=(AMENDMENT_FROM_ROUND_2,)))
    third = asyncio.run(make_round(RUN.under(second.after.rules), second.after, FLEET))
    return [first, second, third]


def test_record_brings_its_amendment_into_force(amended_chain: list[SampleRound]) -> None:
    first, second, _ = amended_chain

    assert first.after.position.verify(RUN, second.record).rules == second.after.rules
    assert [sample.value.epoch for sample in amended_chain] == [0, 1, 1]
    # `amended_in` points back to the last earlier record with a document.
    assert [sample.value.amended_in for sample in amended_chain] == [0, 0, 2]


def test_amended_chain_verifies_from_the_original_charter_alone(amended_chain: list[SampleRound]) -> None:
    store = MemoryStore()
    for sample in amended_chain:
        asyncio.run(store.save_record(sample.value.round, sample.record))

    position = last_position(RUN, store.load_record)

    assert position.round == 3
    assert position.rules.epoch == 1
    assert position.rules.since == 2
    for sample in amended_chain:
        assert stored_position(RUN, store.load_record, sample.value.round) == sample.after.position
    last_decided = Archive(RUN, store).committed(3)
    assert last_decided is not None
    assert last_decided.roster.peers == amended_chain[-1].roster.peers


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"documents": ()}, "it follows rules of epoch 0"),
        ({"epoch": 0}, "of epoch 0"),
        ({"amended_in": 1}, "amended in round 1"),
        ({"documents": (AMENDMENT_FROM_ROUND_2, AMENDMENT_FROM_ROUND_2)}, "has its amendment"),
        ({"documents": (make_amendment(RUN.rules, signers=MEMBERS[:2]),)}, "members in force and has 2"),
    ],
    ids=["amendment missing", "old epoch", "false pointer", "amendment twice", "too few signatures"],
)
def test_record_that_misstates_its_amendment_is_refused_even_if_all_voted_for_it(
    amended_chain: list[SampleRound], changes: dict[str, object], reason: str
) -> None:
    first, second, _ = amended_chain
    encoded = wire.encode(replace(second.value, **changes))
    record = make_record(RUN, second.value.round, second.ballot, encoded, voters=FLEET)

    with pytest.raises(ProtocolError, match=reason):
        first.after.position.verify(RUN, record)


def test_the_vote_of_a_peer_whose_passport_is_withdrawn_makes_no_quorum() -> None:
    """The peer remains in the previous record's voter set, but its vote no longer counts."""
    ada, bob, revoked = FLEET
    first = asyncio.run(make_round(RUN, initial_head(RUN), FLEET))
    revoking = asyncio.run(make_round(RUN, first.after, [ada, bob], documents=(REVOCATION_OF_LAST_PEER,)))
    position = first.after.position

    def record_voted_by(*voters: Identity) -> bytes:
        return make_record(RUN, revoking.value.round, revoking.ballot, revoking.encoded, voters)

    assert position.verify(RUN, record_voted_by(ada, bob)).rules == revoking.after.rules
    assert position.verify(RUN, record_voted_by(ada, bob, revoked)).rules == revoking.after.rules
    for valid_voter in (ada, bob):
        with pytest.raises(ProtocolError, match="with 1 of 3 votes: no quorum, not counting peers whose passports"):
            position.verify(RUN, record_voted_by(valid_voter, revoked))

    # Without the revocation, the peer's vote counts.
    ordinary = asyncio.run(make_round(RUN, first.after, FLEET, voters=[ada, revoked]))
    assert position.verify(RUN, ordinary.record)


def test_documents_in_the_governance_folder_are_loaded_and_kept(tmp_path: Path) -> None:
    reported: list[events.AnyEvent] = []
    document_store = DocumentStore(RUN.rules, DiskStore(tmp_path), reported.append)
    document = make_amendment(RUN.rules, MEMBERS)
    (tmp_path / "governance" / "from a member.json").write_bytes(document)
    (tmp_path / "governance" / "holiday.txt").write_bytes(b"not a document")

    # Each file is reported once, however often the folder is scanned.
    for _ in range(2):
        document_store.scan_folder()
        asyncio.run(document_store.save())
    assert document_store.held == (document,)
    assert sorted(type(event).__name__ for event in reported) == ["DocumentRefused", "DocumentTaken"]

    reopened = DocumentStore(RUN.rules, DiskStore(tmp_path), reported.append)
    reopened.load()
    assert reopened.held == (document,)


@pytest.mark.parametrize("label", [Label.CONTROLLED, Label.SOVEREIGN, Label.PRIVATE])
def test_an_amended_border_rule_loosens_no_members_policy(label: Label) -> None:
    """The charter may let updates cross, but a member whose label forbids it sends none in any epoch."""
    amendment = make_amendment(RUN.rules, MEMBERS, reduce={"min_contributors": 1})
    lax_run = RUN.under(epochs.apply_document(RUN.rules, amendment))
    gate = Gate(region="eu", label=label, min_contributors=3)
    gate.follow_charter(lambda: lax_run.border)

    verdict = gate.check_update(
        round_number=1,
        update_N=np.zeros(RUN.grid.elements, np.float32),
        grid=RUN.grid,
        max_rms=1.0,
        recipients={FLEET[1].peer_id: "asia"},
        regions={"eu", "asia"},
    )

    assert isinstance(verdict, Denied)
