"""Decides who recomputes which chunks, and how many an owner has to show to each of them (`reduce.verified`).

The *checkers* of a roster are its voters. In a round that tolerates no fault, all its other peers that have a member's
passport are checkers too. Other volunteers never are, because any number of strangers could then ask for inputs.

Together the voters recompute about a fifth of every owner's chunks, whatever their number. That adds about a tenth to
the upload, and exposes an owner that forges one chunk a round within 20 rounds in nearly all cases
(`make lab NAME=forgeries`). Only a committee of a large run checks less, because its links could not carry more.

That fifth is divided among the members by what their links can carry, so that a server makes up for a home PC. No
member counts for more than one that could check it all alone, so neither many peers nor a false link rate let it take
over the checks. Checkers without a vote cannot refuse a value, so they take no part of it, and add a little instead.

Each checker draws its sample from a secret of its own, so no owner can know it, and no shared randomness is needed.
"""

import math
from collections import defaultdict
from collections.abc import Iterable
from functools import cached_property

import blake3

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.charter.sizes import CHECKED_SHARE
from swarm.reduce.input_lists import may_read_parts
from swarm.reduce.plan import ReducePlan

MIN_SAMPLE_BYTES = 32 * 1024
"""A checker may always fetch this much in a round, because less would save nothing. Tiny models are checked whole."""
_NON_VOTERS_SHARE = 0.25
"""Checkers without a vote together add this share of the voters' checks. They do all checks if no voter can."""
_DOWNLOAD_SHARE = 0.05
"""A checker's sample takes its downlink at most this share of a timed round."""
_AFFORDABLE_UPDATES = 2
"""A sample as large as this many updates is affordable whatever the link's rate and the round's length."""
_EXTRA_CHUNKS = 3
"""How many chunks a checker may ask one owner for beyond its sample: inherited ones, and suspicious ones."""


