"""The daily costs that `join` and `doctor` predict, compared with the simulation of `bench home`."""

import pytest
from msgspec.structs import replace

from benchmarks.home import charters
from peers.machine.daily import PeerInRun
from peers.machine.peer_role import RunPeers
from peers.machine.trainer_memory import TrainerSetup
from peers.tools.doctor.needs import ASSUMED_PEERS, daily_findings
from tests.lab.disk.steady import TOLERANCE, ratios, usual
from tests.long import LAB, LONG

PUBLIC = charters.founded_charter(10**9, 20)
SMALL = charters.founded_charter(10**6, 20)
SMALL = replace(SMALL, training=replace(SMALL.training, round_seconds=4.0))
ALL = ("growth_bytes", "written_bytes", "traffic_bytes")


@LONG
@pytest.mark.parametrize(
    ("is_public", "pcs", "dialable", "seconds", "figures"),
    [
        (False, 3, 1, 220, ALL),
        # Saves are hours apart, so only a whole day gives their mean.
        (True, 4, 2, 3000, ("growth_bytes", "traffic_bytes")),
        pytest.param(True, 6, 2, 86_400, ALL, marks=LAB),
        pytest.param(True, 50, 10, 6000, ("growth_bytes", "traffic_bytes"), marks=LAB),
    ],
)
def test_prediction_is_within_a_fifth_of_the_simulation(
    is_public: bool, pcs: int, dialable: int, seconds: float, figures: tuple[str, ...]
) -> None:
    found = usual(PUBLIC if is_public else SMALL, pcs=pcs, dialable=dialable, seconds=seconds)
    for pair in (found.dialable, found.behind_nat):
        assert pair is not None
        stated = ratios(pair.stated, pair.simulated)
        assert {name: stated[name] for name in figures} == pytest.approx(dict.fromkeys(figures, 1), abs=TOLERANCE)


@pytest.mark.parametrize(("is_dialable", "growth_bytes"), [(False, 100e6), (True, 400e6)])
def test_daily_disk_growth_and_writes_in_the_public_run_stay_within_limits(
    is_dialable: bool, growth_bytes: float
) -> None:
    place = PeerInRun(
        charter=PUBLIC,
        run_peers=RunPeers(trainers=50, auxiliary=1, dialable=11),
        is_dialable=is_dialable,
        is_voter=True,
    )
    stated = place.daily(PUBLIC.training.round_seconds)
    assert place.owned_share == pytest.approx(0.05 * is_dialable)
    assert stated.growth_bytes < growth_bytes
    assert stated.written_bytes < 100e9


@pytest.mark.parametrize(("auxiliary", "owns"), [(8, False), (1, True)])
def test_pc_in_a_large_swarm_owns_only_chunks_that_servers_leave_and_its_link_carries(
    auxiliary: int, owns: bool
) -> None:
    run_peers = RunPeers(trainers=999, auxiliary=auxiliary, dialable=auxiliary + 6).with_new_peer(
        trains=True, is_dialable=True
    )
    place = PeerInRun(charter=PUBLIC, run_peers=run_peers, is_dialable=True)
    assert bool(place.owned_share) == owns
    assert 8 * max(place.round_bytes) < 300 * 20e6


def test_doctor_predicts_dialable_and_nat_days_only_for_timed_rounds() -> None:
    hidden, dialable = daily_findings(PUBLIC, ASSUMED_PEERS, TrainerSetup())
    assert "among 51 peers, 10 of them dialable" in hidden.found
    assert "11 of them" in dialable.found
    assert "of writes" in hidden.found
    assert not daily_findings(charters.charter_of_release_0_8(10**9), ASSUMED_PEERS, TrainerSetup())
