"""Routes each chunk of one roster's all-reduce to its owners, and estimates the traffic that this causes.

Peers average in a tree of groups (`group_tree.py`). The peers of a region form one *leaf group*, or if they are many,
several leaf groups called *cohorts*. The regions are the children of the root. With a single region, that region's
group is the root. Secure sums in groups have those groups as their leaves instead (`grouping.py`).

A peer sends its *part* of a chunk to the owner in its leaf group, that owner sends the group's *sum* to the owner one
level up, and the root's owner computes the *result*.

In a leaf group, every chunk has a first owner, followed by *heirs* that take over in a fixed order if it fails. A
parent group takes its owners from its children, which take turns at being first. The owner of a chunk in a parent
group therefore also owns that chunk in its own child group.

Every peer computes the plan for itself, so the choice of owners uses only integer arithmetic on data that all share.
"""

from collections.abc import Iterator, Sequence, Set
from functools import cached_property
from typing import NamedTuple

from swarm.chain.roster import Roster
from swarm.identity.peer_id import PeerId
from swarm.reduce import group_tree
from swarm.reduce.group_tree import Group, GroupBuilder
from swarm.reduce.link_claims import LinkClaimLimits
from swarm.reduce.shares import MAX_RATE_BPS, OwnerLimits


class Scope(NamedTuple):
    """The largest group in which a peer owns a chunk."""

    level: int
    """The group's height in the tree, where a leaf group has 0."""
    group: Group


