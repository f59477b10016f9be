"""Tests of `BranchSenders`, which decides whose sum of a chunk counts for another region.

The sum of that region's owner counts. A fallback owner's sum is deferred, and counts once all owners before it are
lost, or at the deadline if it is the first in order among those that arrived. A `scope` is the set of peers whose
updates the receiver is adding up.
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

OWN_REGION = frozenset({0, 1, 2})
OTHER_REGION = frozenset({3, 4, 5})
EVERYONE = OWN_REGION | OTHER_REGION
CHUNK = 0
RECEIVER = 0

ROSTER = roster_with_weights((1,) * 6, regions=("eu",) * 3 + ("asia",) * 3)
PLAN = ReducePlan(ROSTER, RUN.grid.chunks, levels=2)
OWNER, FIRST_FALLBACK, SECOND_FALLBACK = PLAN.branch_owners(RECEIVER, sender=min(OTHER_REGION), chunk=CHUNK)


@dataclass
class FakeAttempt:
    """The fields of an attempt that `BranchSenders` reads."""

    roster: Roster
    plan: ReducePlan
    index: int = RECEIVER
    secure: None = None


def encode_constant(value: float) -> bytes:
    return RUN.codec.encode(np.full(RUN.grid.length(CHUNK), value, np.float32))


class Receiver:
    """The peer that adds up the sums of both regions."""

    def __init__(self) -> None:
        self.open_sums = OpenSums(RUN, ROSTER)
        self.senders = BranchSenders(FakeAttempt(ROSTER, PLAN), self.open_sums)  # type: ignore[arg-type]

    def receive_sum(self, sender: int, scope: frozenset[int] = EVERYONE) -> None:
        """Receive a sum over the other region, in which every value is the sender's index."""
        data = bytearray(encode_constant(sender))
        self.senders.receive(sender, CHUNK, wire.Sum(CHUNK, ROSTER.bitmap(OTHER_REGION), memoryview(data)), scope)
        data[:] = bytes(len(data))  # a stream reads its next message into the same memory

    def counted_sender(self) -> int | None:
        """Close the sum, and return the index of the peer whose sum was counted, if any."""
        closed = self.open_sums.take(CHUNK, RECEIVER, goes_up=False)
        if not closed.counted:
            return None
        assert closed.counted == OTHER_REGION
        return round(float(closed.values_n[0]))


def test_every_peer_of_the_other_region_is_an_owner_or_a_fallback() -> None:
    assert {OWNER, FIRST_FALLBACK, SECOND_FALLBACK} == OTHER_REGION


@pytest.mark.parametrize("arrival_order", list(permutations(OTHER_REGION)), ids=str)
def test_owners_sum_counts_in_any_order_of_arrival(arrival_order: tuple[int, ...]) -> None:
    receiver = Receiver()

    for sender in arrival_order:
        receiver.receive_sum(sender)

    assert receiver.counted_sender() == OWNER


def test_fallback_sum_counts_once_all_earlier_owners_are_lost() -> None:
    receiver = Receiver()
    receiver.receive_sum(SECOND_FALLBACK)

    for earlier_owner in (FIRST_FALLBACK, OWNER):
        receiver.senders.count_deferred(CHUNK, EVERYONE)
        assert receiver.open_sums.waits_for(CHUNK, OTHER_REGION)
        receiver.open_sums.lose(earlier_owner)
    receiver.senders.count_deferred(CHUNK, EVERYONE)

    assert receiver.counted_sender() == SECOND_FALLBACK


def test_first_available_fallback_sum_counts_at_the_deadline() -> None:
    receiver = Receiver()
    receiver.receive_sum(SECOND_FALLBACK)
    receiver.receive_sum(FIRST_FALLBACK)

    receiver.senders.count_deferred(CHUNK, EVERYONE, is_last=True)

    assert receiver.counted_sender() == FIRST_FALLBACK


def test_early_sum_is_deferred_until_this_peer_owns_the_chunk_for_both_regions() -> None:
    receiver = Receiver()
    receiver.receive_sum(OWNER, scope=OWN_REGION)

    receiver.senders.count_deferred(CHUNK, scope=OWN_REGION, is_last=True)
    assert receiver.open_sums.waits_for(CHUNK, OTHER_REGION) == OTHER_REGION

    receiver.senders.count_deferred(CHUNK, scope=EVERYONE)
    assert receiver.counted_sender() == OWNER


def test_request_from_a_fallback_owner_does_not_displace_the_owners_sum() -> None:
    """From the owner, a request for the result would mean that no sum will come."""
    receiver = Receiver()
    request = wire.GetReduced(ROSTER.round, ROSTER.ballot, (CHUNK,))

    for sender in (FIRST_FALLBACK, SECOND_FALLBACK):
        receiver.senders.receive(sender, CHUNK, request, EVERYONE)
    assert receiver.open_sums.waits_for(CHUNK, OTHER_REGION) == OTHER_REGION

    receiver.receive_sum(OWNER)
    assert receiver.counted_sender() == OWNER


@pytest.mark.parametrize(
    ("sender", "contributors", "data"),
    [
        pytest.param(FIRST_FALLBACK, OTHER_REGION, b"", id="no data"),
        pytest.param(FIRST_FALLBACK, OTHER_REGION, encode_constant(3 * RUN.charter.reduce.max_rms), id="oversized"),
        pytest.param(FIRST_FALLBACK, EVERYONE, encode_constant(1), id="includes the receiver's region"),
        pytest.param(FIRST_FALLBACK, frozenset[int](), encode_constant(1), id="no contributors"),
        pytest.param(1, frozenset({1}), encode_constant(1), id="from the receiver's own region"),
    ],
)
def test_invalid_sum_is_refused_on_arrival(sender: int, contributors: frozenset[int], data: bytes) -> None:
    receiver = Receiver()
    invalid_sum = wire.Sum(CHUNK, ROSTER.bitmap(contributors), memoryview(data))

    with pytest.raises(ProtocolError):
        receiver.senders.receive(sender, CHUNK, invalid_sum, EVERYONE)

    receiver.senders.count_deferred(CHUNK, EVERYONE, is_last=True)
    assert receiver.counted_sender() is None
