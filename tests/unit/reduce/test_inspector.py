"""Tests of `Inspector`: owners sign their means, receivers check the limits, and a signed wrong mean is proof."""

import math

import numpy as np
import pytest
from msgspec.structs import replace

from peers.founding.pacing import with_codec
from swarm.chain.committee import PROVEN_ROUNDS, barred_owners, refused_owners, service_after, unproven_volunteers
from swarm.chain.lengths import MAX_REACHES, Lengths, MeanLimits, lengths_agree
from swarm.chain.owner_statements import BARRED_ROUNDS, MAX_REFUSED, convicted_owners, read_statements
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.inspector import WrongMeanError, stated_length
from swarm.reduce.open_sums import ClosedSum
from swarm.reduce.plan import ReducePlan
from swarm.reduce.shares import OwnerLimits
from swarm.round.suspects import Suspects
from tests.simulation import make_charter
from tests.unit.reduce.inspectors import (
    ALL_CONTRIBUTORS,
    EARLIER_LENGTHS,
    IDS,
    KEYS,
    ROSTER,
    RUN,
    USUAL_LENGTHS,
    make_inspector,
    make_volunteer_roster,
)


def result(rms: float, chunk: int = 0, by: int = 1) -> wire.ChunkResult:
    data = RUN.codec.encode(np.full(512, rms, np.float32))
    return make_inspector(by).sign(wire.ChunkResult(chunk, ALL_CONTRIBUTORS, memoryview(data)))


def statement(rms: float, by: int = 1) -> wire.Sealed:
    made = result(rms, by=by).made
    assert made is not None
    return made


@pytest.mark.parametrize(("rms", "chunk"), [(0.01, 0), (0.15, 0), (1e-9, 0), (0.15, 3), (0.0, 3)])
def test_a_result_within_the_limits_passes_from_any_peer(rms: float, chunk: int) -> None:
    make_inspector(0).check(result(rms, chunk), IDS[2])


@pytest.mark.parametrize(("rms", "chunk"), [(0.2, 0), (0.2, 3), (0.0, 0), (1e25, 0)])
def test_wrong_result_is_blamed_on_its_owner_and_not_on_the_relaying_peer(rms: float, chunk: int) -> None:
    seen: list[wire.Sealed] = []
    with pytest.raises(WrongMeanError):
        make_inspector(0, seen=seen).check(result(rms, chunk), IDS[2])
    assert [sealed.author for sealed in seen] == [IDS[1]]


def test_relaying_peer_cannot_frame_the_owner_of_a_result() -> None:
    good = result(0.01)
    seen = []
    assert good.made is not None
    for tampered in (
        replace(good, made=None),
        replace(good, data=result(5.0).data),
        replace(good, chunk=1),
        replace(good, contributors=ROSTER.bitmap([0])),
        replace(good, made=replace(good.made, author=IDS[2])),
        result(0.01, by=3),
    ):
        with pytest.raises(ProtocolError):
            make_inspector(0, seen=seen).check(tampered, IDS[2])
    with pytest.raises(ProtocolError):
        make_inspector(0, roster=make_volunteer_roster(10), seen=seen).check(good, IDS[2])
    with pytest.raises(ProtocolError):
        make_inspector(0, seen=seen).check(wire.Sum(0, ALL_CONTRIBUTORS, good.data, made=good.made), IDS[2])
    assert not seen
    with pytest.raises(ProtocolError):
        make_inspector(0, seen=seen).check(replace(good, data=result(5.0).data), IDS[1])
    assert seen == [good.made]
    assert not convicted_owners(seen, 10)


@pytest.mark.parametrize("codec", ["bfloat16", "int8", "int4", "int3", "int2"])
def test_no_updates_make_an_honest_owner_fail(codec: str) -> None:
    """Blocks of one large value and many small ones are those that quantising lengthens most."""
    run = Run(with_codec(RUN.charter, codec))
    owner = make_inspector(1, run)
    receiver = make_inspector(0, run)
    for small in (0.0, *np.geomspace(1e-3, 1, 60)):
        for scale in (0.0, 1e-30, 1e-14, 1e-12, 1e6):
            mean_n = np.where(np.arange(512) % 256, small * scale, scale).astype(np.float32)
            taken = owner.apply_limits(0, ClosedSum(frozenset(range(4)), mean_n), None)
            data = memoryview(run.result_codec.encode(taken.values_n))
            receiver.check(owner.sign(wire.ChunkResult(0, ROSTER.bitmap(taken.counted), data)), IDS[1])


def test_the_charters_rate_bounds_the_first_round_and_any_history() -> None:
    run = Run(replace(RUN.charter, model=replace(RUN.charter.model, config_json="{}")))
    roster = make_volunteer_roster(tokens=100 * 1024)
    rate = run.charter.training.inner_lr
    grown = MeanLimits(run, roster, Lengths()).after([ALL_CONTRIBUTORS] * 4, [5.0] * 4)
    for before in (Lengths(), grown):
        assert MeanLimits(run, roster, before).max_rms(0, ALL_CONTRIBUTORS) == pytest.approx(MAX_REACHES * 100 * rate)