class Sampling:
    """The rates at which the checkers in one roster check its owners. Every peer computes the same ones."""

    def __init__(self, run: Run, roster: Roster, plan: ReducePlan, voter_set: VoterSet) -> None:
        self._run = run
        self._roster = roster
        self._plan = plan
        self._member_of = _members_of_checkers(roster, voter_set)
        self.checkers = frozenset(self._member_of)
        """The indices of the checkers."""
        self._voters = frozenset(index for index in self.checkers if roster.peers[index] in voter_set.peers)
        self._shares: dict[int, dict[int, float]] = {}

    def rate(self, checker: int, owner: int) -> float:
        """Return the share of an owner's chunks that a checker recomputes."""
        if owner not in self._shares:
            self._shares[owner] = self._divide_checks(owner)
        shares = self._shares[owner]
        # With several levels, an owner checks the sums that have gone into its own results, as often as any other does.
        share = 1 / max(1, len(shares)) if checker == owner else shares.get(checker, 0.0)
        all_parts_bytes = self._run.part_bytes_total * len(self._roster.participants)
        return min(1.0, max(CHECKED_SHARE * share, MIN_SAMPLE_BYTES / all_parts_bytes))

    def _divide_checks(self, owner: int) -> dict[int, float]:
        """Return each checker's share of `CHECKED_SHARE` for an owner."""
        shares = self._divide_among(self._voters, owner)
        non_voters_total = _NON_VOTERS_SHARE if shares else 1.0
        for index, share in self._divide_among(self.checkers - self._voters, owner).items():
            shares[index] = non_voters_total * share
        return shares

    def _divide_among(self, checkers: frozenset[int], owner: int) -> dict[int, float]:
        """Return shares that sum to 1, if any checker may read an owner's parts. Its own member is the last resort."""
        readers_by_member = defaultdict[str, list[int]](list)
        for index in sorted(checkers - {owner}):
            if may_read_parts(self._run, self._roster, index, owner):
                readers_by_member[self._member_of[index]].append(index)
        if owner in self._member_of and len(readers_by_member) > 1:
            readers_by_member.pop(self._member_of[owner], None)

        all_checked_chunks = CHECKED_SHARE * self._run.grid.chunks
        weights: dict[int, float] = {}
        for readers in readers_by_member.values():
            members_chunks = sum(self._affordable_chunks[index] for index in readers)
            for index in readers:
                weights[index] = self._affordable_chunks[index] / max(members_chunks, all_checked_chunks)
        total_weight = sum(weights.values())
        return {index: weight / total_weight for index, weight in weights.items()}

    def quota(self, checker: int, owner: int) -> int:
        """Return for how many chunks a checker may get an owner's inputs. This bounds what a curious one can read."""
        return math.ceil(self.rate(checker, owner) * len(self._plan.owned(owner))) + _EXTRA_CHUNKS

    def draw(self, checker: int, secret: bytes) -> frozenset[int]:
        """Return a checker's sample, which has its share of each owner's chunks."""
        chunks_by_owner: dict[int, list[int]] = {}
        for chunk in range(self._run.grid.chunks):
            owner = self._owner_to_check(checker, chunk)
            # With several levels, even the checker's own chunks have other owners below it.
            if owner is not None and (owner != checker or self._plan.depth > 1):
                chunks_by_owner.setdefault(owner, []).append(chunk)

        wanted_chunks = sum(self.rate(checker, owner) * len(chunks) for owner, chunks in chunks_by_owner.items())
        affordable_share = min(1.0, self._affordable_chunks[checker] / wanted_chunks) if wanted_chunks else 1.0

        sample: set[int] = set()
        for owner, chunks in chunks_by_owner.items():
            # Rounding at random keeps the rate even for an owner with very few chunks.
            expected_count = affordable_share * self.rate(checker, owner) * len(chunks)
            count = math.floor(expected_count + _uniform(secret, f"count/{owner}"))
            sample.update(shuffled(chunks, secret)[:count])
        return frozenset(sample)

    @cached_property
    def _affordable_chunks(self) -> dict[int, float]:
        return {checker: self._count_affordable_chunks(checker) for checker in self._member_of}

    def _count_affordable_chunks(self, checker: int) -> float:
        """Return how many chunks a checker can recompute without delaying the round.

        A check needs that chunk of every update. A committee's voters do not multiply with the trainers, so in a large
        run their full share would be many updates' worth.
        """
        run = self._run
        roster = self._roster
        budget_bytes = max_sample_bytes(run, roster.participants[checker].down_bps)
        contributors = roster.contributors(roster.update_bitmap)
        readable_updates = sum(may_read_parts(run, roster, checker, index) for index in contributors)
        return run.grid.chunks * budget_bytes / (run.part_bytes_total * max(1, readable_updates))

    def _owner_to_check(self, checker: int, chunk: int) -> int | None:
        """Return the owner of a chunk's result, or if the checker may not read its parts, its own group's."""
        root_owner = self._plan.owner(self._plan.root, chunk, frozenset())
        if root_owner is None or may_read_parts(self._run, self._roster, checker, root_owner):
            return root_owner
        upstream = self._plan.upstream(checker, chunk, frozenset())
        return upstream if upstream in self._plan.neighbours(checker) else checker


def max_sample_bytes(run: Run, down_bps: float) -> float:
    """Return how much a checker with this downlink fetches in a round at most. `run` has that round's fragment."""
    round_bytes = down_bps / 8 * run.charter.training.round_seconds
    return max(_DOWNLOAD_SHARE * round_bytes, _AFFORDABLE_UPDATES * run.part_bytes_total, MIN_SAMPLE_BYTES)


def _members_of_checkers(roster: Roster, voter_set: VoterSet) -> dict[int, str]:
    """Return the member of each checker, by its index. In a committee, each voter counts as a member of its own."""
    member_of_voter = dict(voter_set.members)
    member_of: dict[int, str] = {}
    for index, participant in enumerate(roster.participants):
        if participant.peer in voter_set.peers:
            member_of[index] = member_of_voter.get(participant.peer, participant.peer)
        elif voter_set.rule.trusts(participant.member):
            member_of[index] = participant.member
    return member_of


def shuffled(chunks: Iterable[int], secret: bytes) -> list[int]:
    """Return chunks in an order that nobody can predict without the secret."""
    return sorted(chunks, key=lambda chunk: _uniform(secret, f"chunk/{chunk}"))


def _uniform(secret: bytes, purpose: str) -> float:
    """Return a pseudo-random number from 0 up to, but not including, 1."""
    digest = blake3.blake3(secret + purpose.encode()).digest(length=6)
    return int.from_bytes(digest) / 2**48
