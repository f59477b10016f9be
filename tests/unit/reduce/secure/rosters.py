"""Builds the runs and rosters for tests of secure sums in groups, without signatures."""

from collections.abc import Sequence
from dataclasses import replace

from swarm.chain.member_turns import take_turns
from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.manifest import SecureSum
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from tests.legacy_charters import legacy_charter


def grouped_run(group_size: int = 16, *, across_regions: bool = True, peers_per_member: int = 0) -> Run:
    """Return a run whose vector has 16 chunks."""
    rule = SecureSum(
        block_elements=64, across_regions=across_regions, group_size=group_size, peers_per_member=peers_per_member
    )
    return Run(legacy_charter(4, elements=1024, chunk_elements=64, aggregation=rule, min_contributors=3))


def roster_of(members: Sequence[str], round_number: int = 1, attempt: int = 1, leave_out: str = "") -> Roster:
    """Return a roster with one contributing peer for each entry of `members`, which the first of them leads."""
    participants = tuple(
        Participant(
            PeerId(f"p{index:03}"), member, "eu", contributes=True, dialable=True, tokens=1, leave_out=leave_out
        )
        for index, member in enumerate(members)
    )
    ballot = wire.Ballot(attempt, leader=participants[0].peer)
    return Roster(round_number, ballot, participants, weights=(1,) * len(members))


def counting_members(run: Run, roster: Roster) -> Roster:
    """Return a roster with the turns and weights that it gets under a run's `aggregation.peers_per_member`."""
    participants = take_turns(run.charter, roster.round, roster.participants)
    members = [entry.member for entry in participants if entry.contributes]
    weights = iter(run.weights([1] * len(members), members) if members else ())
    all_weights = tuple(next(weights) if entry.contributes else 0 for entry in participants)
    return replace(roster, participants=participants, weights=all_weights, counts_members=True)


def with_entry(roster: Roster, index: int, **changes: object) -> Roster:
    """Return a roster in which one participant differs."""
    participants = list(roster.participants)
    participants[index] = replace(participants[index], **changes)
    return replace(roster, participants=tuple(participants))


def numbered_members(count: int) -> list[str]:
    return [f"m{number}" for number in range(count)]
