"""The sum that counts for a region abroad: its owner's, an heir's once the owner is lost, at the deadline the first."""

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
from tests.unit.round.crew import RUN, roster_of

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
    """The sum of one chunk at one peer, and the owners of that chunk abroad in their order."""

    def __init__(self) -> None:
        self.roster = roster_of((1,) * 6, ("eu",) * 3 + ("asia",) * 3)
        plan = ReducePlan(self.roster, RUN.grid.chunks, 2)
        self.open_sums = OpenSums(RUN, self.roster)
        self.speakers = BranchSenders(View(self.roster, plan), self.open_sums)  # type: ignore[arg-type]
        self.order = list(plan.branch_owners(ME, 3, CHUNK))
        assert set(self.order) == AWAY

    def hear(self, participant: int, scope: frozenset[int] = EVERYONE) -> None:
        """A seat's sum over its whole region arrives; every value in it is the seat's number."""
        data = bytearray(encoded(participant))
        self.speakers.receive(participant, CHUNK, wire.Sum(CHUNK, self.roster.bitmap(AWAY), memoryview(data)), scope)
        data[:] = bytes(len(data))  # a lane reads the next frame into the same memory

    def counted(self) -> int | None:
        """The seat whose sum counted."""
        taken = self.open_sums.take(CHUNK, ME, goes_up=False)
        assert taken.counted in (frozenset(), AWAY)
        return round(float(taken.values_n[0])) if taken.counted else None


def encoded(value: float) -> bytes:
    return RUN.codec.encode(np.full(RUN.grid.length(CHUNK), value, np.float32))


@pytest.mark.parametrize("places", list(permutations(range(3))))
def test_the_owner_counts_whoever_comes_first(places: tuple[int, ...]) -> None:
    table = Table()
    for place in places:
        table.hear(table.order[place])
    assert table.counted() == table.order[0]


def test_an_heir_counts_as_soon_as_all_before_it_are_lost() -> None:
    table = Table()
    first, second, third = table.order
    table.hear(third)
    for lost in (second, first):
        table.speakers.count_deferred(CHUNK, EVERYONE)
        assert table.open_sums.waits_for(CHUNK, AWAY)
        table.open_sums.lose(lost)
    table.speakers.count_deferred(CHUNK, EVERYONE)
    assert table.counted() == third


def test_at_the_deadline_the_first_heir_that_spoke_counts() -> None:
    table = Table()
    for participant in reversed(table.order[1:]):
        table.hear(participant)
    table.speakers.count_deferred(CHUNK, EVERYONE, is_last=True)
    assert table.counted() == table.order[1]


def test_what_comes_before_this_peer_owns_the_chunk_for_both_waits_until_it_does() -> None:
    table = Table()
    table.hear(table.order[0], HOME)
    table.speakers.count_deferred(CHUNK, HOME, is_last=True)
    assert table.open_sums.waits_for(CHUNK, AWAY) == AWAY
    table.speakers.count_deferred(CHUNK, EVERYONE)
    assert table.counted() == table.order[0]


def test_a_question_of_an_heir_silences_nobody() -> None:
    table = Table()
    question = wire.GetReduced(1, table.roster.ballot, (CHUNK,))
    for participant in table.order[1:]:
        table.speakers.receive(participant, CHUNK, question, EVERYONE)
    assert table.open_sums.waits_for(CHUNK, AWAY) == AWAY
    table.hear(table.order[0])
    assert table.counted() == table.order[0]


def test_what_no_turn_could_make_good_is_refused_when_it_comes() -> None:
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
