"""Tells when no attempt at the open round can succeed, because too few members train or too few voters are online.

A peer then waits instead of making attempts. Announcements alone do not show that a voter is gone, since one with a
wrong clock seems to make none. So a voter counts as present until it has also missed a roster or a poll.
"""

from collections import defaultdict
from collections.abc import Iterator

from swarm.chain.run import Run
from swarm.chain.token_weights import min_training_members
from swarm.charter import passport as passports
from swarm.charter.rules import SECURE_MEMBERS
from swarm.identity.peer_id import PeerId
from swarm.round.context import Context
from swarm.round.schemes.factory import summing_scheme
from swarm.round.timing.attendance import TRAINING_PHASES
from swarm.telemetry.waiting import NEEDS_THREE_MEMBERS


def lacks_quorum(ctx: Context) -> bool:
    """Return whether the last poll found no quorum, and too few of the missing voters have announced their return."""
    missing = ctx.open_round.partition.missing(ctx.voter_set) - ctx.peer.announced().keys()
    return bool(missing) and not ctx.voter_set.has_quorum(ctx.voter_set.voters - missing)


def lacks_trainers(ctx: Context) -> bool:
    """Return whether too few members train for the charter to allow a mean of their updates."""
    run = ctx.run
    needed = _min_members(run)
    if needed == 1 or ctx.peer.is_view_sampled():
        return False

    members: set[str] = set()
    members_by_region = defaultdict[str, set[str]](set)
    for member, region in _trainers(ctx):
        members.add(member)
        members_by_region[region].add(member)
        # Without a passport at hand, a trainer may be in any region.
        largest_region = max(len(names | members_by_region.get("", set())) for names in members_by_region.values())
        if len(members) >= needed and largest_region >= run.min_members:
            return False
    return True


def describe_lack_of_trainers(run: Run) -> str:
    """Say which rule needs more members to train, and what ends the wait."""
    needed = _min_members(run)
    if run.min_members > 1:
        rule = f"a mean needs the updates of {needed} members, and of {run.min_members} in one region"
    elif needed == summing_scheme(run).min_members == SECURE_MEMBERS:
        rule = NEEDS_THREE_MEMBERS
    else:
        rule = f"a mean needs the updates of {needed} members, because each one's weight is capped"
    return f"{rule}, but too few train. It resumes by itself when enough do"


def _min_members(run: Run) -> int:
    """Return how many members must bring an update to a round."""
    return max(min_training_members(run.charter), summing_scheme(run).min_members, run.min_members)


def _trainers(ctx: Context) -> Iterator[tuple[str, str]]:
    """Yield the member and the region of each peer that may bring an update. An unknown region is empty."""
    if ctx.peer.makes_steps:
        own_passport = ctx.peer.passport.signed().payload
        yield own_passport.member, own_passport.region

    for announcement in ctx.peer.announced().values():
        if announcement.phase in TRAINING_PHASES:
            yield passports.decode(announcement.passport).payload.member, announcement.region

    for follower in ctx.followers.connected(ctx.round, ctx.ballot(ctx.latest_attempt)):
        if follower.participant.contributes:
            yield follower.participant.member, follower.participant.region

    member_of = dict(ctx.voter_set.members)
    region_of = {signed.payload.peer_id: signed.payload.region for signed in ctx.voter_set.passports}
    for voter in _voters_that_may_train(ctx):
        yield member_of.get(voter, voter), region_of.get(voter, "")


def _voters_that_may_train(ctx: Context) -> frozenset[PeerId]:
    """Return the voters that are not known to be gone, and have not announced whether they train."""
    attendance = ctx.attendance
    starting = {peer for peer, announcement in ctx.peer.announced().items() if announcement.phase == "joining"}
    unknown = attendance.unannounced_voters() | (ctx.voter_set.peers & starting)
    gone = ctx.voter_set.absent | ctx.open_round.partition.silent
    return unknown - gone - attendance.without_trainer - {ctx.me}
