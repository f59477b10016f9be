"""Plans how long a round's inner steps take, so that the swarm meets its token target in time. Pure functions.

    planned seconds = the charter's target_tokens / sum of the paces in the last committed roster

Every join states how fast its peer trains, and every peer holds the same last roster. So all peers plan the same length
from signed statements, without a common clock. A fast peer makes more inner steps in that time than a slow one.

In a run's first round no pace is known: the round then has the charter's `inner_steps`. If a plan turns out wrong, the
progress that peers announce in the DHT ends the round.
"""

from collections.abc import Mapping, Sequence, Set
from statistics import median_low

from swarm.identity.peer_id import PeerId
from swarm.net import wire

LARGEST_PACE = 32.0
"""Times the median: a higher pace counts as this much, so that one peer's claim cannot make rounds empty."""
LONGEST_S = 86_400.0
EXCESS = 1.1
"""Times the target: announced progress is some seconds old, so it only ends rounds that are well above the target."""
OLDEST_PROGRESS_S = 5.0
"""Announced progress is extrapolated by at most this long, whatever clocks say."""
OVERRUN = 0.01
"""Share of a round that a peer may take longer, so that it still makes a step that almost fits."""


def planned_s(target_tokens: int, paces: Sequence[float]) -> float | None:
    """Seconds from base to update in the next round; None if the round is counted in inner steps.

    Args:
        target_tokens: the charter's, 0 if rounds are counted in inner steps.
        paces: tokens per second of each contributor to the last round, 0 where it is not known.
    """
    known = [pace for pace in paces if pace > 0]
    if not target_tokens or not known:
        return None
    return min(target_tokens / swarm_pace(known), LONGEST_S)


def swarm_pace(paces: Sequence[float]) -> float:
    """Tokens per second of all peers together. A pace counts up to `LARGEST_PACE` times the median."""
    known = [pace for pace in paces if pace > 0]
    if not known:
        return 0.0
    most = LARGEST_PACE * median_low(known)
    return sum(min(pace, most) for pace in known)


def is_round_over(
    target_tokens: int,
    round_number: int,
    electors: Set[PeerId],
    announced: Mapping[PeerId, wire.Announcement],
    now_s: float,
) -> bool:
    """Whether half of the electors are ready, or all peers together have made well more tokens than the target.

    A plan is too long if other peers train now than in the last round, and the first round has no plan. Then announced
    progress ends the round. Where a plan holds, it ends the round earlier.
    """
    if not target_tokens:
        return False
    working = {peer: entry for peer, entry in announced.items() if entry.round == round_number}
    ready = sum(peer in electors for peer, entry in working.items() if entry.phase == "ready")
    if 2 * ready >= len(electors):
        return True
    made = sum(
        entry.tokens + entry.tokens_per_s * min(max(0.0, now_s - entry.at), OLDEST_PROGRESS_S)
        for entry in working.values()
        if entry.phase == "training"
    )
    return made > EXCESS * target_tokens


def another_fits(*, elapsed_s: float, step_s: float, planned_s: float) -> bool:
    """Whether a step that takes `step_s` ends in time."""
    return elapsed_s + step_s <= planned_s * (1 + OVERRUN)
