"""The plan of a reduction under one roster: a tree of groups, and the owners of every chunk in each group.

    peers of a region          form one group; more than 64 peers first form cohorts, which form the region's group
    regions                    form the root; with one region, or `levels = 1`, that region's group is the root

In a group of peers every chunk has a first owner and heirs in a fixed order. An inner group takes its owners from its
children, which take turns at being first. So the owner of a chunk in a group also owns the chunk in its own child
group. A peer sends its part of a chunk to the owner in its group of peers. That owner sends its sum to the owner one
level up, and the root's owner makes the result.

How many chunks a peer owns follows from measured rates. Among n peers, a peer that owns the share w of N bytes sends
and receives N * (1 + (n - 2) * w) bytes. A closed form gives the shares that minimise the longest transfer time.
Where rounds are due after seconds, cohorts are as large as their owners' links allow (`cohorts.py`).
"""

import hashlib
from collections import Counter
from collections.abc import Iterator, Sequence, Set
from dataclasses import dataclass
from functools import cached_property
from statistics import median_low

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.manifest import Deadlines
from swarm.identity.peer_id import PeerId
from swarm.reduce import cohorts

MAX_GROUP_PEERS = 64
MAX_RATE_BPS = Deadlines().fastest_bps
"""Faster links count as this fast, unless the charter names another rate."""
_SAME_PERCENT = 115
"""Rates within 15 % of each other count as equal. Smaller differences are measurement noise."""
_BUSY_MS_PER_S = 750
"""The part of `round_seconds` that owners may need for their chunks."""