def test_voters_allow_for_rounding_in_a_summary_and_for_nothing_else() -> None:
    limits = MeanLimits(RUN, ROSTER, Lengths())
    assert lengths_agree(limits.after([ALL_CONTRIBUTORS] * 4, [rms * 1.1 for rms in USUAL_LENGTHS]), EARLIER_LENGTHS)
    assert not lengths_agree(
        limits.after([ALL_CONTRIBUTORS] * 4, [rms * 1.5 for rms in USUAL_LENGTHS]), EARLIER_LENGTHS
    )
    for tampered in (
        replace(EARLIER_LENGTHS, reach=math.nan),
        replace(EARLIER_LENGTHS, loose_until=99),
        replace(EARLIER_LENGTHS, ratios=b""),
    ):
        assert not lengths_agree(tampered, EARLIER_LENGTHS)


def test_only_a_proof_bars_an_owner_and_the_bar_expires() -> None:
    roster = make_volunteer_roster(10, statements=(statement(5.0), statement(0.01, by=2)))
    service = service_after(((IDS[1], 500),), roster, [ALL_CONTRIBUTORS])
    assert barred_owners(service) == {IDS[1]: BARRED_ROUNDS - 1}
    assert refused_owners(roster, ()) == set(IDS[1:3])
    for _ in range(BARRED_ROUNDS - 1):
        assert refused_owners(ROSTER, service) == {IDS[1]}
        service = service_after(service, ROSTER, [ALL_CONTRIBUTORS])
    assert not barred_owners(service)
    assert unproven_volunteers(ROSTER, service) == {IDS[1]}
    assert not barred_owners(
        service_after(service, make_volunteer_roster(9 + BARRED_ROUNDS, statements=roster.refused), [ALL_CONTRIBUTORS])
    )


def test_leader_accepts_only_proofs_against_known_peers() -> None:
    suspects = Suspects(RUN.id, lambda event: None)
    proof = statement(5.0)
    suspects.receive_proofs((statement(0.01), statement(5.0, by=2), proof), {IDS[1]})
    assert suspects.statements == (proof,)
    for bad in ((replace(proof, author=IDS[0]),), (proof,) * (MAX_REFUSED + 1)):
        with pytest.raises(ProtocolError):
            suspects.receive_proofs(bad, set(IDS))
    with pytest.raises(ProtocolError, match="another run"):
        read_statements((proof,), "other")


def test_an_owner_cannot_shorten_its_bar_with_an_older_proof() -> None:
    suspects = Suspects(RUN.id, lambda event: None)
    proof = statement(5.0)
    older = wire.seal(KEYS[1], replace(wire.decode(proof.payload, wire.MeanMade), round=1))
    suspects.receive_proofs((proof, older), {IDS[1]})
    assert suspects.statements == (proof,)
    late = make_volunteer_roster(BARRED_ROUNDS, statements=(older,))
    assert barred_owners(service_after(((IDS[1], -200),), late, [ALL_CONTRIBUTORS])) == {IDS[1]: 199}


def test_service_credit_requires_tokens_and_a_contribution_to_most_chunks() -> None:
    few = [ROSTER.bitmap(participants) for participants in ((0, 1, 2), (0, 1, 2), (0, 1), (0,), (), ())]
    assert dict(service_after((), ROSTER, few)).keys() == set(IDS[:2])
    assert not service_after((), make_volunteer_roster(tokens=0), [ALL_CONTRIBUTORS])


@pytest.mark.parametrize(("proven", "bad", "owners"), [("01", "", "01"), ("01", "0", "1"), ("0", "0", "12")])
def test_fallback_owners_are_proven_and_not_refused_unless_nobody_else_is_left(
    proven: str, bad: str, owners: str
) -> None:
    def ids(numbers: str) -> frozenset[PeerId]:
        return frozenset(IDS[int(number)] for number in numbers)

    service = tuple((peer, PROVEN_ROUNDS - (peer not in ids(proven))) for peer in IDS)
    plan = ReducePlan(ROSTER, 4, 2, limits=OwnerLimits.for_run(RUN, unproven_volunteers(ROSTER, service), ids(bad)))
    failed = set[int]()
    while (participant := plan.owner(plan.root, 0, failed)) is not None:
        failed.add(participant)
    assert {IDS[participant] for participant in failed} == ids(owners)


@pytest.mark.parametrize(
    ("mean_times", "bytes_times", "is_raised"), [(1, 1, True), (1.2, 1.2, False), (1, 2, False), (0.5, 0.5, False)]
)
def test_a_sums_stated_length_covers_rounding_and_no_fault(
    mean_times: float, bytes_times: float, is_raised: bool
) -> None:
    codec = Run(make_charter(1, codec="int4")).codec
    update_n = np.full(64, 0.6, np.float32)
    update_n[0] = 7.0
    length = float(np.linalg.norm(update_n))
    data = codec.encode(update_n * np.float32(bytes_times))
    stated = stated_length(codec, update_n * np.float32(mean_times), data, length)
    assert stated == (pytest.approx(math.sqrt(49 + 63)) if is_raised else length)
