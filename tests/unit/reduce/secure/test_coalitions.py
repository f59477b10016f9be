"""Tests that a secure sum reveals to a coalition only the sum of the other updates.

The proof is by construction. For each coalition of at most n - 2 members, the tests build two different sets of
honest updates with the same sum, and equally likely masks under which the coalition sees identical bytes for both.
It therefore cannot tell them apart. The masks that it does not know (the honest peers' pairwise masks and
self-masks) are looked up by key in a `Table`, so choosing other masks means using another table.

The counter-examples each remove one protection, and compute the victim's update from what the coalition then sees.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import combinations

import numpy as np
import pytest

from swarm.vector import masks
from swarm.vector.secure_codes import Uint16Vector

ELEMENTS = 6
WEIGHTS = (1, 2, 1, 3, 1)


@dataclass
class Table:
    """Streams by key: drawn at random, or overwritten with the values that a proof needs."""

    seed: int
    streams: dict[bytes, Uint16Vector] = field(default_factory=dict[bytes, Uint16Vector])

    def __call__(self, key: bytes, elements: int) -> Uint16Vector:
        if key not in self.streams:
            number = int.from_bytes(key, "little") + 1000 * self.seed
            self.streams[key] = np.random.default_rng(number).integers(0, 2**16, elements).astype(np.uint16)
        return self.streams[key]

    def shifted(self, by: dict[bytes, Uint16Vector]) -> "Table":
        other = Table(self.seed, dict(self.streams))
        for key, words in by.items():
            other.streams[key] = self(key, ELEMENTS) + words
        return other


def pair_key(group: int, chunk: int, a: int, b: int) -> bytes:
    return bytes([1, group, chunk, min(a, b), max(a, b)])


def own_key(group: int, chunk: int, participant: int) -> bytes:
    return bytes([2, group, chunk, participant, 0])


@dataclass(frozen=True)
class Sum:
    """One attempt at a secure sum, in which participant j owns chunk j."""

    members: tuple[int, ...]
    group: int = 0
    is_revealed: bool = True
    has_pairs: bool = True
    has_own: bool = True

    def part(self, codes: Uint16Vector, participant: int, chunk: int, table: Table) -> Uint16Vector:
        pairs = {
            o: pair_key(self.group, chunk, participant, o) for o in self.members if o != participant and self.has_pairs
        }

        def drawn(key: bytes, elements: int) -> Uint16Vector:
            is_own = key == own_key(self.group, chunk, participant)
            return np.zeros(elements, np.uint16) if is_own and not self.has_own else table(key, elements)

        own = own_key(self.group, chunk, participant)
        return masks.mask(codes.copy(), WEIGHTS[participant], index=participant, pairs=pairs, own=own, stream=drawn)

    def view(self, codes: dict[int, Uint16Vector], coalition: Sequence[int], table: Table) -> dict[str, bytes]:
        """Everything that these members see of each other member: parts, streams they share, self-masks, results."""
        seen: dict[str, bytes] = {}
        for chunk in self.members:
            for participant in self.members:
                if chunk in coalition:
                    seen[f"part {participant} of {chunk}"] = self.part(
                        codes[participant], participant, chunk, table
                    ).tobytes()
                if self.is_revealed or participant in coalition:
                    seen[f"self {participant} of {chunk}"] = table(
                        own_key(self.group, chunk, participant), ELEMENTS
                    ).tobytes()
                for other in set(coalition) - {participant}:
                    key = pair_key(self.group, chunk, participant, other)
                    seen[f"pair {participant} {other} of {chunk}"] = table(key, ELEMENTS).tobytes()
            if self.is_revealed:
                seen[f"result {chunk}"] = self.total(codes, chunk, table).tobytes()
        return seen

    def total(self, codes: dict[int, Uint16Vector], chunk: int, table: Table) -> Uint16Vector:
        total = np.zeros(ELEMENTS, np.uint16)
        for participant in self.members:
            masks.add(total, self.part(codes[participant], participant, chunk, table))
        keys = {participant: own_key(self.group, chunk, participant) for participant in self.members if self.has_own}
        return masks.unmask(total, keys, stream=table)


def updates(seed: int, members: Sequence[int]) -> dict[int, Uint16Vector]:
    random = np.random.default_rng(seed)
    return {participant: random.integers(0, 256, ELEMENTS).astype(np.uint16) for participant in members}


def coalitions(members: Sequence[int]) -> list[tuple[int, ...]]:
    return [found for size in range(len(members) - 1) for found in combinations(members, size)]


def moved(codes: dict[int, Uint16Vector], giver: int, taker: int) -> dict[int, Uint16Vector]:
    """Other updates with the same weighted sum: one member has more, and another has less."""
    step = np.arange(1, ELEMENTS + 1).astype(np.uint16)
    taken = {
        giver: codes[giver] + np.uint16(WEIGHTS[taker]) * step,
        taker: codes[taker] - np.uint16(WEIGHTS[giver]) * step,
    }
    return codes | taken


@pytest.mark.parametrize("n", [3, 4, 5])
def test_coalition_that_excludes_two_members_learns_only_the_sum(n: int) -> None:
    members = tuple(range(n))
    sums = Sum(members)
    for coalition in coalitions(members):
        honest = [participant for participant in members if participant not in coalition]
        for giver, taker in combinations(honest, 2):
            codes = updates(n, members)
            table = Table(1)
            before = sums.view(codes, coalition, table)
            other = moved(codes, giver, taker)
            # The pair's mask absorbs the weighted change: the lower index adds it, the higher subtracts it.
            delta = np.uint16(WEIGHTS[giver]) * (codes[giver] - other[giver])
            shift = {pair_key(0, chunk, giver, taker): delta for chunk in members}
            assert sums.view(other, coalition, table.shifted(shift)) == before
            assert (other[giver] != codes[giver]).any()


@pytest.mark.parametrize("n", [4, 5])
def test_false_dropout_claim_reveals_nothing_about_the_victims_update(n: int) -> None:
    """The sum of all is not opened. The other members make another sum of the same updates, without the victim."""
    members = tuple(range(n))
    for coalition in coalitions(members):
        honest = [participant for participant in members if participant not in coalition]
        if len(honest) < 3:
            continue  # the second sum would have but one honest member in it
        victim = honest[0]
        first = Sum(members, group=0, is_revealed=False)
        second = Sum(tuple(participant for participant in members if participant != victim), group=1)
        codes = updates(n, members)
        table = Table(2)
        before = first.view(codes, coalition, table) | {
            f"2 {k}": v for k, v in second.view(codes, coalition, table).items()
        }
        other = codes | {victim: codes[victim] + np.uint16(77)}
        delta = np.uint16(WEIGHTS[victim]) * (codes[victim] - other[victim])
        shifted = table.shifted({own_key(0, chunk, victim): delta for chunk in members})
        after = first.view(other, coalition, shifted) | {
            f"2 {k}": v for k, v in second.view(other, coalition, shifted).items()
        }
        assert after == before


def seen_words(view: dict[str, bytes], name: str) -> Uint16Vector:
    return np.frombuffer(view[name], np.uint16)


def test_without_self_masks_a_false_claim_gives_the_victims_update_away() -> None:
    members = (0, 1, 2, 3)
    owner = 0
    victim = 3
    codes = updates(4, members)
    table = Table(3)
    first = Sum(members, group=0, is_revealed=False, has_own=False)
    second = Sum((0, 1, 2), group=1, has_own=False)
    view = first.view(codes, (owner,), table)
    total = sum_of(seen_words(view, f"part {participant} of {owner}") for participant in members)
    without = second.total(codes, owner, table)
    assert ((total - without) == np.uint16(WEIGHTS[victim]) * codes[victim]).all()


def test_without_pairwise_masks_an_owner_reads_a_part_once_self_masks_are_out() -> None:
    members = (0, 1, 2, 3)
    owner = 0
    victim = 2
    codes = updates(5, members)
    table = Table(4)
    view = Sum(members, has_pairs=False).view(codes, (owner,), table)
    read = seen_words(view, f"part {victim} of {owner}") - seen_words(view, f"self {victim} of {owner}")
    assert (read == np.uint16(WEIGHTS[victim]) * codes[victim]).all()


def test_with_keys_used_twice_an_owner_sees_how_an_update_changed() -> None:
    members = (0, 1, 2, 3)
    owner = 0
    victim = 1
    one = updates(6, members)
    two = updates(7, members)
    table = Table(5)
    sums = Sum(members)
    views = [sums.view(codes, (owner,), table) for codes in (one, two)]
    name = f"part {victim} of {owner}"
    change = seen_words(views[1], name) - seen_words(views[0], name)
    assert (change == np.uint16(WEIGHTS[victim]) * (two[victim] - one[victim])).all()


def test_coalition_of_all_but_one_member_learns_the_remaining_update() -> None:
    """The bound is tight: a sum and all but one of its terms always give away the last term."""
    members = (0, 1, 2, 3)
    victim = 2
    codes = updates(8, members)
    table = Table(6)
    view = Sum(members).view(codes, (0, 1, 3), table)
    rest = sum_of(np.uint16(WEIGHTS[participant]) * codes[participant] for participant in (0, 1, 3))
    assert (seen_words(view, "result 0") - rest == np.uint16(WEIGHTS[victim]) * codes[victim]).all()


def sum_of(words: Iterable[Uint16Vector]) -> Uint16Vector:
    total = np.zeros(ELEMENTS, np.uint16)
    for each in words:
        masks.add(total, each)
    return total
