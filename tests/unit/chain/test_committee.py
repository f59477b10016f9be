"""Tests of how voters and chunk owners are chosen in public runs.

There, only a small committee of the roster votes. Members' servers (auxiliary peers) are preferred, then members' other
peers, and then volunteers with long service, which counts the rounds in which they have helped. A volunteer needs some
service to be proven, and only proven volunteers own chunks if there is a choice. Peers are named by roster index.
"""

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
from tests.legacy_charters import legacy_charter, with_timed_rounds
from tests.unit.chain.committee_rosters import roster_with_traits

SERVER = "member auxiliary"
CHUNKS = 95


@pytest.mark.parametrize(
    ("peers", "expected"),
    [
        pytest.param(["volunteer", SERVER], {1}, id="server before volunteer"),
        pytest.param(["member", SERVER], {1}, id="server before member's trainer"),
        pytest.param(["member nat", "nat", "volunteer"], {2}, id="only one is dialable"),
        pytest.param(["member nat"] * 2 + ["volunteer"] * 3, {0, 2, 4}, id="two must be dialable, and service counts"),
        pytest.param(["member", "member nat", "member hours", "volunteer", "volunteer"], {0, 1, 2}, id="members first"),
        pytest.param(["volunteer", "volunteer", "nat", "volunteer", "hours"], {0, 1, 2}, id="part-time peers last"),
        pytest.param(["member auxiliary leaves", "volunteer", "nat"], {1}, id="not a leaving server"),
        pytest.param(["leaves", "member leaves", "nat"], {1}, id="all dialable peers are leaving"),
    ],
)
def test_committee_has_three_voters_if_two_are_dialable_and_otherwise_one(peers: list[str], expected: set[int]) -> None:
    long_service_of_peer_4 = ((PeerId("4"), 9),)

    committee = choose_committee(roster_with_traits(*peers), long_service_of_peer_4)

    assert {int(voter.peer) for voter in committee} == expected


def test_service_grows_with_counted_rounds_and_fades_without_them() -> None:
    roster = roster_with_traits(SERVER, "volunteer", "volunteer")
    before = ((PeerId("1"), 1), (PeerId("2"), 3), (PeerId("gone"), 1))

    after = service_after(before, roster, contributors=[roster.bitmap([1])])

    # The server helps without contributing. Peer 2 was not counted, and loses service.
    assert dict(after) == {"0": 1, "1": 2, "2": 1}
    assert unproven_volunteers(roster, after) == {"2"}


def make_plan(peers: list[str], unproven: frozenset[PeerId] = frozenset()) -> ReducePlan:
    """Plan a round in which an owner needs 5.25 Mbit/s for each peer that it serves with all chunks."""
    limits = OwnerLimits(unproven, vector_bps=3_500_000, unknown_bps=10**7, owner_bps_per_peer=5_250_000)
    return ReducePlan(roster_with_traits(*peers), CHUNKS, levels=2, limits=limits)


@pytest.mark.parametrize(
    ("peers_behind_nat", "unproven", "servers_chunks"),
    [
        pytest.param(8, frozenset[PeerId](), CHUNKS // 2, id="PCs can carry half"),
        pytest.param(8, frozenset({"1", "2"}), CHUNKS, id="PCs are unproven"),
        pytest.param(48, frozenset[PeerId](), CHUNKS, id="too many peers for the PCs' links"),
    ],
)
def test_a_server_owns_half_if_proven_pcs_can_carry_the_rest(
    peers_behind_nat: int, unproven: frozenset[PeerId], servers_chunks: int
) -> None:
    plan = make_plan([SERVER, "volunteer", "volunteer"] + ["nat"] * peers_behind_nat, unproven)

    assert plan.root.owned[0] == servers_chunks
    assert plan.root.owned.total() == CHUNKS


def test_a_straggler_owns_no_chunks_and_does_not_slow_down_the_others() -> None:
    plan = make_plan([SERVER, "volunteer", "volunteer", "slow"])

    assert plan.root.owned[3] == 0
    assert plan.lane_rate_bps(index=1, chunks=CHUNKS) == 10**7  # ten times the straggler's rate


def test_one_server_sums_for_more_peers_than_the_usual_size_of_a_group() -> None:
    plan = make_plan([SERVER] + ["nat"] * 99)

    assert plan.summing_groups == (frozenset(range(100)),)


# A server has no update to which it could add the rounding errors of its means, so it adds them to its next means.

ELEMENTS = 512
MEAN_n = np.random.default_rng(0).standard_normal(ELEMENTS).astype(np.float32)


def publish_mean(
    residual: AuxiliaryResidual, codec_name: str, round_number: int, *, share: float = 1.0, is_committed: bool = True
) -> np.ndarray:
    """Let a server encode `MEAN_n` in a round, and return what its receivers decode."""
    codec = make_codec(codec_name, block_elements=256)
    mean_n = MEAN_n.copy()
    residual.begin(round_number).add_error(chunk=0, mean_n=mean_n, share=share)
    data = residual.encode(chunk=0, mean_n=mean_n, codec=codec, share=share)
    residual.digests[0] = b"own result"
    residual.settle([b"own result" if is_committed else b"a fallback owner's result"])
    return codec.decode(data, ELEMENTS)


def test_auxiliary_peers_rounding_error_is_fed_back_by_weight() -> None:
    residual = AuxiliaryResidual(Fragments(Grid(ELEMENTS, ELEMENTS)))
    total_error_n = np.zeros_like(MEAN_n)

    for round_number, share in enumerate((0.2, 0.15, 1.0, 0.25) * 20, start=1):
        total_error_n += share * (publish_mean(residual, "int2", round_number, share=share) - MEAN_n)

    # Without feedback, the error would be ten times the mean.
    assert np.linalg.norm(total_error_n) < 0.3 * np.linalg.norm(MEAN_n)


def test_auxiliary_peers_rounding_does_not_add_up_if_only_every_other_mean_is_committed() -> None:
    residual = AuxiliaryResidual(Fragments(Grid(ELEMENTS, ELEMENTS)))
    total_error_n = np.zeros_like(MEAN_n)

    for round_number in range(1, 41):
        is_committed = round_number % 2 == 1
        published_n = publish_mean(residual, "int3", round_number, is_committed=is_committed)
        if is_committed:
            total_error_n += published_n - MEAN_n

    codec = make_codec("int3", block_elements=256)
    single_error_n = codec.decode(codec.encode(MEAN_n), ELEMENTS) - MEAN_n
    assert np.linalg.norm(total_error_n) < 2 * np.linalg.norm(single_error_n)


@pytest.mark.parametrize("round_seconds", [-1.0, 0.01, 1e9, float("nan")])
def test_a_committee_needs_rounds_of_a_sensible_length(round_seconds: float) -> None:
    with pytest.raises(CharterError, match="round_seconds"):
        check_charter(with_timed_rounds(legacy_charter(genesis=1), round_seconds))


def test_committee_is_refused_in_a_run_with_several_members() -> None:
    charter = with_timed_rounds(legacy_charter(genesis=1, members=12), kind="majority")

    with pytest.raises(CharterError, match="one member"):
        check_charter(msgspec.structs.replace(charter, quorum=Quorum(kind="committee")))
