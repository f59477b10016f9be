"""Tests that records of untimed rounds from releases before 0.10 are verified under their original rules."""

import asyncio
from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from swarm.chain.records import Record, Value, pack_value, value_digest
from swarm.chain.roster import read_roster
from swarm.chain.run import Run
from swarm.charter.epochs import apply_record_documents
from swarm.compat.charters import ONE_PROTOCOL, without_older_peers
from swarm.errors import ProtocolError
from swarm.net import wire
from tests.governing import make_amendment
from tests.simulation import MEMBER_KEYS, peer_identity
from tests.unit.chain.samples import initial_head, make_join, make_round, sign_roster, small_charter, vote_for

FLEET = [peer_identity(number) for number in range(3)]


@dataclass
class OldRound:
    """Round 1 of a run, with joins as an earlier release wrote them. The last peer gives no update."""

    run: Run
    documents: tuple[bytes, ...] = ()

    def value(self, **of_last_join: object) -> Value:
        head = initial_head(self.run)
        under = self.run.under(apply_record_documents(self.run.rules, self.documents, 1))
        made = asyncio.run(make_round(self.run, head, FLEET, documents=self.documents))
        joins = [replace(make_join(under, head, one, made.ballot, member=n), release="") for n, one in enumerate(FLEET)]
        joins[-1] = replace(joins[-1], contributes=False, **of_last_join)
        leader = next(one for one in FLEET if one.peer_id == made.ballot.leader)
        sealed = sign_roster(under, list(map(wire.seal, FLEET, joins)), leader, made.ballot, head)
        roster = read_roster(sealed, under, head.state_digest)
        contributors = (roster.update_bitmap,) * len(made.value.contributors)
        return replace(made.value, roster=sealed, weights=roster.weights, contributors=contributors, service=())

    def verify(self, encoded: bytes) -> tuple[int, ...]:
        """The weights of a value for which all have voted."""
        ballot = wire.unseal(wire.decode(encoded, Value).roster, wire.Roster).ballot
        vote = vote_for(self.run, 1, ballot, value_digest(encoded))
        record = wire.encode(Record(encoded, tuple(wire.seal(one, vote) for one in FLEET)))
        return initial_head(self.run).position.verify(self.run, record).roster.weights


OLD = OldRound(Run(small_charter()))


def test_participant_without_an_update_keeps_its_weight() -> None:
    assert all(OLD.verify(wire.encode(OLD.value())))


def test_charter_that_needs_this_release_refuses_legacy_records() -> None:
    new = OldRound(Run(without_older_peers(small_charter())))
    with pytest.raises(ProtocolError, match="another service"):
        new.verify(wire.encode(new.value()))


@pytest.mark.parametrize("changes", [{"weights": ()}, {"service": ((FLEET[0].peer_id, 1),)}])
def test_current_fields_are_refused_in_a_legacy_value(changes: dict[str, object]) -> None:
    with pytest.raises(ProtocolError, match=r"weights|earlier release"):
        OLD.verify(wire.encode(replace(OLD.value(), **changes)))


def test_compact_forms_are_refused_in_a_legacy_value() -> None:
    value = OLD.value()
    with pytest.raises(ProtocolError, match="short forms"):
        OLD.verify(wire.with_fields(pack_value(value), weights=value.weights))


@pytest.mark.parametrize(
    ("changes", "cause"), [({"release": ONE_PROTOCOL}, "before and after"), ({"is_auxiliary": True}, "could not have")]
)
def test_roster_cannot_mix_protocol_versions(changes: dict[str, object], cause: str) -> None:
    with pytest.raises(ProtocolError, match=cause):
        OLD.value(**changes)


def test_legacy_record_cannot_carry_an_amendment_before_its_round() -> None:
    members = MEMBER_KEYS[: len(OLD.run.charter.members)]
    early = OldRound(OLD.run, (make_amendment(OLD.run.rules, members, from_round=9),))
    with pytest.raises(ProtocolError, match="from round 9"):
        early.verify(wire.encode(early.value()))
