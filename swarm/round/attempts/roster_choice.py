"""Chooses which of a leader's followers enter its roster.

Normally all of them do. A leader leaves out only those that would make the attempt fail, and only if the others are a
quorum. A member that is left out still receives the proposal, and keeps its update for the next round.
"""

from collections.abc import Sequence

from swarm.identity.peer_id import PeerId
from swarm.round.attempts.followers import FollowerConnection
from swarm.round.context import Context
from swarm.round.timing.handover import is_over, is_scoring
from swarm.round.timing.waiting import is_empty_attempt

_REPEATED_FAILURES = 2


def choose_followers(ctx: Context, followers: Sequence[FollowerConnection]) -> list[FollowerConnection]:
    """Return the followers for the roster of the current attempt."""
    unwanted = {
        *_unwanted_contributors(ctx, followers),
        *_failing_member(ctx, followers),
        *_irreplaceable_suspects(ctx, followers),
    }
    voter_set = ctx.voter_set
    present_voters = voter_set.peers.intersection([ctx.me, *(follower.peer for follower in followers)])
    for voter in sorted(unwanted & present_voters):
        if voter_set.rule.may_close(present_voters - {voter}):
            present_voters -= {voter}
    return [follower for follower in followers if follower.peer in present_voters or follower.peer not in unwanted]


def _unwanted_contributors(ctx: Context, followers: Sequence[FollowerConnection]) -> list[PeerId]:
    """Return the peers that keep announcing an update without delivering it, or bring one when none may come."""
    contributors = [follower.peer for follower in followers if follower.participant.contributes]
    if is_over(ctx) or (ctx.voter_set.faults and (is_empty_attempt(ctx) or is_scoring(ctx))):
        return contributors
    return [peer for peer in contributors if peer in ctx.open_round.sitting_out]


def _failing_member(ctx: Context, followers: Sequence[FollowerConnection]) -> list[PeerId]:
    """Return the peers that the voting rule leaves out, because they or their member keep failing as owners."""
    participants = [follower.participant for follower in followers]
    failing = [entry for entry in participants if ctx.open_round.owner_failures[entry.peer] >= _REPEATED_FAILURES]
    return ctx.voter_set.rule.peers_to_leave_out(participants, failing, ctx.open_round.attempt)


def _irreplaceable_suspects(ctx: Context, followers: Sequence[FollowerConnection]) -> list[PeerId]:
    """Return the suspected owners that would get chunks anyway, as the only dialable peers of their regions.

    A complaint may be false, so these are left out only after every leader has had its turn in vain.
    """
    has_regions = ctx.run.charter.reduce.levels > 1
    if not (ctx.run.verifies_means and has_regions) or ctx.open_round.attempt <= len(ctx.voter_set.leader_turns):
        return []

    suspects = {signed.author for signed in ctx.means.suspects.for_roster}
    participants = [follower.participant for follower in followers]
    served_regions = {entry.region for entry in participants if entry.dialable and entry.peer not in suspects}
    served_regions.add(ctx.peer.passport.signed().payload.region)
    unserved_regions = {entry.region for entry in participants if entry.peer not in suspects} - served_regions
    return [entry.peer for entry in participants if entry.peer in suspects and entry.region in unserved_regions]
