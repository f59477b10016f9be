"""Tests of how voters and chunk owners are chosen in runs with timed rounds."""

import msgspec
import numpy as np
import pytest

from swarm.chain.committee import choose_committee, service_after, unproven_volunteers
from swarm.charter.manifest import Quorum
from swarm.charter.rules import check_charter
from swarm.errors import CharterError
from swarm.identity.peer_id import PeerId
from swarm.reduce.delivery import AuxiliaryResidual
from swarm.reduce.plan import ReducePlan
from swarm.reduce.shares import OwnerLimits
from swarm.vector.codec import make_codec
from swarm.vector.grid import Fragments, Grid
from tests.simulation import make_charter, with_timed_rounds
from tests.unit.chain.committee_rosters import roster_with_traits


@pytest.mark.parametrize(
    ("kinds", "chosen"),
    [
        (("", "member auxiliary"), "1"),
        (("member", "member auxiliary"), "1"),
        (("member nat", "nat", ""), "2"),
        (("member nat", "member nat", "", "", ""), "024"),
        (("member", "member nat", "member hours", "", ""), "012"),
        (("", "", "nat", "", "hours"), "012"),
        (("member auxiliary leaves", "", "nat"), "1"),
        (("leaves", "member leaves", "nat"), "1"),
    ],
)
def test_committee_has_three_voters_if_two_are_dialable_and_otherwise_one(kinds: tuple[str, ...], chosen: str) -> None:
    assert {
        participant.peer for participant in choose_committee(roster_with_traits(*kinds), ((PeerId("4"), 9),))
    } == set(chosen)


def test_service_grows_with_counted_rounds_and_fades_without_them() -> None:
    roster = roster_with_traits("member auxiliary", "", "")
    before = ((PeerId("1"), 1), (PeerId("2"), 3), (PeerId("gone"), 1))
    after = service_after(before, roster, [roster.bitmap([1])])
    assert dict(after) == {"0": 1, "1": 2, "2": 1}
    assert unproven_volunteers(roster, after) == {"2"}


@pytest.mark.parametrize(("behind_nat", "new", "owned"), [(8, "", 47), (8, "12", 95), (48, "", 95)])
def test_a_server_owns_half_if_proven_pcs_can_carry_the_rest(behind_nat: int, new: str, owned: int) -> None:
    roster = roster_with_traits("member auxiliary", "", "", *["nat"] * behind_nat)
    plan = ReducePlan(roster, 95, 2, limits=OwnerLimits(frozenset(map(PeerId, new)), 3_500_000, 10**7, 5_250_000))
    assert plan.root.owned[0] == owned
    assert plan.root.owned.total() == 95


def test_a_straggler_owns_no_chunks_and_does_not_limit_the_lanes_of_others() -> None:
    roster = roster_with_traits("member auxiliary", "", "", "slow")
    plan = ReducePlan(roster, 95, 2, limits=OwnerLimits(frozenset(), 3_500_000, 10**7, 5_250_000))
    assert not plan.root.owned[3]
    assert plan.lane_rate_bps(1, 95) == 10**7


def test_auxiliary_peers_rounding_error_is_fed_back_by_weight() -> None:
    codec = make_codec("int2", 256)
    rounding = AuxiliaryResidual(Fragments(Grid(512, 512)))
    mean_n = np.random.default_rng(0).standard_normal(512).astype(np.float32)
    error_n = np.zeros_like(mean_n)
    for number, share in enumerate((0.2, 0.15, 1.0, 0.25) * 20, 1):
        carried_n = mean_n.copy()
        rounding.begin(number).add_error(0, carried_n, share)
        data = rounding.encode(0, carried_n, codec, share)
        rounding.digests[0] = b"ours"
        rounding.settle([b"ours"])
        error_n += share * (codec.decode(data, 512) - mean_n)
    assert np.linalg.norm(error_n) < 0.3 * np.linalg.norm(mean_n), "without feedback it would be ten times the mean"


def test_an_auxiliary_peers_rounding_does_not_add_up() -> None:
    codec = make_codec("int3", 256)
    rounding = AuxiliaryResidual(Fragments(Grid(512, 512)))
    mean_n = np.random.default_rng(0).standard_normal(512).astype(np.float32)
    total_n = np.zeros_like(mean_n)
    for number in range(1, 41):
        carried_n = mean_n.copy()
        rounding.begin(number).add_error(0, carried_n)
        data = rounding.encode(0, carried_n, codec)
        rounding.digests[0] = b"ours"
        rounding.settle([b"ours" if number % 2 else b"an heir's"])
        total_n += number % 2 * codec.decode(data, 512)
    assert np.linalg.norm(total_n - 20 * mean_n) < 2 * np.linalg.norm(codec.decode(codec.encode(mean_n), 512) - mean_n)


@pytest.mark.parametrize("seconds", [-1.0, 0.01, 1e9, float("nan")])
def test_a_committee_needs_rounds_of_a_sensible_length(seconds: float) -> None:
    with pytest.raises(CharterError, match="round_seconds"):
        check_charter(with_timed_rounds(make_charter(1), seconds))


def test_committee_is_refused_in_a_run_with_several_members() -> None:
    charter = with_timed_rounds(make_charter(1), kind="majority")
    with pytest.raises(CharterError, match="one member"):
        check_charter(msgspec.structs.replace(charter, quorum=Quorum(kind="committee")))


def test_one_server_sums_for_more_peers_than_a_cohort_holds() -> None:
    plan = ReducePlan(
        roster_with_traits("member auxiliary", *["nat"] * 99),
        95,
        2,
        limits=OwnerLimits(frozenset(), 3_500_000, 10**7, 5_250_000),
    )
    assert plan.summing_groups == (frozenset(range(100)),)
