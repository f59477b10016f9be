"""Tests that a secure sum reveals to a coalition of members only the sum of the other members' updates.

An update is a vector of integer *codes*. Each member sends every chunk of it, weighted and masked, as a *part* to the
member that owns this chunk. *Pairwise masks* cancel in the sum of all parts, while a *self-mask* stays until its member
reveals it. A coalition's *view* is everything that its members see together.

The proof is by construction. For each coalition of at most n - 2 members, the tests build two different sets of honest
updates with the same sum, and equally likely masks under which the coalition sees identical bytes for both. It
therefore cannot tell them apart. Masks come from a `MaskTable`, so choosing other masks means using another table.

The counter-examples at the end each remove one protection, and compute the victim's update from the coalition's view.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import combinations

import numpy as np
import pytest

from swarm.vector import masks
from swarm.vector.secure_codes import Uint16Vector

CHUNK_ELEMENTS = 6
WEIGHT_BY_MEMBER = (1, 2, 1, 3, 1)
FOUR_MEMBERS = (0, 1, 2, 3)
CURIOUS_OWNER = 0
"""The member that tries to read another's update in the counter-examples. It owns the chunk with the same number."""

Updates = dict[int, Uint16Vector]
"""The codes of each member. For simplicity, a member has the same codes in every chunk."""
View = dict[str, bytes]
"""The vectors that a coalition sees, by a label such as "part 2 of chunk 0"."""


@dataclass
class MaskTable:
    """A stand-in for the cipher that expands a key into a mask, in which a test can choose the mask of any key."""

    seed: int
    mask_by_key: dict[bytes, Uint16Vector] = field(default_factory=dict[bytes, Uint16Vector])

    def get_mask(self, key: bytes, elements: int = CHUNK_ELEMENTS) -> Uint16Vector:
        """Return the mask of a key, which is drawn at random when it is first needed."""
        if key not in self.mask_by_key:
            random = np.random.default_rng(int.from_bytes(key, "little") + 1000 * self.seed)
            self.mask_by_key[key] = random.integers(0, 2**16, elements).astype(np.uint16)
        return self.mask_by_key[key]

    def shift_masks(self, keys: Iterable[bytes], offset: Uint16Vector) -> MaskTable:
        """Return a copy with `offset` added to the masks of these keys. Masks are uniform, so it is just as likely."""
        shifted = MaskTable(self.seed, dict(self.mask_by_key))
        for key in keys:
            shifted.mask_by_key[key] = self.get_mask(key) + offset
        return shifted


@dataclass(frozen=True)
class Attempt:
    """One attempt at a secure sum, in which member j owns chunk j."""

    members: tuple[int, ...]
    number: int = 0
    """Part of every key, so that attempts with different numbers share no mask."""
    reveals_self_masks: bool = True
    has_pairwise_masks: bool = True
    has_self_masks: bool = True

    def pairwise_key(self, chunk: int, member: int, partner: int) -> bytes:
        # The first byte keeps pairwise keys apart from those of self-masks.
        return bytes([1, self.number, chunk, min(member, partner), max(member, partner)])

    def self_mask_key(self, chunk: int, member: int) -> bytes:
        return bytes([2, self.number, chunk, member, 0])

    def mask_part(self, codes: Uint16Vector, member: int, chunk: int, table: MaskTable) -> Uint16Vector:
        """Return the weighted and masked part that a member sends to the owner of a chunk."""
        self_mask_key = self.self_mask_key(chunk, member)
        pairwise_keys: dict[int, bytes] = {}
        if self.has_pairwise_masks:
            partners = [partner for partner in self.members if partner != member]
            pairwise_keys = {partner: self.pairwise_key(chunk, member, partner) for partner in partners}

        def get_mask(key: bytes, elements: int) -> Uint16Vector:
            if key == self_mask_key and not self.has_self_masks:
                return np.zeros(elements, np.uint16)
            return table.get_mask(key, elements)

        weight = WEIGHT_BY_MEMBER[member]
        return masks.mask(codes.copy(), weight, index=member, pairs=pairwise_keys, own=self_mask_key, stream=get_mask)

    def compute_result(self, updates: Updates, chunk: int, table: MaskTable) -> Uint16Vector:
        """Add up the parts of a chunk and remove their self-masks, as the chunk's owner does."""
        masked_sum = add_up(self.mask_part(updates[member], member, chunk, table) for member in self.members)
        self_mask_keys: dict[int, bytes] = {}
        if self.has_self_masks:
            self_mask_keys = {member: self.self_mask_key(chunk, member) for member in self.members}
        return masks.unmask(masked_sum, self_mask_keys, stream=table.get_mask)

    def collect_view(self, updates: Updates, coalition: Sequence[int], table: MaskTable) -> View:
        """Return all that a coalition sees: the parts of its own chunks, the masks that it knows, and the results."""
        vectors: dict[str, Uint16Vector] = {}
        for chunk in self.members:
            for member in self.members:
                if chunk in coalition:
                    vectors[f"part {member} of chunk {chunk}"] = self.mask_part(updates[member], member, chunk, table)
                if self.reveals_self_masks or member in coalition:
                    key = self.self_mask_key(chunk, member)
                    vectors[f"self-mask {member} of chunk {chunk}"] = table.get_mask(key)
                for partner in set(coalition) - {member}:
                    key = self.pairwise_key(chunk, member, partner)
                    vectors[f"pairwise mask {member}-{partner} of chunk {chunk}"] = table.get_mask(key)
            if self.reveals_self_masks:
                vectors[f"result of chunk {chunk}"] = self.compute_result(updates, chunk, table)
        return {label: vector.tobytes() for label, vector in vectors.items()}


