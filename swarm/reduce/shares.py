"""Computes which share of a group's chunks each owner gets, so that all links finish their transfers together.

Every peer sends its update of N bytes to the owners, and receives their results. An owner also receives its chunks from
all other peers, and sends them the results. Among n peers, one that owns the share w therefore transfers

    N * (1 + (n - 2) * w)

bytes in each direction. Every peer computes the shares for itself, so all arithmetic is in integers.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median_low

from swarm.chain.run import Run
from swarm.charter.manifest import Deadlines
from swarm.identity.peer_id import PeerId

MAX_RATE_BPS = Deadlines().fastest_bps
"""The rate at which faster links are capped, unless the charter sets another."""
_EQUAL_RATES_PERCENT = 115
"""Rates within 15 % of each other count as equal, because smaller differences are measurement noise."""
_BUSY_MS_PER_S = 750
"""The milliseconds of each second of `round_seconds` that owners may spend on transferring their chunks."""


@dataclass(frozen=True)
class OwnerLimits:
    """Restrictions on who may own chunks, and how many. All rates are integers, so that all peers agree."""

    unproven: frozenset[PeerId]
    """Volunteers that have helped in too few rounds so far, and own chunks only if no other peer can."""
    vector_bps: int
    """The rate that transfers one encoded vector within a round, or 0 if rounds have no fixed duration."""
    unknown_bps: int
    """The rate to assume for a link that has not been measured yet."""
    owner_bps_per_peer: int
    """The rate that a cohort's owner needs for each of its peers, or 0 if rounds have no fixed duration."""
    refused: frozenset[PeerId] = frozenset()
    """Peers that have made wrong means, which own chunks only if no other peer is dialable."""
    fastest_bps: int = MAX_RATE_BPS

    @classmethod
    def for_run(cls, run: Run, unproven: frozenset[PeerId], refused: frozenset[PeerId] = frozenset()) -> OwnerLimits:
        """Derive the limits from a run's charter and the size of its vectors."""
        vector_bits = 8 * max(run.encoded_bytes_total, run.part_bytes_total)
        busy_ms = int(run.charter.training.round_seconds * _BUSY_MS_PER_S)
        fastest_bps = run.charter.deadlines.fastest_bps
        unknown_bps = run.charter.deadlines.slowest_bps or fastest_bps
        if not busy_ms:
            return cls(unproven, 0, unknown_bps, 0, refused, fastest_bps)

        vector_bps = 1000 * vector_bits // busy_ms + 1
        return cls(unproven, vector_bps, unknown_bps, run.owner_bps_per_peer, refused, fastest_bps)

    def cap_at_half(self, weights: list[int], rates_bps: Sequence[int], peers: int) -> list[int]:
        """Return shares in which no owner has more than half, if the others can transfer the rest within a round.

        Without this cap, a server among home PCs would own every chunk and become their parameter server.

        Args:
            weights: The owners' shares from `owner_shares`, which are returned as they are if no cap applies.
            rates_bps: The owners' rates, with 0 for an unknown rate.
            peers: The size of the group.
        """
        if not self.vector_bps:
            return weights

        # An owner's spare rate is what remains after its own update has been transferred.
        largest = weights.index(max(weights))
        capped_bps = [min(rate or self.unknown_bps, self.fastest_bps) for rate in rates_bps]
        spare_bps = [max(0, rate - self.vector_bps) for rate in capped_bps]
        spare_bps[largest] = 0

        # By the formula at the top of this file, owning half of the chunks costs (peers - 2) / 2 vectors of traffic.
        has_over_half = 2 * weights[largest] > sum(weights)
        others_can_carry_half = 2 * sum(spare_bps) >= max(1, (peers - 2) * self.vector_bps)
        if not has_over_half or not others_can_carry_half:
            return weights

        spare_bps[largest] = sum(spare_bps)  # as much as all others together, which is half
        return spare_bps


def owner_shares(rates_bps: Sequence[int], peers: int, fastest_bps: int = MAX_RATE_BPS) -> list[int]:
    """Return each owner's share of the chunks, as integer weights that minimise the longest transfer.

    Among n peers, an owner with the rate b_i and the share w_i needs a time proportional to (1 + (n - 2) w_i) / b_i.
    In the optimum the slowest owners get nothing. The others get w_i proportional to (n - 2 + k) b_i - B, where k is
    their number and B is the sum of their rates.

    Args:
        rates_bps: The owners' rates. An unknown rate is given as 0, and counts as the median of the known ones.
        peers: The number of peers that send parts and receive results, n.
        fastest_bps: The rate at which faster links are capped.
    """
    known_bps = sorted(min(rate, fastest_bps) for rate in rates_bps if rate > 0)
    if not known_bps or peers <= 2 or known_bps[-1] * 100 <= known_bps[0] * _EQUAL_RATES_PERCENT:
        return [1] * len(rates_bps)
    assumed_bps = [min(rate, fastest_bps) if rate > 0 else median_low(known_bps) for rate in rates_bps]

    # Add owners from the fastest down, for as long as the next one would get a positive share.
    total_bps = 0
    owner_count = 0
    for rate in sorted(assumed_bps, reverse=True):
        if owner_count and (peers - 2 + owner_count) * rate <= total_bps:
            break
        total_bps += rate
        owner_count += 1
    return [max(0, (peers - 2 + owner_count) * rate - total_bps) for rate in assumed_bps]


def round_to_chunks(weights: Sequence[int], chunks: int) -> list[int]:
    """Convert the weights from `cap_at_half` to numbers of chunks, rounding the largest owner's half down."""
    largest = weights.index(max(weights))
    other_weights = list(weights)
    other_weights[largest] = 0

    counts = Counter(interleave(other_weights, chunks - chunks // 2))
    counts[largest] = chunks // 2
    return [counts[owner] for owner in range(len(weights))]


def interleave(weights: Sequence[int], turns: int) -> list[int]:
    """Return `turns` positions in `weights`, each appearing in proportion to its weight and evenly spread.

    For example, `interleave([2, 1], 6)` is `[0, 1, 0, 0, 1, 0]`.
    """
    total = sum(weights)
    counts = [turns * weight // total for weight in weights]
    # The turns that rounding has left over go to the largest weights, for which one more chunk costs the least time.
    heaviest_first = sorted(range(len(weights)), key=lambda position: (-weights[position], position))
    for position in heaviest_first[: turns - sum(counts)]:
        counts[position] += 1

    # Divide a timeline into `count` equal intervals for each position, and put a turn in the middle of each interval.
    timeline_length = 2**32
    timeline: list[tuple[int, int]] = []
    for position, count in enumerate(counts):
        for turn in range(count):
            timeline.append(((2 * turn + 1) * timeline_length // (2 * count), position))
    return [position for _, position in sorted(timeline)]
