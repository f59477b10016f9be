"""Tests of `BranchSenders`, which decides whose sum counts for another region.

The sum of that region's owner counts. A fallback owner's sum counts once all before it are lost, or at the deadline
if it is the first in order among those that arrived.
"""

from dataclasses import dataclass
from itertools import permutations

import numpy as np
import pytest

from swarm.chain.roster import Roster
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.branch_senders import BranchSenders
from swarm.reduce.open_sums import OpenSums
from swarm.reduce.plan import ReducePlan
from tests.unit.round.hand_reduction import RUN, roster_with_weights

HOME = frozenset({0, 1, 2})
AWAY = frozenset({3, 4, 5})
EVERYONE = HOME | AWAY
CHUNK = 0
ME = 0


@dataclass
class View:
    """The parts of an attempt that `BranchSenders` reads."""

    roster: Roster
    plan: ReducePlan
    index: int = ME
    secure: None = None


class Table:
    """One peer's sum of one chunk, and the other region's owners of that chunk in fallback order."""

    def __init__(self) -> None:
        self.roster = roster_with_weights((1,) * 6, ("eu",) * 3 + ("asia",) * 3)
        plan = ReducePlan(self.roster, RUN.grid.chunks, 2)
        self.open_sums = OpenSums(RUN, self.roster)
        self.speakers = BranchSenders(View(self.roster, plan), self.open_sums)  # type: ignore[arg-type]
        self.order = list(plan.branch_owners(ME, 3, CHUNK))
        assert set(self.order) == AWAY

    def hear(self, participant: int, scope: frozenset[int] = EVERYONE) -> None:
        """Receive a participant's sum over its whole region, in which every value is the participant's index."""
        data = bytearray(encoded(participant))
        self.speakers.receive(participant, CHUNK, wire.Sum(CHUNK, self.roster.bitmap(AWAY), memoryview(data)), scope)
        data[:] = bytes(len(data))  # a lane reads the next frame into the same memory

    def counted(self) -> int | None:
        """Return the index of the participant whose sum was counted, or None if there was none."""
        taken = self.open_sums.take(CHUNK, ME, goes_up=False)
        assert taken.counted in (frozenset(), AWAY)
        return round(float(taken.values_n[0])) if taken.counted else None


def encoded(value: float) -> bytes:
    return RUN.codec.encode(np.full(RUN.grid.length(CHUNK), value, np.float32))


@pytest.mark.parametrize("places", list(permutations(range(3))))
def test_owners_sum_counts_in_any_order_of_arrival(places: tuple[int, ...]) -> None:
    table = Table()
    for place in places:
        table.hear(table.order[place])
    assert table.counted() == table.order[0]


def test_fallback_sum_counts_once_all_earlier_owners_are_lost() -> None:
    table = Table()
    first, second, third = table.order
    table.hear(third)
    for lost in (second, first):
        table.speakers.count_deferred(CHUNK, EVERYONE)
        assert table.open_sums.waits_for(CHUNK, AWAY)
        table.open_sums.lose(lost)
    table.speakers.count_deferred(CHUNK, EVERYONE)
    assert table.counted() == third


def test_first_available_fallback_sum_counts_at_the_deadline() -> None:
    table = Table()
    for participant in reversed(table.order[1:]):
        table.hear(participant)
    table.speakers.count_deferred(CHUNK, EVERYONE, is_last=True)
    assert table.counted() == table.order[1]


def test_early_sum_is_deferred_until_this_peer_owns_the_chunk_for_both_regions() -> None:
    table = Table()
    table.hear(table.order[0], HOME)
    table.speakers.count_deferred(CHUNK, HOME, is_last=True)
    assert table.open_sums.waits_for(CHUNK, AWAY) == AWAY
    table.speakers.count_deferred(CHUNK, EVERYONE)
    assert table.counted() == table.order[0]


def test_request_from_a_fallback_owner_does_not_displace_the_owners_sum() -> None:
    table = Table()
    question = wire.GetReduced(1, table.roster.ballot, (CHUNK,))
    for participant in table.order[1:]:
        table.speakers.receive(participant, CHUNK, question, EVERYONE)
    assert table.open_sums.waits_for(CHUNK, AWAY) == AWAY
    table.hear(table.order[0])
    assert table.counted() == table.order[0]


def test_invalid_fallback_sum_is_refused_on_arrival() -> None:
    table = Table()
    heir = table.order[1]
    for participant, participants, data in (
        (heir, AWAY, b""),
        (heir, AWAY, encoded(3 * RUN.charter.reduce.max_rms)),
        (heir, EVERYONE, encoded(1)),
        (heir, frozenset[int](), encoded(1)),
        (1, {1}, encoded(1)),
    ):
        with pytest.raises(ProtocolError):
            table.speakers.receive(
                participant, CHUNK, wire.Sum(CHUNK, table.roster.bitmap(participants), memoryview(data)), EVERYONE
            )
    table.speakers.count_deferred(CHUNK, EVERYONE, is_last=True)
    assert table.counted() is None
