"""The daily costs that `join` and `doctor` predict for a peer: disk growth, disk writes and traffic.

They depend on whether the peer is *dialable*, which means that others can connect to it. Only such a peer can *own*
chunks of the update, whose means it then computes for everybody. An *auxiliary* peer is a server that does not train.
"""

from dataclasses import replace

import pytest

from benchmarks.home import charters
from peers.machine.daily import PeerInRun
from peers.machine.peer_role import RunPeers
from peers.machine.trainer_memory import TrainerSetup
from peers.tools.doctor.needs import ASSUMED_PEERS, daily_findings
from swarm.charter.manifest import Charter
from tests.lab.disk.steady import TOLERANCE, cost_ratios, simulate_typical_costs
from tests.long import LAB, LONG
from tests.unit.peers.machine.charters import change_training

LINK_MBIT = 20
PUBLIC_RUN = charters.founded_charter(parameters=10**9, link_mbit=LINK_MBIT)
SMALL_RUN = change_training(charters.founded_charter(parameters=10**6, link_mbit=LINK_MBIT), round_seconds=4.0)
ALL_COSTS = ("growth_bytes", "written_bytes", "traffic_bytes")
COSTS_WITHOUT_WRITES = ("growth_bytes", "traffic_bytes")
"""The public run's checkpoints are hours apart, so only a whole simulated day gives the mean of its writes."""


@LONG
@pytest.mark.parametrize(
    ("charter", "pcs", "dialable_pcs", "simulated_s", "compared_costs"),
    [
        pytest.param(SMALL_RUN, 3, 1, 220, ALL_COSTS, id="small run"),
        pytest.param(PUBLIC_RUN, 4, 2, 3000, COSTS_WITHOUT_WRITES, id="public run"),
        pytest.param(PUBLIC_RUN, 6, 2, 86_400, ALL_COSTS, id="a whole day", marks=LAB),
        pytest.param(PUBLIC_RUN, 50, 10, 6000, COSTS_WITHOUT_WRITES, id="50 PCs", marks=LAB),
    ],
)
def test_prediction_is_within_a_fifth_of_the_simulation(
    charter: Charter, pcs: int, dialable_pcs: int, simulated_s: float, compared_costs: tuple[str, ...]
) -> None:
    """The simulation is that of `tapestry bench home`."""
    typical = simulate_typical_costs(charter, pcs=pcs, dialable=dialable_pcs, seconds=simulated_s)

    for costs in (typical.dialable, typical.behind_nat):
        assert costs is not None
        predicted_over_simulated = cost_ratios(costs.stated, costs.simulated)
        for name in compared_costs:
            assert predicted_over_simulated[name] == pytest.approx(1, abs=TOLERANCE), name


@pytest.mark.parametrize(
    ("is_dialable", "owned_share", "max_growth_bytes"),
    [(False, 0, 100e6), (True, 0.05, 400e6)],
    ids=["behind NAT", "dialable"],
)
def test_daily_disk_growth_and_writes_in_the_public_run_stay_within_limits(
    is_dialable: bool, owned_share: float, max_growth_bytes: float
) -> None:
    run_peers = RunPeers(trainers=50, auxiliary=1, dialable=11)
    peer = PeerInRun(charter=PUBLIC_RUN, run_peers=run_peers, is_dialable=is_dialable, is_voter=True)

    costs = peer.daily(PUBLIC_RUN.training.round_seconds)

    assert peer.owned_share == pytest.approx(owned_share)
    assert costs.growth_bytes < max_growth_bytes
    assert costs.written_bytes < 100e9


@pytest.mark.parametrize("change", [{"is_voter": True}, {"has_own_text": True}, {"is_archive": True}])
def test_only_a_non_voter_on_the_runs_text_is_quoted_few_writes(change: dict[str, bool]) -> None:
    run_peers = RunPeers(trainers=50, auxiliary=1, dialable=11)
    volunteer = PeerInRun(charter=PUBLIC_RUN, run_peers=run_peers, is_dialable=False, has_own_text=False)
    round_s = PUBLIC_RUN.training.round_seconds

    assert volunteer.daily(round_s).written_bytes < 5e9
    assert replace(volunteer, **change).daily(round_s).written_bytes > 40e9


@LAB
def test_predicted_writes_of_a_non_voter_are_within_a_fifth_of_the_simulation() -> None:
    charter = change_training(charters.founded_charter(parameters=14 * 10**6, link_mbit=LINK_MBIT), round_seconds=120.0)

    typical = simulate_typical_costs(charter, pcs=2, dialable=0, seconds=4 * 3600, has_own_text=False)

    assert typical.behind_nat is not None
    predicted_over_simulated = cost_ratios(typical.behind_nat.stated, typical.behind_nat.simulated)
    assert predicted_over_simulated["written_bytes"] == pytest.approx(1, abs=TOLERANCE)


@pytest.mark.parametrize(("servers", "owns_chunks"), [(8, False), (1, True)])
def test_pc_in_a_large_swarm_owns_only_chunks_that_servers_leave_and_its_link_carries(
    servers: int, owns_chunks: bool
) -> None:
    others = RunPeers(trainers=999, auxiliary=servers, dialable=servers + 6)
    run_peers = others.with_new_peer(trains=True, is_dialable=True)

    peer = PeerInRun(charter=PUBLIC_RUN, run_peers=run_peers, is_dialable=True)

    assert bool(peer.owned_share) == owns_chunks
    transfer_s = 8 * max(peer.round_bytes) / (LINK_MBIT * 1e6)
    assert transfer_s < 300


def test_doctor_predicts_a_day_behind_nat_and_a_dialable_one() -> None:
    behind_nat, dialable = daily_findings(PUBLIC_RUN, ASSUMED_PEERS, TrainerSetup())

    assert "among 51 peers, 10 of them dialable" in behind_nat.found
    assert "of writes" in behind_nat.found
    assert "11 of them" in dialable.found, "this peer is the eleventh"


def test_doctor_predicts_no_day_for_a_run_whose_rounds_are_not_timed() -> None:
    untimed_run = charters.charter_of_release_0_8(10**9)

    assert not daily_findings(untimed_run, ASSUMED_PEERS, TrainerSetup())
