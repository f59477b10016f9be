"""Tests that `verify_list` refuses every list of inputs that no honest owner makes, and who may read the inputs.

The lists come from a round in two regions, whose result consists of three *parts* and the other region's *sum*.
"""

import math
from collections.abc import Callable
from functools import cache
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.input_lists import VerifiedList, max_list_bytes, may_read_inputs, verify_part
from swarm.round.schemes.factory import summing_scheme
from tests.simulated.faulty.scenario import TWO_REGIONS
from tests.simulation import peer_identity
from tests.unit.chain.samples import STRANGER
from tests.unit.reduce.awkward_updates import usual_updates
from tests.unit.reduce.verified_rounds import HandSwarm, Setup

IDENTITIES = {peer_identity(number).peer_id: peer_identity(number) for number in range(len(TWO_REGIONS))}


class FirstResult:
    """The result of chunk 0, with the entries of its list."""

    def __init__(self) -> None:
        swarm = HandSwarm(Setup(TWO_REGIONS))
        updates = usual_updates(np.random.default_rng(0), len(swarm.peers), swarm.run.grid.elements)
        hand_round = run_virtual(swarm.reduce(list(updates)))
        self.run = hand_round.run
        self.roster = hand_round.roster
        (self.mean,) = (
            mean for mean in hand_round.means if (mean.statement.chunk, mean.statement.is_sum) == (0, False)
        )
        self.owner = self.roster.index[self.mean.signed.author]
        self.listed = wire.decode(self.mean.inputs.encoded_list, wire.InputList)
        self.parts = [entry for entry in self.listed.inputs if not entry.contributors]
        (self.sum,) = (entry for entry in self.listed.inputs if entry.contributors)

    def verify(self, *inputs: wire.ListedInput, **fields: Any) -> VerifiedList:
        encoded = wire.encode(wire.InputList(inputs, **fields))
        return summing_scheme(self.run).verify_list(encoded, self.roster, 0, self.owner)

    def part(self, signer: Any = None, **changes: Any) -> wire.ListedInput:
        """Return the first part with a changed statement, which its sender or `signer` has signed."""
        signed = self.parts[0].statement
        statement = replace(wire.decode(signed.payload, wire.PartSent), **changes)
        return replace(self.parts[0], statement=wire.seal(signer or IDENTITIES[signed.author], statement))

    def with_false_author(self) -> wire.ListedInput:
        signed = replace(self.parts[0].statement, author=self.parts[1].statement.author)
        return replace(self.parts[0], statement=signed)

    def near_sum(self, *, by_owner: bool, index: int) -> wire.ListedInput:
        """Return a sum of the update at `index`, signed by the result's owner or by another peer of its region."""
        authors = [entry.statement.author for entry in self.parts]
        author = next(peer for peer in authors if (peer == self.mean.signed.author) == by_owner)
        signed = wire.seal(IDENTITIES[author], replace(self.mean.statement, is_sum=True))
        return wire.ListedInput(signed, self.roster.bitmap([index]), 1.0)

    def sender(self, position: int) -> int:
        return self.roster.index[self.parts[position].statement.author]

    @property
    def far_index(self) -> int:
        return self.roster.index[self.sum.statement.author]


first_result = cache(FirstResult)
FAULTS: dict[str, Callable[[FirstResult], object]] = {
    "more inputs than there are peers": lambda result: result.verify(*result.parts * 3),
    "counts twice": lambda result: result.verify(result.parts[0], result.parts[0]),
    "outside the roster": lambda result: result.verify(result.part(STRANGER)),
    "not its author's": lambda result: result.verify(result.with_false_author()),
    "another roster or chunk": lambda result: result.verify(result.part(chunk=1)),
    "for another roster": lambda result: result.verify(result.part(roster=bytes(32))),
    "more than 256 bytes": lambda result: result.verify(result.part(digest=bytes(256))),
    "a sum that is empty": lambda result: result.verify(replace(result.sum, contributors=b"\0")),
    "a sum that is empty, or was signed for": lambda result: result.verify(
        replace(result.sum, statement=result.mean.signed)
    ),
    "a contributor bitmap of 2 bytes": lambda result: result.verify(replace(result.sum, contributors=b"\1\0")),
    "another region than its author's": lambda result: result.verify(
        result.near_sum(by_owner=True, index=result.far_index)
    ),
    "the owner's own group": lambda result: result.verify(result.near_sum(by_owner=False, index=result.sender(0))),
    "parts beside a sum of the same owner": lambda result: result.verify(
        result.near_sum(by_owner=True, index=result.sender(0)), result.parts[1]
    ),
    "a carried error": lambda result: result.verify(*result.parts, carried_error=bytes(32)),
}


def test_an_honest_list_verifies_and_fits_its_limit() -> None:
    result = first_result()

    assert result.verify(*result.listed.inputs) == result.mean.inputs.verified
    assert result.mean.inputs.verified.indices == set(range(6))
    assert len(result.mean.inputs.encoded_list) < max_list_bytes(result.roster)


@pytest.mark.parametrize("reason", FAULTS)
def test_a_list_that_no_honest_owner_makes_is_refused(reason: str) -> None:
    with pytest.raises(ProtocolError, match=reason):
        FAULTS[reason](first_result())


@pytest.mark.parametrize("factor", [-0.5, 1.001, math.nan, math.inf])
def test_no_factor_may_lengthen_or_reverse(factor: float) -> None:
    result = first_result()

    with pytest.raises(ProtocolError, match="lengthens or reverses"):
        result.verify(replace(result.parts[0], factor=factor))
    with pytest.raises(ProtocolError, match="lengthens or reverses"):
        result.verify(result.parts[0], scale=factor)


def test_parts_stay_in_their_region_and_sums_of_three_members_do_not() -> None:
    result = first_result()

    def readers(verified: VerifiedList) -> set[int]:
        return {
            index for index in range(6) if may_read_inputs(result.run, result.roster, index, result.owner, verified)
        }

    assert readers(result.verify(*result.listed.inputs)) == {result.sender(position) for position in range(3)}
    assert readers(result.verify(result.sum)) == set(range(6))


def test_an_owner_refuses_a_part_that_it_could_not_show() -> None:
    """It would otherwise look like a forger itself."""
    result = first_result()
    signed = result.parts[0].statement
    data = memoryview(result.mean.inputs.data[wire.decode(signed.payload, wire.PartSent).digest])
    others_signature = result.parts[1].statement
    assert verify_part(result.run, result.roster, result.sender(0), wire.Part(0, data, signed)).data == data

    for part in (
        wire.Part(0, data),
        wire.Part(0, data, others_signature),
        wire.Part(1, data, signed),
        wire.Part(0, data[1:], signed),
    ):
        with pytest.raises(ProtocolError):
            verify_part(result.run, result.roster, result.sender(0), part)
