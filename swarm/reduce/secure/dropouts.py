"""Lets a masking group agree on who has dropped out of its sum, without doing any I/O.

The masks cancel only if every chunk has the parts of the same peers, so the peers cannot each go by what they observe.
They report to a *coordinator*, one of the group's owners, and only it declares peers *missing*. A missing peer is not
in the sum, and its chunks go to their heirs. Once all remaining owners have all remaining parts, the coordinator makes
its list final. If it is itself lost before that, the next one takes over.

Only progress depends on the coordinator. Whatever it says, each peer signs at most one list (`phases.py`).

Peers are identified by their indices in the roster.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import chain, zip_longest

from swarm.chain.roster import Roster
from swarm.reduce.grouping import count_members
from swarm.reduce.plan import ReducePlan

_COORDINATORS = 3
"""The number of owners that may coordinate, one after the other."""


@dataclass(frozen=True)
class Report:
    """What one peer tells the coordinators, and the peers that are declared missing."""

    missing: frozenset[int]
    """The peers that it knows to be declared missing."""
    lost: frozenset[int]
    """The peers that it has itself given up on."""
    has_all_parts: bool
    """Whether it has all other parts of the chunks that it owns, now that those in `missing` own none."""

    @property
    def rank(self) -> tuple[int, int, bool]:
        """A key that grows with each report of one peer. Two lanes may deliver them in any order."""
        return len(self.missing), len(self.lost), self.has_all_parts


@dataclass(frozen=True)
class Decision:
    """What a coordinator tells its group."""

    missing: frozenset[int] = frozenset()
    is_final: bool = False


class Dropouts:
    """One peer's view of who has dropped out of its group. Call `review` after any of the `note_` methods."""

    def __init__(self, roster: Roster, plan: ReducePlan, index: int, contributors: frozenset[int]) -> None:
        self._roster = roster
        self._plan = plan
        self._index = index
        self._contributors = contributors
        self._leader = roster.index.get(roster.ballot.leader)
        self._turn = roster.round + roster.ballot.attempt

        self.decision = Decision()
        self.lost = frozenset[int]()
        self._chunks_by_owner = plan.leaf_owners(index, failed=frozenset())
        self._received = defaultdict[int, set[int]](set)
        """For each sender, the chunks of which this peer has its part."""
        self._reports: dict[int, Report] = {}
        self._decisions: dict[int, Decision] = {}
        """The latest decision of each coordinator. It may arrive before this peer has lost the previous one."""
        self._disputed_before: set[str] = set()
        self.coordinators = self._order_coordinators()

    def _order_coordinators(self) -> tuple[int, ...]:
        """Return the owners that may coordinate. The leader is first, because its loss ends the attempt anyway."""
        # A coordinator can leave members out, so parties take turns, however many owners they have.
        parties = _rotated(self._roster.by_party(sorted(self._chunks_by_owner)), self._turn)
        by_rank = zip_longest(*(_rotated(owners, self._turn) for owners in parties))
        owners = [owner for owner in chain.from_iterable(by_rank) if owner is not None]
        leader_first = sorted(owners, key=lambda owner: owner != self._leader)
        return tuple(leader_first[:_COORDINATORS])

    @property
    def coordinator(self) -> int | None:
        """The peer that coordinates now, or None if all that could are gone."""
        gone = self.lost | self.decision.missing
        return next((index for index in self.coordinators if index not in gone), None)

    @property
    def late_senders(self) -> frozenset[int]:
        """The contributors from which this peer still needs parts."""
        senders = self._contributors - self.decision.missing - {self._index}
        return frozenset(sender for sender in senders if not self.has_parts_of(sender))

    @property
    def report(self) -> Report:
        """This peer's current report."""
        return Report(self.decision.missing, self.lost, has_all_parts=not self.late_senders)

    @property
    def members_reporting_it_missing(self) -> int:
        """How many members say that this peer is declared missing."""
        authors = [author for author, report in self._reports.items() if self._index in report.missing]
        return count_members(self._roster, authors)

    @property
    def is_reported_missing(self) -> bool:
        """Whether two members say that this peer is declared missing. One alone could be lying."""
        return self.members_reporting_it_missing >= 2

    def has_parts_of(self, sender: int) -> bool:
        """Return whether this peer has a sender's parts of all the chunks that it owns."""
        return self._chunks_by_owner.get(self._index, frozenset[int]()) <= self._received[sender]

    def note_part(self, sender: int, chunk: int) -> None:
        """Note that this peer has a sender's part of a chunk."""
        self._received[sender].add(chunk)

    def note_lost(self, indices: Iterable[int]) -> None:
        """Note that this peer has given up on some others."""
        self.lost = self.lost.union(indices)

    def note_report(self, author: int, report: Report) -> None:
        """Keep another peer's report, unless a later one has arrived."""
        if author not in self._reports or report.rank > self._reports[author].rank:
            self._reports[author] = report

    def note_decision(self, author: int, decision: Decision) -> None:
        """Keep a coordinator's decision, unless a later one has arrived."""
        earlier = self._decisions.get(author, Decision())
        if not earlier.is_final and len(decision.missing) >= len(earlier.missing):
            self._decisions[author] = decision

    def review(self, *, is_overdue: bool = False) -> None:
        """Follow the coordinator's decision, or as the coordinator make one.

        Args:
            is_overdue: Whether the deadline for parts has passed, so that the coordinator waits for no more reports.
        """
        for author in self.coordinators:
            decision = self._decisions.get(author)
            if decision is not None and author not in self.decision.missing:
                self._adopt(decision)
            if author == self.coordinator:
                break

        while self.coordinator == self._index and not self.decision.is_final:
            decision = self._decide(is_overdue=is_overdue)
            if decision == self.decision:
                break
            self._adopt(decision)
            is_overdue = False  # the heirs of a missing owner need time for its chunks

    def _adopt(self, decision: Decision) -> None:
        if self.decision.is_final:
            return
        # All peers must sign the same list, so a final one replaces whatever an earlier coordinator has said.
        missing = decision.missing if decision.is_final else decision.missing | self.decision.missing
        if missing != self.decision.missing:
            self._chunks_by_owner = self._plan.leaf_owners(self._index, failed=missing)
        self.decision = Decision(missing, decision.is_final)

    # --- as the coordinator -------------------------------------------------------------------------------------------

    def _decide(self, *, is_overdue: bool) -> Decision:
        missing = self.decision.missing
        disputes = self._disputes(missing)
        gone = (self.lost | self._agreed_losses(disputes)) - missing
        if gone:
            return Decision(missing | gone)

        unready = {owner for owner in self._chunks_by_owner if not self._is_ready(owner)}
        if unready and not is_overdue:
            return self.decision
        if not disputes:
            return Decision(missing | (unready - {self._index}), is_final=not unready)

        while disputes:
            missing |= self._choose_to_drop(disputes)
            disputes = self._disputes(missing)
        return Decision(missing)

    def _is_ready(self, owner: int) -> bool:
        report = self.report if owner == self._index else self._reports.get(owner)
        return report is not None and report.has_all_parts and report.missing == self.decision.missing

    def _disputes(self, missing: frozenset[int]) -> list[tuple[int, int]]:
        """Return each complaint between two peers that the sum needs, as its author and the peer that it has lost."""
        needed = (self._contributors | self._chunks_by_owner.keys()) - missing
        reports = [(author, report) for author, report in self._reports.items() if author in needed]
        return [(author, lost) for author, report in reports for lost in report.lost & needed]

    def _agreed_losses(self, disputes: list[tuple[int, int]]) -> set[int]:
        """Return the peers that two members have lost, and those that have lost this coordinator."""
        complaining_members = defaultdict[int, set[str]](set)
        for author, lost in disputes:
            complaining_members[lost].add(self._roster.participants[author].member)

        lost_by_two = {lost for lost, members in complaining_members.items() if len(members) >= 2}
        cut_off = {author for author, lost in disputes if lost == self._index}
        return (lost_by_two | cut_off) - {self._index}

    def _choose_to_drop(self, disputes: list[tuple[int, int]]) -> set[int]:
        """Return the disputing peers of the party that is in the most disputes with others (`swarm.chain.roster`).

        Nobody can tell which of two parties is at fault. Attempts therefore alternate between them, so that a faulty
        one cannot keep an honest one out for good, and no party wins twice in one attempt.
        """
        party_of = self._roster.parties
        between_parties = {(party_of[author], party_of[lost]) for author, lost in disputes}
        counts = Counter(chain.from_iterable(between_parties))
        disputing_peers = defaultdict[str, set[int]](set)
        for index in chain.from_iterable(disputes):
            disputing_peers[party_of[index]].add(index)
        dispensable = {party: peers - {self._index, self._leader} for party, peers in disputing_peers.items()}

        def rank(party: str) -> tuple[bool, int, bool]:
            return bool(dispensable[party]), counts[party], party in self._disputed_before

        # Of equally ranked parties, `max` returns the first, so reversing the order makes them alternate.
        is_odd_turn = self._turn % 2 == 1
        candidates = sorted(counts, reverse=is_odd_turn)
        dropped = max(candidates, key=rank)
        self._disputed_before.update(chain.from_iterable(pair for pair in between_parties if dropped in pair))
        return dispensable[dropped] or disputing_peers[dropped]


def _rotated[T](items: list[T], turn: int) -> list[T]:
    start = turn % len(items)
    return items[start:] + items[:start]
