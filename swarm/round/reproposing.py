"""Finds the value that a leader has to propose again before it may make one of its own.

By Paxos that is the value of the highest vote that a quorum of promises reports. There are two exceptions: values that
this leader can tell were not decided, or not by the peers that it goes on with.
"""

from collections.abc import Mapping, Set

from swarm.charter.manifest import NoFloor
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.round.acceptor import highest, may_be_decided
from swarm.round.context import Context

_TRIED_ATTEMPTS = 3


def to_propose_again(
    ctx: Context, votes: Mapping[PeerId, wire.Accepted], present: Set[PeerId], promised: Set[PeerId]
) -> wire.Accepted | None:
    """The vote whose value has to be proposed again, given each voter's highest vote; None if there is none.

    `present` are this leader and its guests. `promised` are the witnesses that promised without a seat.
    """
    accepted = highest([vote for vote in votes.values() if not _is_void(ctx, vote.value, votes, present | promised)])
    return accepted if accepted is not None and _can_be_decided_here(ctx, accepted.value, present) else None


def _is_void(ctx: Context, value: bytes, votes: Mapping[PeerId, wire.Accepted], promised: Set[PeerId]) -> bool:
    """Whether a value cannot have been decided, and is better given up: with quality votes, or after a few attempts.

    A leader that leaves quality votes out is left alone with its own vote (`objecting.hear_members`). If another leader
    proposed that value again, members that were not there to refuse it the first time could pass it.

    A voter can report a vote for a value whose results nobody has. Where rounds go by the clock, leaders give it up.
    """
    electorate = ctx.electorate
    made, _ = ctx.head.mark.read(ctx.run, value)
    is_tried = ctx.run.charter.is_clocked and ctx.open.attempt > _TRIED_ATTEMPTS
    if electorate.may_thin or (isinstance(ctx.run_of(made).charter.quality, NoFloor) and not is_tried):
        return False
    return not may_be_decided(value, votes, promised & electorate.voters, electorate)


def _can_be_decided_here(ctx: Context, value: bytes, present: Set[PeerId]) -> bool:
    """Whether a value with earlier votes can be decided at all; always true where only a quorum may decide.

    Where fewer may go on, the peers that voted for the value may be out of reach. The peers that are here do not wait
    for them: if the others have decided the value, they are on a chain of their own.
    """
    if not ctx.electorate.may_thin:
        return True
    _, roster = ctx.head.mark.read(ctx.run, value)
    return ctx.electorate.decides(present, roster.peers)
