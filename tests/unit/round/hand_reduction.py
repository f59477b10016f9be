"""Helpers that run a round's all-reduce step by step, with the real plan, sums and deliveries, but no network.

A peer's `Delivery` encodes what it sends, and remembers the quantisation errors of the means that it has computed.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from swarm.chain.participant import Participant
from swarm.chain.records import Decided, Value
from swarm.chain.roster import Roster, result_digest
from swarm.chain.run import Run
from swarm.identity.peer_id import PeerId
from swarm.legacy.unverified_means import UnverifiedDelivery
from swarm.net import wire
from swarm.reduce.delivery import Contribution, Delivery
from swarm.reduce.group_tree import Group
from swarm.reduce.open_sums import OpenSums
from swarm.reduce.plan import ReducePlan
from swarm.round.outcome import Offer
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.permit import Permit
from tests.unit.chain.samples import small_charter

RUN = Run(small_charter())
BALLOT = wire.Ballot(attempt=1, leader=PeerId("p0"))


def make_permit() -> Permit:
    """Return some valid permit, for tests in which nothing is sent."""
    gate = Gate(region="eu", label=Label.OPEN, min_contributors=1)
    permit = gate.check_aggregate(members=1, recipient=PeerId("p0"), recipient_region="eu")
    assert isinstance(permit, Permit)
    return permit


def roster_with_weights(
    weights: Sequence[int], regions: Sequence[str] = (), *, number: int = 1, attempt: int = 1
) -> Roster:
    """Return a roster of peers "p0", "p1" and so on for round `number`. By default, all are in one region."""
    regions = regions or ("eu",) * len(weights)
    participants = tuple(
        Participant(PeerId(f"p{index}"), f"m{index}", regions[index], contributes=True, dialable=True, tokens=0)
        for index in range(len(weights))
    )
    return Roster(number, wire.Ballot(attempt, PeerId("p0")), participants, tuple(weights))


def random_updates(seed: int, peers: int) -> list[np.ndarray]:
    random = np.random.default_rng(seed)
    return [random.standard_normal(RUN.grid.elements).astype(np.float32) for _ in range(peers)]


def make_offer(update_N: np.ndarray, ballot: wire.Ballot = BALLOT) -> Offer:
    """Return an offer of a copy of the update, with which its peer has joined the attempt `ballot`."""
    return Offer(update_N.copy(), tokens=1, ballots={ballot})


@dataclass
class HandReduction:
    """The fields of one peer's reduction that `settle_residual` reads."""

    roster: Roster
    plan: ReducePlan
    index: int
    delivery: Delivery


def begin_reductions(roster: Roster, offers: Sequence[Offer], levels: int = 2) -> list[HandReduction]:
    plan = ReducePlan(roster, RUN.grid.chunks, levels)
    permit = make_permit()
    return [
        HandReduction(roster, plan, index, UnverifiedDelivery(RUN, Contribution(offer.x_N, permit)))
        for index, offer in enumerate(offers)
    ]


@dataclass
class ReducedRound:
    decided: Decided
    reductions: list[HandReduction]
    """Each peer's reduction, by roster index."""
    mean_N: np.ndarray
    """The decoded results, which the outer step would apply."""


def reduce_by_hand(
    offers: Sequence[Offer], counted_by_chunk: Sequence[Sequence[int]], roster: Roster, levels: int = 2
) -> ReducedRound:
    """Average each chunk along the plan, over the participants whose indices are in `counted_by_chunk`."""
    reductions = begin_reductions(roster, offers, levels)
    plan = reductions[0].plan
    results: list[wire.ChunkResult] = []
    for chunk, counted in enumerate(counted_by_chunk):
        owner = plan.owner(plan.root, chunk, failed=set())
        assert owner is not None
        open_sums = OpenSums(RUN, roster)
        for group in plan.root.children or (plan.root,):
            if owner in group.indices:
                _add_parts(open_sums, reductions, group, owner, chunk, counted)
            else:
                _add_group_sum(open_sums, reductions, group, chunk, counted)

        bitmap, data = _close_and_encode(open_sums, reductions[owner], chunk)
        if owner in counted:
            reductions[owner].delivery.note_mean(chunk, result_digest(bitmap, data))
        results.append(wire.ChunkResult(chunk, bitmap, memoryview(data)))

    mean_N = np.concatenate([RUN.codec.decode(result.data, RUN.grid.length(result.chunk)) for result in results])
    return ReducedRound(make_decided(results, roster), reductions, mean_N)


def make_decided(results: Sequence[wire.ChunkResult], roster: Roster) -> Decided:
    """Return a committed round with these results, but without signatures or a history."""
    value = Value(
        run_id=RUN.id,
        epoch=0,
        round=roster.round,
        previous=b"",
        base_digest=b"",
        roster=wire.Sealed(PeerId("p0"), b"", b""),
        weights=roster.weights,
        chunk_digests=tuple(result_digest(result.contributors, result.data) for result in results),
        contributors=tuple(result.contributors for result in results),
        state_digest=b"",
    )
    return Decided(record=b"", digest=b"", value=value, roster=roster)


def _add_parts(
    open_sums: OpenSums,
    reductions: Sequence[HandReduction],
    group: Group,
    owner: int,
    chunk: int,
    counted: Sequence[int],
) -> None:
    """Add the parts of a group's counted peers. Only the owner's own part is not quantised."""
    for sender in sorted(group.indices.intersection(counted)):
        delivery = reductions[sender].delivery
        if sender == owner:
            assert delivery.contribution is not None
            open_sums.add_own(chunk, sender, delivery.contribution.x_N[RUN.grid.bounds(chunk)])
        else:
            open_sums.add(chunk, {sender}, delivery.encode_part(chunk))


def _add_group_sum(
    root_sums: OpenSums, reductions: Sequence[HandReduction], group: Group, chunk: int, counted: Sequence[int]
) -> None:
    """Let another group's owner average that group, and add its mean at the root."""
    owner = reductions[0].plan.owner(group, chunk, failed=set())
    if owner is None or not group.indices.intersection(counted):
        return
    roster = reductions[owner].roster
    group_sums = OpenSums(RUN, roster)
    _add_parts(group_sums, reductions, group, owner, chunk, counted)

    bitmap, data = _close_and_encode(group_sums, reductions[owner], chunk)
    if owner in counted:
        reductions[owner].delivery.note_mean(chunk, bitmap)
    root_sums.add(chunk, set(roster.contributors(bitmap)), data)


def _close_and_encode(open_sums: OpenSums, owner: HandReduction, chunk: int) -> tuple[bytes, bytes]:
    """Return the bitmap of a sum's contributors and its encoded mean."""
    closed = open_sums.take(chunk, owner.index, goes_up=False)
    if owner.index in closed.counted:
        data = owner.delivery.encode_mean(chunk, closed.values_n, closed.error_factor, RUN.codec)
    else:
        data = RUN.codec.encode(closed.values_n)
    return owner.roster.bitmap(closed.counted), data