@dataclass(frozen=True)
class OwnerLimits:
    """Limits on the owners of chunks. Integers, so that all peers agree."""

    unproven: frozenset[PeerId]
    """Peers that own chunks only if no other peer can."""
    vector_bps: int
    """The rate that carries one encoded vector within a round; 0 if a round has no fixed time, and so none to spare."""
    unknown_bps: int
    """Stands for a rate that is not measured yet."""
    peer_bps: int
    """The rate that a cohort's owner needs for each peer; 0 likewise."""
    refused: frozenset[PeerId] = frozenset()
    """Peers whose means were wrong. They own chunks only if no other peer can be dialled."""
    fastest_bps: int = MAX_RATE_BPS

    @classmethod
    def for_run(cls, run: Run, unproven: frozenset[PeerId], refused: frozenset[PeerId] = frozenset()) -> "OwnerLimits":
        bits = 8 * max(run.encoded_bytes_total, run.part_bytes_total)
        busy_ms = int(run.charter.training.round_seconds * _BUSY_MS_PER_S)
        fastest_bps = run.charter.deadlines.fastest_bps
        unknown_bps = run.charter.deadlines.slowest_bps or fastest_bps
        if not busy_ms:
            return cls(unproven, 0, unknown_bps, 0, refused, fastest_bps)
        return cls(unproven, 1000 * bits // busy_ms + 1, unknown_bps, run.peer_bps, refused, fastest_bps)

    def cap_at_half(self, weights: list[int], rates_bps: Sequence[int], peers: int) -> list[int]:
        """Shares in which no owner has more than half, if the other owners can carry the rest within the round.

        Otherwise a server among home PCs would own every chunk, and be their parameter server.
        """
        if not self.vector_bps:
            return weights
        largest = weights.index(max(weights))
        spare_bps = [max(0, min(rate or self.unknown_bps, self.fastest_bps) - self.vector_bps) for rate in rates_bps]
        spare_bps[largest] = 0
        if 2 * weights[largest] <= sum(weights) or 2 * sum(spare_bps) < max(1, (peers - 2) * self.vector_bps):
            return weights
        spare_bps[largest] = sum(spare_bps)
        return spare_bps


@dataclass(frozen=True, eq=False)
class Group:
    """Peers or child groups that reduce among themselves. A group of peers has no `children`."""

    participants: frozenset[int]
    children: tuple["Group", ...] = ()
    candidates: tuple[int, ...] = ()
    """For a group of peers, the seats that may own chunks: dialable seats, or the group's only seat."""
    first: tuple[int, ...] = ()
    """For a group of peers, the first owner's seat by chunk; empty if no seat may own chunks."""
    vector_bps: float | None = None
    """For a group with unequal owners, the rate per whole vector at which all lanes end together."""
    turns: tuple[int, ...] = ()
    """For cohorts of unequal size, the child that is first by chunk. Otherwise children take equal turns."""

    @cached_property
    def owned(self) -> Counter[int]:
        """For a group of peers, how many chunks each seat owns first."""
        return Counter(self.first)

    @property
    def senders(self) -> int:
        """How many of this group's seats send a chunk to the group above: the owner, or all seats if none may own."""
        return 1 if self.children or self.first else len(self.participants)


class ReducePlan:
    """The tree of groups for one roster and a number of chunks."""

    def __init__(
        self,
        roster: Roster,
        chunks: int,
        levels: int,
        least_members: int = 1,
        limits: OwnerLimits | None = None,
        fastest_bps: int = MAX_RATE_BPS,
    ) -> None:
        """`least_members` is the number of members that a region's sum needs before it may cross a border."""
        self._roster = roster
        self._chunks = chunks
        self._owning = limits
        self._fastest_bps = fastest_bps
        by_region: dict[str, list[int]] = {}
        for number, participant in enumerate(roster.participants):
            by_region.setdefault(participant.region if levels > 1 else "", []).append(number)
        regions = tuple(self._region(numbers) for _, numbers in sorted(by_region.items()))
        self.root = regions[0] if len(regions) == 1 else Group(frozenset(range(len(roster.participants))), regions)
        givers = {
            region: [n for n in participants if roster.participants[n].contributes]
            for region, participants in by_region.items()
        }
        small = [region for region, participants in givers.items() if not roster.may_cross(participants, least_members)]
        self._mute = frozenset(number for region in small for number in by_region[region])
        """Seats of regions with too few members: a mean with their own updates in it could not leave the region."""
        self._paths: dict[int, tuple[Group, ...]] = {}
        self._climb(self.root, ())
        self._cycle = max(1, *(len(path[0].candidates) for path in self._paths.values()))

    def owner(self, group: Group, chunk: int, failed: Set[int]) -> int | None:
        """The first owner of a chunk in a group that is not in `failed`; None if no owner is left."""
        if group.first and group.first[chunk] not in failed:
            return group.first[chunk]
        return next((participant for participant in self._owners(group, chunk) if participant not in failed), None)

    def upstream(self, participant: int, chunk: int, failed: Set[int]) -> int | None:
        """The seat to which this seat sends its part or sum of a chunk; None if it is the root's owner itself.

        Raises:
            LookupError: every possible owner of the chunk has failed.
        """
        for group in self._paths[participant]:
            owner = self.owner(group, chunk, failed)
            if owner is not None and owner != participant:
                return owner
        if self.owner(self.root, chunk, failed) is None:
            raise LookupError("every peer that could own a chunk has failed")
        return None

    def scope(self, participant: int, chunk: int, failed: Set[int]) -> tuple[int, Group] | None:
        """The largest group in which this seat owns a chunk, and its level; None if it owns the chunk nowhere."""
        found = None
        for level, group in enumerate(self._paths[participant]):
            if self.owner(group, chunk, failed) != participant:
                break
            found = level, group
        return found

    def branch(self, participant: int, other: int) -> frozenset[int]:
        """The seats for which `other` may send to `seat`: its largest group without `seat`, or itself alone."""
        group = self._branch(participant, other)
        return frozenset((other,)) if group is None else group.participants

    def branch_owners(self, participant: int, other: int, chunk: int) -> Iterator[int]:
        """Owners that may send a chunk to `seat` for the branch of `other`: the first owner, then its heirs."""
        group = self._branch(participant, other)
        return iter(()) if group is None else self._owners(group, chunk)

    def sums_for(self, participant: int, other: int, chunk: int) -> frozenset[int]:
        """The largest group without `seat` for which `other` may own a chunk; empty if there is none.

        This can be smaller than its branch: a peer that cannot be dialled only owns chunks in a group of its own.
        """
        groups = (group for group in self._paths[other] if group not in self._paths[participant])
        return max(
            (group.participants for group in groups if other in self._owners(group, chunk)),
            key=len,
            default=frozenset(),
        )

    @cached_property
    def summing_groups(self) -> tuple[frozenset[int], ...]:
        """The seats of each group of peers that has owners."""
        return tuple(dict.fromkeys(path[0].participants for path in self._paths.values() if path[0].first))

    def neighbours(self, participant: int) -> frozenset[int]:
        """The seats in this seat's group of peers."""
        return self._paths[participant][0].participants

    def owned(self, participant: int) -> list[int]:
        """The chunks that a seat owns first in its group of peers."""
        return [chunk for chunk, owner in enumerate(self._paths[participant][0].first) if owner == participant]

    def around(self, participant: int, level: int) -> frozenset[int]:
        """The seats in this seat's group of a level."""
        return self._paths[participant][min(level, len(self._paths[participant]) - 1)].participants

    def contenders(self, participant: int) -> int:
        """How many parts on the slowest link take as long as one part from each peer of this seat's group.

        In a cohort that was sized by links, a sender has a lane to each owner, and a fast owner takes many at once.
        """
        group = self._paths[participant][0]
        if self._owning is None or len(self._paths[participant][-1].participants) <= MAX_GROUP_PEERS:
            return len(group.participants)
        participants, slowest_bps = self._roster.participants, self._owning.unknown_bps
        rate_bps = min((participants[owner].down_bps for owner in group.owned), default=0)
        return max(len(group.owned), len(group.participants) * slowest_bps // max(rate_bps, slowest_bps))

    def lane_rate_bps(self, participant: int, chunks: int) -> float | None:
        """The rate at which a lane with this many chunks, inside the seat's group of peers, ends with the others.

        None if owners are equal: then all links are used equally, and lanes need no limits.
        """
        vector_bps = self._paths[participant][0].vector_bps
        return None if vector_bps is None else vector_bps * chunks / self._chunks

    def vectors_through(self, participant: int) -> float:
        """How many encoded vectors pass a seat's link each way, for its parts and its own chunks, if no peer fails."""
        group, *above = self._paths[participant]
        if not group.owned[participant]:
            return 1.0
        owned = group.owned[participant] / self._chunks
        vectors = (1 - owned) + owned * (len(group.participants) - 1)
        for inner in above:
            # Children take turns at owning chunks. Mute children are left out as long as there are others.
            turning = [child for child in inner.children if not child.participants <= self._mute] or inner.children
            mine = next(child for child in inner.children if participant in child.participants)
            own_turns = owned / len(turning) if mine in turning else 0.0
            if inner.turns:
                own_turns = owned * len(mine.participants) / len(inner.participants)
            vectors += own_turns * sum(child.senders for child in inner.children if child is not mine)
            vectors += owned - own_turns
            owned = own_turns
        return vectors

    @cached_property
    def depth(self) -> int:
        return max(len(path) for path in self._paths.values())

    def _branch(self, participant: int, other: int) -> Group | None:
        """The largest group with `other` but without `seat`; None if both are in one group of peers."""
        mine = self._paths[participant]
        return next((group for group in reversed(self._paths[other]) if group not in mine), None)

    def _owners(self, group: Group, chunk: int) -> Iterator[int]:
        """Owners of a chunk in a group, the first and its heirs."""
        if not group.children:
            if group.first:
                yield group.first[chunk]
                place = group.candidates.index(group.first[chunk])
                heirs = group.candidates[place + 1 :] + group.candidates[:place]
                # Equal owners repeat every len(able) chunks. The quotient spreads a failed owner's chunks over its
                # heirs. A cohort's server owns all chunks, and one home PC could not inherit them.
                begin = chunk // len(group.candidates if self._owning is None else group.owned)
                for step in range(len(heirs)):
                    yield heirs[(begin + step) % len(heirs)]
            return
        # Children take turns by whole cycles of owners, so that a group's chunks are spread over all its owners.
        begin = group.turns[chunk] if group.turns else chunk // self._cycle + self._roster.round
        begin %= len(group.children)
        turned = group.children[begin:] + group.children[:begin]
        for child in sorted(turned, key=lambda child: child.participants <= self._mute) if self._mute else turned:
            yield from (owner for owner in self._owners(child, chunk) if self._roster.participants[owner].dialable)

    def _region(self, numbers: Sequence[int]) -> Group:
        count = -(-len(numbers) // MAX_GROUP_PEERS)
        if count <= 1:
            return self._peers(numbers)
        participants = self._roster.participants
        ranks = {n: hashlib.sha256(f"{self._roster.round}/{participants[n].peer}".encode()).digest() for n in numbers}
        dealt = sorted(numbers, key=lambda n: (not participants[n].dialable, ranks[n]))
        if self._owning is not None and self._owning.peer_bps:
            return self._by_links(dealt, self._owning)
        return Group(frozenset(numbers), tuple(self._peers(sorted(dealt[first::count])) for first in range(count)))

    def _by_links(self, dealt: Sequence[int], owning: OwnerLimits) -> Group:
        """A region whose cohorts are as large as their owners can carry. Seats are dealt in the given order."""
        participants = self._roster.participants
        fit, proven = self._fit(dealt)
        if not fit:
            return self._peers(sorted(dealt))

        def rate_bps(number: int) -> int:
            participant = participants[number]
            unknown_bps = cohorts.SERVER_BPS if participant.is_auxiliary and number in proven else owning.unknown_bps
            return min(participant.up_bps, participant.down_bps, self._fastest_bps) or unknown_bps

        first, second = {n: rate_bps(n) for n in proven}, {n: rate_bps(n) for n in fit if n not in proven}
        loads = cohorts.choose_owners(first, second, len(dealt), owning.peer_bps)
        teams = cohorts.form_teams(loads, len(dealt), MAX_GROUP_PEERS)
        sizes, members = [sum(team.values()) for team in teams], [list(team) for team in teams]
        others = [number for number in dealt if number not in loads]
        room = [max(1, size * len(dealt) - len(team) * sum(sizes)) for size, team in zip(sizes, teams, strict=True)]
        for number, turn in zip(others, interleave(room, len(others)), strict=True):
            members[turn].append(number)
        children = tuple(map(self._cohort, members, teams))
        if len(children) == 1:
            return children[0]
        return Group(frozenset(dealt), children, turns=tuple(interleave(sizes, self._chunks)))

    def _cohort(self, numbers: Sequence[int], team: cohorts.Loads) -> Group:
        """A team's cohort. Other proven peers in it are heirs."""
        able = tuple(sorted({*team, *self._fit(numbers)[1]}))
        turns = interleave([team.get(number, 0) for number in able], self._chunks)
        return Group(frozenset(numbers), (), able, tuple(able[turn] for turn in turns))

    def _dialable(self, numbers: Sequence[int]) -> list[int]:
        """Without refused owners, if another seat remains."""
        participants, refused = self._roster.participants, () if self._owning is None else self._owning.refused
        dialable = [number for number in numbers if participants[number].dialable]
        return [number for number in dialable if participants[number].peer not in refused] or dialable

    def _fit(self, numbers: Sequence[int]) -> tuple[list[int], list[int]]:
        """The seats that are fit to own chunks, and the proven ones among them.

        A trainer that gives nothing has no residual for the loss from quantising a mean, so it is not fit.
        """
        participants = self._roster.participants
        fit = [n for n in self._dialable(numbers) if participants[n].contributes or participants[n].is_auxiliary]
        return fit, [n for n in fit if self._owning is None or participants[n].peer not in self._owning.unproven]

    def _peers(self, numbers: Sequence[int]) -> Group:
        participants, dialable = self._roster.participants, self._dialable(numbers)
        # A peer that is alone in its group owns the group's chunks, even if it cannot be dialled.
        alone = numbers if len(numbers) == 1 else ()
        fit, proven = self._fit(numbers)
        able = tuple(proven or fit or dialable or alone)
        if not able:
            return Group(frozenset(numbers))
        rates_bps = [min(participants[number].up_bps, participants[number].down_bps) for number in able]
        weights = owner_shares(rates_bps, len(numbers), self._fastest_bps)
        if (
            self._owning is not None
            and (halves := self._owning.cap_at_half(weights, rates_bps, len(numbers))) != weights
        ):
            weights = _whole_chunks(halves, self._chunks)
        turns = interleave(weights, self._chunks)
        begin = self._roster.round
        first = tuple(able[turns[(chunk + begin) % self._chunks]] for chunk in range(self._chunks))
        vector_bps = None
        if len(set(weights)) > 1:
            known = [(weight, rate) for weight, rate in zip(weights, rates_bps, strict=True) if rate > 0]
            if self._owning is not None and self._owning.vector_bps:  # rounds by the clock go on without a straggler
                known = [(weight, rate if weight else max(rate, self._owning.unknown_bps)) for weight, rate in known]
            vector_bps = min(rate / (1 + (len(numbers) - 2) * weight / sum(weights)) for weight, rate in known)
        return Group(frozenset(numbers), (), able, first, vector_bps)

    def _climb(self, group: Group, above: tuple[Group, ...]) -> None:
        path = (group, *above)
        for child in group.children:
            self._climb(child, path)
        if not group.children:
            self._paths.update(dict.fromkeys(group.participants, path))


def owner_shares(rates_bps: Sequence[int], peers: int, fastest_bps: int = MAX_RATE_BPS) -> list[int]:
    """Integer shares of the chunks for owners with these rates (0: not known), among `peers` that send and receive.

    In proportion to their sum, the shares w minimise the largest (1 + (n - 2) w_i) / b_i. The slowest owners get none.
    The others get w_i proportional to (n - 2 + k) b_i - B, where k is the number of owners with a share, and B is the
    sum of their rates.
    """
    known = sorted(min(rate, fastest_bps) for rate in rates_bps if rate > 0)
    if not known or peers <= 2 or known[-1] * 100 <= known[0] * _SAME_PERCENT:
        return [1] * len(rates_bps)
    rates = [min(rate, fastest_bps) if rate > 0 else median_low(known) for rate in rates_bps]
    total, owning = 0, 0
    for rate in sorted(rates, reverse=True):
        if owning and (peers - 2 + owning) * rate <= total:
            break
        total, owning = total + rate, owning + 1
    return [max(0, (peers - 2 + owning) * rate - total) for rate in rates]


def _whole_chunks(halves: Sequence[int], chunks: int) -> list[int]:
    """Numbers of chunks for shares of which the largest is a half. That one is rounded down."""
    largest = halves.index(max(halves))
    rest = [0 if index == largest else share for index, share in enumerate(halves)]
    counts = Counter(interleave(rest, chunks - chunks // 2))
    return [chunks // 2 if index == largest else counts[index] for index in range(len(halves))]


def interleave(weights: Sequence[int], turns: int) -> list[int]:
    """`turns` indices in which index i comes about weights[i] / sum(weights) of the time, evenly spread."""
    total = sum(weights)
    counts = [turns * weight // total for weight in weights]
    # The remaining turns go to the largest weights, for which one more chunk costs the least time.
    by_weight = sorted(range(len(weights)), key=lambda i: (-weights[i], i))
    for index in by_weight[: turns - sum(counts)]:
        counts[index] += 1
    scale = 2**32
    places = [
        ((2 * turn + 1) * scale // (2 * count), index) for index, count in enumerate(counts) for turn in range(count)
    ]
    return [index for _, index in sorted(places)]
