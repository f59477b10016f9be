"""Tests that records written by releases before 0.10 are verified under their original rules.

In such a legacy record, joins name no release, and the value (the round's outcome) lists every participant's weight. It
has none of the later additions: no count of each peer's service, no compact forms, and no auxiliary peers.
"""

import asyncio

import pytest
from msgspec.structs import replace

from benchmarks.home.charters import without_older_peers
from swarm.chain.records import Decided, Value, pack_value
from swarm.chain.roster import read_roster
from swarm.chain.run import Run
from swarm.charter.epochs import apply_record_documents
from swarm.compat.charters import ONE_PROTOCOL
from swarm.errors import ProtocolError
from swarm.net import wire
from tests.governing import make_amendment
from tests.simulation import MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import (
    initial_head,
    leader_of,
    make_join,
    make_record,
    make_round,
    sign_roster,
    small_charter,
)

RUN = Run(small_charter())
FLEET = [peer_identity(number) for number in range(3)]


def legacy_value(run: Run = RUN, documents: tuple[bytes, ...] = (), **last_join_changes: object) -> Value:
    """Return round 1 as an earlier release wrote it. The last peer contributes no update."""
    head = initial_head(run)
    current = asyncio.run(make_round(run, head, FLEET, documents=documents))
    amended_run = run.under(apply_record_documents(run.rules, documents, round_number=1))

    joins = [
        replace(make_join(amended_run, head, peer, current.ballot, member=index), release="")
        for index, peer in enumerate(FLEET)
    ]
    joins[-1] = replace(joins[-1], contributes=False, **last_join_changes)
    signed_joins = [wire.seal(peer, join) for peer, join in zip(FLEET, joins, strict=True)]
    signed_roster = sign_roster(amended_run, signed_joins, leader_of(current.ballot, FLEET), current.ballot, head)

    roster = read_roster(signed_roster, amended_run, head.state_digest)
    contributors = (roster.update_bitmap,) * len(current.value.contributors)
    return replace(current.value, roster=signed_roster, weights=roster.weights, contributors=contributors, service=())


def verify_with_all_votes(encoded_value: bytes, run: Run = RUN) -> Decided:
    ballot = wire.unseal(wire.decode(encoded_value, Value).roster, wire.Roster).ballot
    record = make_record(run, round_number=1, ballot=ballot, encoded_value=encoded_value, voters=FLEET)
    return initial_head(run).position.verify(run, record)


def test_participant_without_an_update_keeps_its_weight() -> None:
    decided = verify_with_all_votes(wire.encode(legacy_value()))

    assert all(weight > 0 for weight in decided.roster.weights)


def test_charter_that_needs_this_release_refuses_legacy_records() -> None:
    new_run = Run(without_older_peers(small_charter()))
    value = legacy_value(new_run)

    with pytest.raises(ProtocolError, match="another service"):
        verify_with_all_votes(wire.encode(value), new_run)


@pytest.mark.parametrize(
    "changes", [{"weights": ()}, {"service": ((FLEET[0].peer_id, 1),)}], ids=["weights omitted", "service counted"]
)
def test_current_fields_are_refused_in_a_legacy_value(changes: dict[str, object]) -> None:
    value = replace(legacy_value(), **changes)

    with pytest.raises(ProtocolError, match=r"weights|earlier release"):
        verify_with_all_votes(wire.encode(value))


def test_compact_forms_are_refused_in_a_legacy_value() -> None:
    value = legacy_value()
    compact = wire.with_fields(pack_value(value), weights=value.weights)

    with pytest.raises(ProtocolError, match="short forms"):
        verify_with_all_votes(compact)


def test_roster_cannot_mix_legacy_and_current_joins() -> None:
    with pytest.raises(ProtocolError, match="before and after"):
        legacy_value(release=ONE_PROTOCOL)


def test_legacy_join_cannot_be_that_of_an_auxiliary_peer() -> None:
    with pytest.raises(ProtocolError, match="could not have"):
        legacy_value(is_auxiliary=True)


def test_legacy_record_cannot_carry_an_amendment_before_its_round() -> None:
    all_members = MEMBER_KEYS[: len(RUN.charter.members)]
    value = legacy_value(documents=(make_amendment(RUN.rules, all_members, from_round=9),))

    with pytest.raises(ProtocolError, match="from round 9"):
        verify_with_all_votes(wire.encode(value))