def add_up(vectors: Iterable[Uint16Vector]) -> Uint16Vector:
    """Return the sum modulo 2**16."""
    total = np.zeros(CHUNK_ELEMENTS, np.uint16)
    for vector in vectors:
        masks.add(total, vector)
    return total


def read_vector(view: View, label: str) -> Uint16Vector:
    return np.frombuffer(view[label], np.uint16)


def draw_updates(members: Sequence[int], *, seed: int) -> Updates:
    """Return random codes of 8 bits for each member."""
    random = np.random.default_rng(seed)
    return {member: random.integers(0, 2**8, CHUNK_ELEMENTS).astype(np.uint16) for member in members}


def weigh_update(updates: Updates, member: int) -> Uint16Vector:
    """Return a member's codes times its weight, which is what it adds to the sum."""
    return np.uint16(WEIGHT_BY_MEMBER[member]) * updates[member]


def list_coalitions(members: Sequence[int]) -> list[tuple[int, ...]]:
    """Return every coalition that leaves at least two members honest, including the empty one."""
    max_size = len(members) - 2
    coalitions: list[tuple[int, ...]] = []
    for size in range(max_size + 1):
        coalitions.extend(combinations(members, size))
    return coalitions


def redistribute(updates: Updates, *, gainer: int, loser: int) -> Updates:
    """Return other updates with the same weighted sum, in which one member has more and another has less."""
    step = np.arange(1, CHUNK_ELEMENTS + 1).astype(np.uint16)
    # Each moves by the other's weight, so that the two weighted changes cancel.
    return updates | {
        gainer: updates[gainer] + np.uint16(WEIGHT_BY_MEMBER[loser]) * step,
        loser: updates[loser] - np.uint16(WEIGHT_BY_MEMBER[gainer]) * step,
    }


@pytest.mark.parametrize("member_count", [3, 4, 5])
def test_coalition_that_excludes_two_members_learns_only_the_sum(member_count: int) -> None:
    members = tuple(range(member_count))
    attempt = Attempt(members)
    updates = draw_updates(members, seed=member_count)

    for coalition in list_coalitions(members):
        honest_members = [member for member in members if member not in coalition]
        for gainer, loser in combinations(honest_members, 2):
            table = MaskTable(seed=1)
            view = attempt.collect_view(updates, coalition, table)

            other_updates = redistribute(updates, gainer=gainer, loser=loser)
            # The pair's mask absorbs the change, since the gainer (the lower index) adds it and the loser subtracts it.
            offset = weigh_update(updates, gainer) - weigh_update(other_updates, gainer)
            pairwise_keys = [attempt.pairwise_key(chunk, gainer, loser) for chunk in members]
            other_table = table.shift_masks(pairwise_keys, offset)

            assert (other_updates[gainer] != updates[gainer]).any()
            assert attempt.collect_view(other_updates, coalition, other_table) == view