class ReducePlan:
    """The tree of groups for one roster, and the routes that chunks take through it.

    Args:
        roster: The round's participants, whose indices identify them here.
        chunks: The number of chunks in the vector.
        levels: 1 to treat all regions as one, or more to average within each region first.
        min_members: The number of members that a region's sum must include before it may cross a border.
        limits: Restrictions on the owners, if the run has any.
        fastest_bps: The rate at which faster links are capped.
        claim_limits: Limits on the effects of the peers' link rates, if the run has any.
        avoided: Peers that are the last choice of owner at every level.
        leaves: The peers of each leaf group, if those are not the regions.
    """

    def __init__(
        self,
        roster: Roster,
        chunks: int,
        levels: int,
        min_members: int = 1,
        limits: OwnerLimits | None = None,
        fastest_bps: int = MAX_RATE_BPS,
        claim_limits: LinkClaimLimits | None = None,
        avoided: frozenset[PeerId] = frozenset(),
        leaves: Sequence[Set[int]] = (),
    ) -> None:
        self._roster = roster
        self._avoided = frozenset(roster.index[peer] for peer in avoided if peer in roster.index)
        self._chunks = chunks
        self._limits = limits

        by_region: dict[str, list[int]] = {}
        for index, participant in enumerate(roster.participants):
            region = participant.region if levels > 1 else ""
            by_region.setdefault(region, []).append(index)

        builder = GroupBuilder(roster, chunks, limits, fastest_bps, claim_limits, avoided)
        if leaves:
            children = tuple(builder.build_leaf(sorted(leaf)) for leaf in leaves)
        else:
            children = tuple(builder.build_region(indices) for _, indices in sorted(by_region.items()))
        if len(children) == 1:
            self.root = children[0]
        else:
            self.root = Group(frozenset(range(len(roster.participants))), children)

        self._confined: set[int] = set()
        """The peers of regions with too few members. A mean that included their updates could not leave the region."""
        for indices in by_region.values():
            contributors = [index for index in indices if roster.participants[index].contributes]
            if not roster.may_cross(contributors, min_members):
                self._confined.update(indices)

        self._paths: dict[int, tuple[Group, ...]] = {}
        """For each peer, the groups from its leaf group up to the root."""
        self._record_paths(self.root, ())
        self._cycle_chunks = max(1, *(len(path[0].candidates) for path in self._paths.values()))
        """After this many chunks, every possible owner of even the largest leaf group has had its turn."""

    def _record_paths(self, group: Group, ancestors: tuple[Group, ...]) -> None:
        """Fill in `_paths` for all peers in a group."""
        path = (group, *ancestors)
        for child in group.children:
            self._record_paths(child, path)
        if not group.children:
            self._paths.update(dict.fromkeys(group.indices, path))

    # --- routes -------------------------------------------------------------------------------------------------------

    def owner(self, group: Group, chunk: int, failed: Set[int]) -> int | None:
        """Return the current owner of a chunk in a group, or None if all its possible owners are in `failed`."""
        if group.first_owners and group.first_owners[chunk] not in failed:
            return group.first_owners[chunk]
        for owner in self._owners_in_order(group, chunk):
            if owner not in failed:
                return owner
        return None

    def upstream(self, index: int, chunk: int, failed: Set[int]) -> int | None:
        """Return the owner to which a peer sends its part or sum of a chunk, or None if it is the root's owner.

        Raises:
            LookupError: Every possible owner of the chunk has failed.
        """
        for group in self._paths[index]:
            owner = self.owner(group, chunk, failed)
            if owner is not None and owner != index:
                return owner
        if self.owner(self.root, chunk, failed) is None:
            raise LookupError("every peer that could own a chunk has failed")
        return None

    def scope(self, index: int, chunk: int, failed: Set[int]) -> Scope | None:
        """Return the largest group in which a peer owns a chunk, or None if it does not own it."""
        largest = None
        for level, group in enumerate(self._paths[index]):
            if self.owner(group, chunk, failed) != index:
                break
            largest = Scope(level, group)
        return largest

    def branch(self, receiver: int, sender: int) -> frozenset[int]:
        """Return the peers on whose behalf `sender` may send to `receiver`.

        This *branch* is the largest group that contains the sender but not the receiver. If both are in the same leaf
        group, it is the sender alone.
        """
        group = self._branch_group(receiver, sender)
        if group is None:
            return frozenset((sender,))
        return group.indices

    def branch_owners(self, receiver: int, sender: int, chunk: int) -> Iterator[int]:
        """Return the owners of a chunk in the sender's branch: the first owner, and then its heirs."""
        group = self._branch_group(receiver, sender)
        if group is None:
            return iter(())
        return self._owners_in_order(group, chunk)

    def represented_by(self, receiver: int, sender: int, chunk: int) -> frozenset[int]:
        """Return the peers whose updates may be in a sum of a chunk that `sender` sends to `receiver`.

        They form the largest group without the receiver in which the sender may own the chunk, and the set is empty if
        there is no such group. It can be smaller than the sender's branch, because a peer that is not dialable owns
        chunks only in a group of its own.
        """
        groups = (group for group in self._paths[sender] if group not in self._paths[receiver])
        owned_groups = (group.indices for group in groups if sender in self._owners_in_order(group, chunk))
        return max(owned_groups, key=len, default=frozenset())

    @cached_property
    def summing_groups(self) -> tuple[frozenset[int], ...]:
        """The peers of each leaf group that has owners."""
        leaves = (path[0] for path in self._paths.values())
        return tuple(dict.fromkeys(leaf.indices for leaf in leaves if leaf.first_owners))

    @cached_property
    def depth(self) -> int:
        """The number of levels in the tree."""
        return max(len(path) for path in self._paths.values())

    def neighbours(self, index: int) -> frozenset[int]:
        """Return the peers in a peer's leaf group, including itself."""
        return self._paths[index][0].indices

    def peers_at_level(self, index: int, level: int) -> frozenset[int]:
        """Return the peers in a peer's group at a level, where 0 is its leaf group."""
        path = self._paths[index]
        return path[min(level, len(path) - 1)].indices

    def owned(self, index: int) -> list[int]:
        """Return the chunks of which a peer is the first owner in its leaf group."""
        leaf = self._paths[index][0]
        return [chunk for chunk, owner in enumerate(leaf.first_owners) if owner == index]

    def leaf_owners(self, index: int, failed: Set[int]) -> dict[int, set[int]]:
        """Return the chunks of each current owner in a peer's leaf group."""
        leaf = self._paths[index][0]
        chunks_by_owner: dict[int, set[int]] = {}
        for chunk in range(self._chunks):
            owner = self.owner(leaf, chunk, failed)
            if owner is not None:
                chunks_by_owner.setdefault(owner, set()).add(chunk)
        return chunks_by_owner

    def _branch_group(self, receiver: int, sender: int) -> Group | None:
        """Return the largest group with the sender but not the receiver, or None if they share a leaf group."""
        receiver_path = self._paths[receiver]
        for group in reversed(self._paths[sender]):
            if group not in receiver_path:
                return group
        return None

    def _owners_in_order(self, group: Group, chunk: int) -> Iterator[int]:
        """Return the first owner of a chunk in a group, followed by its heirs."""
        if group.children:
            return self._parent_owners(group, chunk)
        return self._leaf_owners(group, chunk)

    def _leaf_owners(self, leaf: Group, chunk: int) -> Iterator[int]:
        if not leaf.first_owners:
            return
        yield leaf.first_owners[chunk]

        position = leaf.candidates.index(leaf.first_owners[chunk])
        heirs = leaf.candidates[position + 1 :] + leaf.candidates[:position]
        # Equal owners take turns, so one owner's chunks are a period apart, and each of them starts at the next heir.
        # Spreading them matters most for a cohort's server, whose chunks a single home PC could not inherit.
        period = len(leaf.candidates) if self._limits is None else len(leaf.owned)
        start = chunk // period
        for step in range(len(heirs)):
            yield heirs[(start + step) % len(heirs)]

    def _parent_owners(self, parent: Group, chunk: int) -> Iterator[int]:
        # Children take turns by whole cycles of owners, so that a child's chunks are spread over all its owners.
        turn = (
            parent.first_children[chunk] if parent.first_children else chunk // self._cycle_chunks + self._roster.round
        )
        start = turn % len(parent.children)
        children = parent.children[start:] + parent.children[:start]
        if self._confined:
            # A confined region owns a chunk only as a last resort.
            children = sorted(children, key=self._is_confined)

        # An avoided peer owns chunks in its own group if it is alone there, as a member's only peer often is.
        last_choices: list[int] = []
        for child in children:
            for owner in self._owners_in_order(child, chunk):
                if not self._roster.participants[owner].dialable:
                    continue
                if owner in self._avoided:
                    last_choices.append(owner)
                else:
                    yield owner
        yield from last_choices

    def _is_confined(self, group: Group) -> bool:
        """Return whether a group lies in regions with too few members for their means to cross a border."""
        return group.indices <= self._confined

    # --- traffic ------------------------------------------------------------------------------------------------------

    def contenders(self, index: int) -> int:
        """Return how many parts the slowest link transfers while each peer of a peer's leaf group delivers one.

        This is normally the size of the group. In a cohort that was sized by its links it is less, because a fast owner
        receives many parts at once, but a sender still shares its link among its lanes to all owners.
        """
        leaf = self._paths[index][0]
        root = self._paths[index][-1]
        if self._limits is None or len(root.indices) <= group_tree.MAX_GROUP_PEERS:
            return len(leaf.indices)

        slowest_bps = self._limits.unknown_bps
        owner_bps = min((self._roster.participants[owner].down_bps for owner in leaf.owned), default=0)
        parts_at_owner = len(leaf.indices) * slowest_bps // max(owner_bps, slowest_bps)
        return max(len(leaf.owned), parts_at_owner)

    def lane_rate_bps(self, index: int, chunks: int) -> float | None:
        """Return the rate at which a lane of `chunks` chunks in a peer's leaf group finishes together with the others.

        The result is None if the owners have equal shares, because all links are then used equally without any limit.
        """
        vector_bps = self._paths[index][0].vector_bps
        if vector_bps is None:
            return None
        return vector_bps * chunks / self._chunks

    def vectors_through(self, index: int) -> float:
        """Return how many encoded vectors pass through a peer's link in each direction, provided that no peer fails."""
        leaf, *parents = self._paths[index]
        if not leaf.owned[index]:
            return 1.0

        # The peer sends the chunks that it does not own, and receives its own chunks from every neighbour.
        share = leaf.owned[index] / self._chunks
        vectors = (1 - share) + share * (len(leaf.indices) - 1)

        # At each level above, it keeps some of its chunks, and sends its sums of the remainder up.
        for parent in parents:
            own_child = next(child for child in parent.children if index in child.indices)
            kept_share = self._share_in_parent(parent, own_child, share)
            vectors += kept_share * sum(child.senders for child in parent.children if child is not own_child)
            vectors += share - kept_share
            share = kept_share
        return vectors

    def _share_in_parent(self, parent: Group, child: Group, share: float) -> float:
        """Return the share of all chunks that a peer owns in `parent`, given the share that it owns in `child`."""
        if parent.first_children:
            return share * len(child.indices) / len(parent.indices)

        # Children take equal turns, but confined ones are skipped as long as there are others.
        taking_turns = [sibling for sibling in parent.children if not self._is_confined(sibling)]
        if not taking_turns:
            return share / len(parent.children)
        return share / len(taking_turns) if child in taking_turns else 0.0
