"""Finds out which members and signatures a run is waiting for, and reports that to screens and to other programs.

    STATE/awaited    the newest report of the node that runs in this folder, for `tapestry status` and the run's page

The file exists only while something is awaited. Its node renews it, so that a reader can tell a report from one that a
killed node has left behind.
"""

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from swarm import events
from swarm.chain.voter_set import VoterSet
from swarm.charter import passport as passports
from swarm.charter import proposal
from swarm.charter.admission import member_named
from swarm.charter.epochs import Rules
from swarm.charter.manifest import SecureSum
from swarm.charter.rules import SECURE_MEMBERS
from swarm.clock import WallClock
from swarm.errors import StateError
from swarm.governance import wording
from swarm.governance.board import Board, OpenProposal
from swarm.net import wire
from swarm.platform.files import remove_file
from swarm.storage.disk import read_file, write_file

AWAITED_NAME = "awaited"
NOTHING_AWAITED = events.MembersAwaited(absent=(), invited=(), proposals=(), pauses=False)
_RENEW_EVERY_S = 60.0
_OUTDATED_AFTER_S = 300.0


class _Report(msgspec.Struct, frozen=True):
    """The content of the file."""

    at: float
    awaited: events.MembersAwaited


def find_absent_members(
    rules: Rules,
    announcements: Collection[wire.Announcement],
    own_member: str | None = None,
    voter_set: VoterSet | None = None,
) -> events.MembersAwaited:
    """Return the members that have no running peer, and whether rounds pause for lack of them.

    Args:
        announcements: All current entries of the DHT. A sample cannot show that a member is absent.
        own_member: The caller's member if the caller is a peer, whose own entry may be missing.
        voter_set: The voters of the open round, if the caller follows the records.
    """
    charter = rules.charter
    present = {passports.decode(entry.passport).payload.member for entry in announcements if entry.phase != "leaving"}
    if own_member is not None:
        present.add(own_member)

    # Nobody is missed after the end. A caller without records can only infer it from the peers that have gone.
    has_finished = any(entry.phase == "finished" for entry in announcements) or not present
    if len(charter.members) < 2 or (charter.run.final_rounds and has_finished):
        return NOTHING_AWAITED

    members = [member.name for member in rules.active_members]
    absent = tuple(name for name in members if name not in present)
    missing_voters = () if voter_set is None else _find_missing_voters(voter_set, absent)
    are_too_few_for_sum = isinstance(charter.aggregation, SecureSum) and len(present) < SECURE_MEMBERS
    pauses = are_too_few_for_sum or bool(missing_voters)
    return replace(NOTHING_AWAITED, absent=absent, pauses=pauses, missing_voters=missing_voters)


def _find_missing_voters(voter_set: VoterSet, absent: Collection[str]) -> tuple[str, ...]:
    """Return the absent members that have kept their votes, if the others are no quorum without them."""
    member_of = {peer: member for peer, member in voter_set.members if member in absent}
    if not voter_set.faults or voter_set.has_quorum(voter_set.voters - member_of.keys()):
        return ()
    return tuple(member for member in absent if member in member_of.values())


def with_open_matters(
    awaited: events.MembersAwaited, board: Board, head: int, own_member: str | None = None
) -> events.MembersAwaited:
    """Add a board's invitations and proposals.

    Args:
        head: The last committed round that the caller knows of.
        own_member: The caller's member if the caller is a peer.
    """
    rules = board.rules
    proposals = board.proposals(head)
    return replace(
        awaited,
        invited=tuple(wording.describe_invitations(board)),
        proposals=tuple(wording.describe_proposal(pending, rules) for pending in proposals),
        needs_signature=any(_waits_for(pending, rules, own_member) for pending in proposals),
    )


def _waits_for(pending: OpenProposal, rules: Rules, member_name: str | None) -> bool:
    """Return whether a proposal lacks signatures, and this member could add one. None stands for anybody."""
    first = pending.documents[0]
    eligible = proposal.eligible_signers(first, rules)
    _, needed = proposal.count_signatures(first, rules)
    if len(pending.signers & eligible) >= needed:
        return False
    if member_name is None:
        return True
    member = member_named(rules.charter, member_name)
    return member is not None and rules.key_of(member) in eligible - pending.signers


class AwaitedReporter:
    """Emits `MembersAwaited` whenever that changes, and keeps the newest one in the state folder, if there is one."""

    def __init__(self, sink: events.Sink, wall_clock: WallClock, state: Path | None) -> None:
        self._sink = sink
        self._wall_clock = wall_clock
        self._path = None if state is None else state / AWAITED_NAME
        self._reported = NOTHING_AWAITED
        self._saved_at_s = 0.0
        self.remove_file()

    async def report(self, awaited: events.MembersAwaited) -> None:
        """Report what is awaited now. Call this regularly, even if nothing has changed."""
        has_changed = awaited != self._reported
        self._reported = awaited
        now_s = self._wall_clock()
        if awaited == NOTHING_AWAITED:
            self.remove_file()
        elif self._path is not None and (has_changed or not 0 <= now_s - self._saved_at_s < _RENEW_EVERY_S):
            self._saved_at_s = now_s
            with suppress(StateError):  # the rounds report a full disk
                await write_file(self._path, [msgspec.json.encode(_Report(now_s, awaited))])
        if has_changed:
            self._sink(awaited)

    def remove_file(self) -> None:
        """Remove the report from the state folder."""
        if self._path is not None:
            with suppress(OSError):
                remove_file(self._path, missing_ok=True)


def read_awaited(state: Path, now_s: float) -> events.MembersAwaited:
    """Return what the node in a state folder is waiting for. An outdated or damaged report counts as none."""
    try:
        report = msgspec.json.decode(read_file(state / AWAITED_NAME) or b"", type=_Report)
    except StateError, msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return NOTHING_AWAITED
    return report.awaited if abs(now_s - report.at) < _OUTDATED_AFTER_S else NOTHING_AWAITED