@pytest.mark.parametrize("member_count", [4, 5])
def test_false_dropout_claim_reveals_nothing_about_the_victims_update(member_count: int) -> None:
    """The first attempt fails before any self-mask is revealed, and the retry sums all updates but the victim's."""
    members = tuple(range(member_count))
    updates = draw_updates(members, seed=member_count)
    failed_attempt = Attempt(members, number=0, reveals_self_masks=False)

    for coalition in list_coalitions(members):
        honest_members = [member for member in members if member not in coalition]
        if len(honest_members) < 3:
            continue  # Without the victim, the retry would have only one honest member.
        victim = honest_members[0]
        retry = Attempt(tuple(member for member in members if member != victim), number=1)
        table = MaskTable(seed=2)
        view_of_failure = failed_attempt.collect_view(updates, coalition, table)
        view_of_retry = retry.collect_view(updates, coalition, table)

        # The victim's self-mask is never revealed, so it can absorb any change of the update, such as adding 77.
        other_updates = updates | {victim: updates[victim] + np.uint16(77)}
        offset = weigh_update(updates, victim) - weigh_update(other_updates, victim)
        self_mask_keys = [failed_attempt.self_mask_key(chunk, victim) for chunk in members]
        other_table = table.shift_masks(self_mask_keys, offset)

        assert failed_attempt.collect_view(other_updates, coalition, other_table) == view_of_failure
        assert retry.collect_view(other_updates, coalition, other_table) == view_of_retry


def test_without_self_masks_a_false_dropout_claim_gives_the_victims_update_away() -> None:
    victim = 3
    updates = draw_updates(FOUR_MEMBERS, seed=4)
    table = MaskTable(seed=3)
    failed_attempt = Attempt(FOUR_MEMBERS, number=0, reveals_self_masks=False, has_self_masks=False)
    retry_without_victim = Attempt(members=(0, 1, 2), number=1, has_self_masks=False)

    view = failed_attempt.collect_view(updates, coalition=[CURIOUS_OWNER], table=table)
    sum_of_all = add_up(read_vector(view, f"part {member} of chunk {CURIOUS_OWNER}") for member in FOUR_MEMBERS)
    sum_without_victim = retry_without_victim.compute_result(updates, chunk=CURIOUS_OWNER, table=table)

    assert np.array_equal(sum_of_all - sum_without_victim, weigh_update(updates, victim))


def test_without_pairwise_masks_an_owner_reads_a_part_once_self_masks_are_revealed() -> None:
    victim = 2
    updates = draw_updates(FOUR_MEMBERS, seed=5)
    attempt = Attempt(FOUR_MEMBERS, has_pairwise_masks=False)

    view = attempt.collect_view(updates, coalition=[CURIOUS_OWNER], table=MaskTable(seed=4))

    part = read_vector(view, f"part {victim} of chunk {CURIOUS_OWNER}")
    self_mask = read_vector(view, f"self-mask {victim} of chunk {CURIOUS_OWNER}")
    assert np.array_equal(part - self_mask, weigh_update(updates, victim))


def test_with_keys_used_twice_an_owner_sees_how_an_update_changed() -> None:
    victim = 1
    old_updates = draw_updates(FOUR_MEMBERS, seed=6)
    new_updates = draw_updates(FOUR_MEMBERS, seed=7)
    table = MaskTable(seed=5)
    attempt = Attempt(FOUR_MEMBERS)

    old_view = attempt.collect_view(old_updates, coalition=[CURIOUS_OWNER], table=table)
    new_view = attempt.collect_view(new_updates, coalition=[CURIOUS_OWNER], table=table)

    victims_part = f"part {victim} of chunk {CURIOUS_OWNER}"
    visible_change = read_vector(new_view, victims_part) - read_vector(old_view, victims_part)
    assert np.array_equal(visible_change, weigh_update(new_updates, victim) - weigh_update(old_updates, victim))


def test_coalition_of_all_but_one_member_learns_the_remaining_update() -> None:
    """The bound of n - 2 is tight, because a sum and all but one of its terms always give away the last term."""
    victim = 2
    coalition = (0, 1, 3)
    updates = draw_updates(FOUR_MEMBERS, seed=8)

    view = Attempt(FOUR_MEMBERS).collect_view(updates, coalition, MaskTable(seed=6))

    sum_of_all = read_vector(view, "result of chunk 0")
    sum_of_coalition = add_up(weigh_update(updates, member) for member in coalition)
    assert np.array_equal(sum_of_all - sum_of_coalition, weigh_update(updates, victim))
