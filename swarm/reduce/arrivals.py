"""Times the frames that reach an owner, to adapt the next deadline and to find peers whose links are too slow.

`Reduction` reports every *part* (a chunk of one update) and *sum* (a group's mean of a chunk) to its `Arrivals`. If
rounds are due by the clock, it also asks regularly whether a sender, or this peer itself, is holding the round up.
Afterwards, the round's deadlines learn from `deadline_sample_s`.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Set
from contextlib import contextmanager

from swarm import events
from swarm.clock import monotonic_s
from swarm.net import wire
from swarm.reduce.attempt import Attempt, UpwardFrame

_STRAGGLER_GRACE_S = 20.0
"""How long any sender may hold an owner up, however little it has sent."""


class Arrivals:
    """The arrival times of parts and sums at one peer in one attempt."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._began_s = monotonic_s()
        self._held_back_s: defaultdict[int, float] = defaultdict(float)
        """For each sender, how long this peer stopped reading from it because other chunks had to be closed first."""
        if attempt.run.charter.training.due == "seconds" and attempt.run.secure is None:
            straggler_grace_s, self._own_limit_s = _STRAGGLER_GRACE_S, attempt.limit_s
        else:  # Rounds of fixed work and secure sums never leave a slow peer behind.
            straggler_grace_s, self._own_limit_s = math.inf, math.inf
        self._stragglers = StragglerDetector(self._allowed_part_s, straggler_grace_s)
        self._slowest_s: float | None = None
        """The longest time that a part or sum has taken to arrive."""
        self.took_s: float | None = None
        """The time until the last result arrived, or None while a result is missing."""

    @contextmanager
    def receiving(self, sender: int, chunk: int, frame: UpwardFrame) -> Generator[None]:
        """Record a frame's arrival. The time that it then waits in the `with` block is not charged to its sender."""
        arrived_s = monotonic_s()
        plan = self._attempt.plan
        own_index = self._attempt.index
        self._stragglers.parts_received[sender] += 1 if isinstance(frame, wire.Part) else 0

        # Time only the frames for which this peer is the first choice of owner. Any other frame first went to an owner
        # that failed, so its time says nothing about the link.
        if not isinstance(frame, wire.GetReduced) and plan.upstream(sender, chunk, frozenset()) == own_index:
            elapsed_s = arrived_s - self._began_s - self._held_back_s[sender]
            if isinstance(frame, wire.Sum) and not self._has_all(frame.contributors, plan.branch(own_index, sender)):
                # The sender of an incomplete sum may have waited until its own deadline.
                elapsed_s -= self._attempt.closes_after_s(plan.depth - 2)
            self._slowest_s = max(self._slowest_s or 0.0, elapsed_s)

        try:
            yield
        finally:
            self._held_back_s[sender] += monotonic_s() - arrived_s

    @property
    def deadline_sample_s(self) -> float | None:
        """The duration from which the next deadline should learn, or None if there is none.

        If every result includes all contributors, this is the time until the last result. Otherwise this peer waited
        for a missing peer, perhaps in vain, and learning from that wait would lengthen the deadline round after round.
        In that case only the parts and sums that did arrive count, up to the start of the next attempt. A silent peer
        therefore changes nothing, whereas the late parts of a peer whose link has slowed down move the deadline.
        """
        attempt = self._attempt
        if self.took_s is None:
            return None

        everybody = frozenset(range(len(attempt.roster.participants)))
        bitmaps = {attempt.results[chunk].contributors for chunk in range(attempt.run.grid.chunks)}
        if not attempt.failed and all(self._has_all(bitmap, everybody) for bitmap in bitmaps):
            return self.took_s
        return self._slowest_s

    def find_stragglers(self, awaited: Set[int]) -> list[int]:
        """Return the awaited senders that the round should continue without, and warn about each of them."""
        attempt = self._attempt
        roster = attempt.roster
        # After an owner has failed, the parts for its substitute are late through no fault of their senders.
        if attempt.failed:
            return []

        stragglers = self._stragglers.find(awaited & attempt.plan.neighbours(attempt.index))
        if not stragglers:
            return []

        remaining = frozenset(
            index
            for index, participant in enumerate(roster.participants)
            if participant.contributes and index not in stragglers
        )
        if not roster.may_cross(remaining, attempt.run.min_members):
            return []

        for index in stragglers:
            short_id = roster.peers[index][-8:]
            text = f"round {roster.round} continues without …{short_id}: its link is too slow for this run"
            attempt.sink(events.Note(text=text, is_warning=True))
        return stragglers

    def is_holding_up(self) -> bool:
        """Return whether this owner or leader is past its deadline, and a much faster owner has continued without it.

        Senders cannot tell a slow owner from one that is waiting for others, so the owner itself has to step aside.
        """
        attempt = self._attempt
        roster = attempt.roster
        if attempt.results.are_complete or monotonic_s() - self._began_s < self._own_limit_s:
            return False

        is_owner = attempt.plan.vectors_through(attempt.index) > 1  # it transfers more than just its own update
        is_leader = roster.peers[attempt.index] == roster.ballot.leader
        if not (is_owner or is_leader) or attempt.delivery.contribution is None:
            return False

        contributor_count = sum(1 for participant in roster.participants if participant.contributes)
        for bitmap in self._bitmaps_from_faster_owners():
            counted = roster.contributors(bitmap)
            if attempt.index not in counted and 2 * len(counted) > contributor_count:
                return True
        return False

    def _bitmaps_from_faster_owners(self) -> set[bytes]:
        """Return the contributors of the results so far whose owners are more than twice as fast as this peer."""
        attempt = self._attempt
        participants = attempt.roster.participants
        bitmaps: set[bytes] = set()
        for chunk in range(attempt.run.grid.chunks):
            if chunk not in attempt.results:
                continue
            try:
                owner = attempt.upstream(chunk)
            except LookupError:
                continue  # all its owners have failed since the result came
            if owner is not None and participants[owner].down_bps > 2 * participants[attempt.index].up_bps:
                bitmaps.add(attempt.results[chunk].contributors)
        return bitmaps

    def _allowed_part_s(self, sender: int) -> float:
        """Return how long each of a sender's parts for this owner may take.

        Together they may take half a round, or their time at half the rate of the charter's slowest link if longer.
        """
        run = self._attempt.run
        plan = self._attempt.plan
        owners = [plan.upstream(sender, chunk, frozenset()) for chunk in range(run.grid.chunks)]
        part_count = owners.count(self._attempt.index)
        total_s = max(run.charter.training.round_seconds / 2, 2 * run.vector_transfer_s * plan.vectors_through(sender))
        return total_s / max(1, part_count)

    def _has_all(self, bitmap: bytes, indices: frozenset[int]) -> bool:
        """Return whether a bitmap includes every contributor among `indices`."""
        roster = self._attempt.roster
        expected = {index for index in indices if roster.participants[index].contributes}
        return expected <= set(roster.contributors(bitmap))


