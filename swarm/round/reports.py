"""Reports a committed round as an event: one that moved the base, one without updates, or one that members rejected."""

from typing import Literal

from swarm import events
from swarm.chain.quality import tally_of
from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.charter.manifest import CROSSING_MEMBERS
from swarm.round.context import Context
from swarm.round.schemes.factory import summing_scheme


def report_round(ctx: Context, decided: Decided, attempt: int, seconds: float) -> None:
    """Emit the event for the round that has just become the head."""
    peers = decided.roster.peers
    if decided.value.is_empty:
        ctx.sink(events.RoundEmpty(round=ctx.head.round, attempt=attempt, peers=peers))
        return
    if decided.value.is_rejected:
        ctx.sink(_rejection_event(ctx, decided, attempt, seconds))
        return
    ctx.sink(
        events.RoundCommitted(
            round=ctx.head.round,
            attempt=attempt,
            peers=peers,
            contributors=tuple(peers[index] for index in sorted(decided.counted)),
            empty=tuple(peers[index] for index in sorted(decided.counted - decided.trained)),
            voters=len(ctx.voter_set.voters),
            crossed=_describe_crossing(ctx.run, decided),
            is_thin=ctx.voter_set.is_thin,
            state_digest=ctx.head.state_digest.hex(),
            seconds=seconds,
        )
    )


def _rejection_event(ctx: Context, decided: Decided, attempt: int, seconds: float) -> events.RoundRejected:
    value = decided.value
    tally = tally_of(ctx.run, decided.roster, value.quality, base=value.base_digest, candidate=value.candidate)
    return events.RoundRejected(
        round=value.round,
        attempt=attempt,
        peers=decided.roster.peers,
        accepting=float(tally.accepting),
        rejecting=float(tally.rejecting),
        silent=tally.silent,
        state_digest=value.state_digest.hex(),
        seconds=seconds,
    )


def _describe_crossing(run: Run, decided: Decided) -> Literal["", "members", "few", "single", "masked"]:
    """Return how well a round's sums hid single members when they crossed regions, for `RoundCommitted.crossed`.

    The result is "" if there was only one region, and "masked" if only masked data crossed. Otherwise it describes the
    regional mean with the fewest members: "single" for one, "members" for at least `CROSSING_MEMBERS`, or else "few".
    """
    roster = decided.roster
    if len({participant.region for participant in roster.participants}) == 1:
        return ""
    if run.secure is not None and run.secure.across_regions:
        has_several_groups = len(summing_scheme(run).leaves(roster)) > 1
        return "members" if has_several_groups else "masked"

    member_counts: list[int] = []
    for bitmap in set(decided.value.contributors):
        member_counts += roster.members_by_region(roster.contributors(bitmap)).values()
    fewest_members = min(member_counts, default=CROSSING_MEMBERS)
    if fewest_members >= CROSSING_MEMBERS:
        return "members"
    return "few" if fewest_members > 1 else "single"
