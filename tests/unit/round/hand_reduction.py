"""Test helpers that reduce a round step by step, with real plans, sums and deliveries but no network."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from swarm.chain.participant import Participant
from swarm.chain.records import Decided, Value
from swarm.chain.roster import Roster, result_digest
from swarm.chain.run import Run
from swarm.identity.peer_id import PeerId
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
BALLOT = wire.Ballot(1, PeerId("p0"))
CHUNK_LENGTHS = [RUN.grid.length(chunk) for chunk in range(RUN.grid.chunks)]


def make_permit() -> Permit:
    """A permit for tests in which no frame is sent."""
    gate = Gate(region="eu", label=Label.OPEN, min_contributors=1)
    found = gate.check_aggregate(members=1, recipient=PeerId("p0"), recipient_region="eu")
    assert isinstance(found, Permit)
    return found


def roster_with_weights(
    weights: Sequence[int], regions: Sequence[str] = (), *, number: int = 1, attempt: int = 1
) -> Roster:
    """A roster of `len(weights)` members, all in one region unless `regions` says where each is."""
    where = regions or ("eu",) * len(weights)
    participants = tuple(Participant(PeerId(f"p{n}"), f"m{n}", where[n], True, True, 0) for n in range(len(weights)))
    return Roster(number, wire.Ballot(attempt, PeerId("p0")), participants, tuple(weights))


def random_updates(seed: int, peers: int) -> list[np.ndarray]:
    random = np.random.default_rng(seed)
    return [random.standard_normal(RUN.grid.elements).astype(np.float32) for _ in range(peers)]


def make_offer(x_N: np.ndarray, *ballots: wire.Ballot) -> Offer:
    """A peer's offer for a round."""
    return Offer(x_N.copy(), 1, ballots=set(ballots or (BALLOT,)))


@dataclass
class HandReduction:
    """The parts of a reduction that `settle` reads."""

    roster: Roster
    plan: ReducePlan
    index: int
    delivery: Delivery


def begin_reductions(roster: Roster, offers: Sequence[Offer], levels: int = 2) -> list[HandReduction]:
    plan = ReducePlan(roster, RUN.grid.chunks, levels)
    leave = make_permit()
    return [
        HandReduction(roster, plan, participant, Delivery(RUN, Contribution(given.x_N, leave)))
        for participant, given in enumerate(offers)
    ]


def reduce_by_hand(
    offers: Sequence[Offer], counted: Sequence[Sequence[int]], roster: Roster, levels: int = 2
) -> tuple[Decided, list[HandReduction], np.ndarray]:
    """Average each chunk along the plan over the participants in `counted[chunk]`.

    Returns the decided round, each peer's reduction, and the applied mean as float32 [N].
    """
    members = begin_reductions(roster, offers, levels)
    plan = members[0].plan
    results: list[wire.ChunkResult] = []
    for chunk, participants in enumerate(counted):
        owner = plan.owner(plan.root, chunk, set())
        assert owner is not None
        open_sums = OpenSums(RUN, roster)
        for group in plan.root.children or (plan.root,):
            if owner in group.indices:
                _gather(open_sums, members, group, owner, chunk, participants)
            else:
                _pass_on(open_sums, members, group, chunk, participants)
        bitmap, data = _quantise(open_sums, members[owner], chunk)
        digest = result_digest(bitmap, data)
        if owner in participants:
            members[owner].delivery.note_mean(chunk, digest)
        results.append(wire.ChunkResult(chunk, bitmap, memoryview(data)))
    decided = make_decided(results, roster)
    applied_N = np.concatenate([RUN.codec.decode(made.data, RUN.grid.length(made.chunk)) for made in results])
    return decided, members, applied_N


def make_decided(results: Sequence[wire.ChunkResult], roster: Roster) -> Decided:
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
    return Decided(b"", b"", value, roster)


def _gather(
    open_sums: OpenSums, members: Sequence[HandReduction], group: Group, owner: int, chunk: int, counted: Sequence[int]
) -> None:
    for participant in sorted(group.indices.intersection(counted)):
        delivery = members[participant].delivery
        if participant == owner:
            assert delivery.contribution is not None
            open_sums.add_own(chunk, participant, delivery.contribution.x_N[RUN.grid.bounds(chunk)])
        else:
            open_sums.add(chunk, {participant}, delivery.encode_part(chunk))


def _pass_on(
    above: OpenSums, members: Sequence[HandReduction], group: Group, chunk: int, counted: Sequence[int]
) -> None:
    """The sum of another group, made by its own owner."""
    owner = members[0].plan.owner(group, chunk, set())
    if owner is None or not group.indices.intersection(counted):
        return
    open_sums = OpenSums(RUN, members[owner].roster)
    _gather(open_sums, members, group, owner, chunk, counted)
    bitmap, data = _quantise(open_sums, members[owner], chunk)
    if owner in counted:
        members[owner].delivery.note_mean(chunk, bitmap)
    above.add(chunk, set(members[owner].roster.contributors(bitmap)), data)


def _quantise(open_sums: OpenSums, owner: HandReduction, chunk: int) -> tuple[bytes, bytes]:
    taken = open_sums.take(chunk, owner.index, goes_up=False)
    if owner.index in taken.counted:
        data = owner.delivery.encode_mean(chunk, taken.values_n, taken.error_factor, RUN.codec)
    else:
        data = RUN.codec.encode(taken.values_n)
    return owner.roster.bitmap(taken.counted), data