class StragglerDetector:
    """Finds the senders that hold an owner up for longer than their parts may take.

    A deadline cannot do this, because it allows for the busiest link and adapts to the very rounds that a straggler has
    prolonged. `allowed_part_s` returns the time that each part of a given sender may take.
    """

    def __init__(self, allowed_part_s: Callable[[int], float], grace_s: float) -> None:
        self._grace_s = grace_s
        self._allowed_part_s = allowed_part_s
        self.parts_received: Counter[int] = Counter()
        """For each sender from which any frame has arrived, the number of parts among them."""
        self._delay_s: dict[int, float] = {}
        """For each sender, how long it has held the owner up."""
        self._checked_s = monotonic_s()

    def find(self, awaited: Set[int]) -> list[int]:
        """Return the stragglers among the senders that the owner is waiting for. Call this every few seconds."""
        previous_s = self._checked_s
        self._checked_s = monotonic_s()

        # Time counts only while at least half of the senders are ahead, so an owner's own slow link blames nobody.
        awaited_progress = max((self.parts_received[sender] for sender in awaited), default=0)
        senders_ahead = sum(1 for count in self.parts_received.values() if count > awaited_progress)
        if senders_ahead < len(awaited):
            return []

        stragglers: list[int] = []
        for sender in sorted(awaited):
            delay_s = self._delay_s.get(sender, 0.0) + self._checked_s - previous_s
            self._delay_s[sender] = delay_s
            if delay_s <= self._grace_s:
                continue
            allowed_s = (self.parts_received[sender] + 1) * self._allowed_part_s(sender)
            if delay_s - self._grace_s > allowed_s:
                stragglers.append(sender)
        return stragglers
