"""Lets an elector object to a value that leaves quality votes out.

An elector objects to a value

    if it is in the roster and the leader has not asked it about the candidate base
    if the outcome would be the other one with the votes that members told this elector
    if it has objected to the value before

An objection stands for as many attempts as `told_votes.stands` says. After that it stands against the value's own
leader only, since voters may have decided the value. A peer never objects to a value that it has voted for.
"""

from swarm.chain.records import Value, value_digest
from swarm.chain.roster import Roster
from swarm.charter.manifest import NoFloor
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.round.context import Context
from swarm.round.told_votes import stands

_ON_ITS_WAY = 0.5
"""As a share of the charter's least deadline."""


async def hear_members(ctx: Context, ballot: wire.Ballot, asked_s: float, encoded: bytes) -> None:
    """Waits for the members whose votes a fresh value lacks, and counts again.

    Members get the charter's least deadline, counted from `asked_s`, as every leader grants it. They also get a part of
    it from the proposal on, since their votes come from other peers and may still be on their way.

    Raises:
        ProtocolError: this peer objects to the value.
    """
    value, roster = ctx.head.mark.read(ctx.run, encoded)
    charter = ctx.run_of(value).charter
    if roster.ballot == ballot and not isinstance(charter.quality, NoFloor):
        floor_s = charter.deadlines.floor_s
        until_s = max(asked_s + floor_s, monotonic_s() + _ON_ITS_WAY * floor_s)
        while ctx.told_votes.unheard(roster, value) and (left_s := until_s - monotonic_s()) > 0:
            await ctx.seats.changed.wait_within(left_s)
    reason = objection(ctx, ballot, encoded)
    if reason is not None:
        ctx.told_votes.objected.add(value_digest(encoded))
        raise ProtocolError(reason)


def objection(ctx: Context, ballot: wire.Ballot, encoded: bytes) -> str | None:
    """This peer's objection to a value in a ballot; None if it would vote for it."""
    value, roster = ctx.head.mark.read(ctx.run, encoded)
    accepted = ctx.acceptor.accepted_in(ctx.round)
    is_voted = accepted is not None and accepted.value == encoded
    if isinstance(ctx.run_of(value).charter.quality, NoFloor) or is_voted or not stands(roster.ballot, ballot):
        return None
    return _fault(ctx, ballot, value, roster, value_digest(encoded))


def _fault(ctx: Context, ballot: wire.Ballot, value: Value, roster: Roster, digest: bytes) -> str | None:
    is_its_own = roster.ballot.leader == ballot.leader
    if is_its_own and ctx.me in roster.index and not ctx.told_votes.was_put(value):
        return "a proposal of a base that its leader has not put to the members"
    left_out = ctx.told_votes.left_out(ctx.run_of(value), roster, value)
    if left_out:
        return f"a proposal whose outcome would be the other one with the votes of {', '.join(left_out)}"
    return "a proposal that this peer has objected to before" if digest in ctx.told_votes.objected else None
