"""Bars on wall-clock time, which hold only on a quiet machine: `make lab NAME=timing`."""

import signal
import time
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from statistics import median

import pytest

from benchmarks.overlap.measure import measure
from benchmarks.overlap.rows import ScaledRun
from benchmarks.wan import lab, probe
from benchmarks.wan.topology import Border, Host, Topology
from peers.demo.settings import PILOT_MODEL
from swarm import events
from swarm.charter import manifest
from swarm.net.invite import Invite, encode
from tests.processes.commands import Peer, descendants, is_alive, run_as_process, wait_for
from tests.processes.conftest import LOOPBACK, Bootstrap, Fleet
from tests.processes.credentials import Credentials, write_labelled_text
from tests.processes.namespace_support import used_capacity_share

BEYOND_IMPORTS_S = 10.0
"""Seconds to join beside imports and one round."""
STOP_S = 5.0
COMMAND_S = 3.0
"""Seconds that a command may take to start."""
MBIT = 1_000_000
ROUND_TRIP_S = 0.04


@pytest.fixture
def pilot(tmp_path: Path) -> Iterator[Fleet]:
    """Two peers of the pilot's run (with the witness a quorum) that have committed a few rounds."""
    credentials = Credentials(
        tmp_path / "credentials",
        model=PILOT_MODEL,
        training=manifest.Training(inner_steps=10),
        chunk_elements=manifest.Reduce().chunk_elements,
        admission="mixed",
    )
    bootstrap = Bootstrap(credentials, tmp_path / "bootstrap")
    fleet = Fleet(credentials, bootstrap, tmp_path / "fleet")
    try:
        for name in ("ada", "bo"):
            fleet.start(name)
        fleet["ada"].wait_for_round(3)
        yield fleet
    finally:
        fleet.end()
        bootstrap.kill()


def round_s(peer: Peer) -> float:
    """Median seconds from one commit to the next."""
    stamped = map(events.decode_line, (peer.state / "events.jsonl").read_bytes().splitlines())
    commits = [entry.at for entry in stamped if isinstance(entry.event, events.RoundCommitted)]
    return median(later - earlier for earlier, later in pairwise(commits))


def test_a_newcomer_is_counted_soon_and_ctrl_c_ends_it_soon(pilot: Fleet) -> None:
    newcomer = pilot.start("dee")
    counted = newcomer.wait_for(events.FirstCounted)
    # Node and trainer import side by side, and no update is counted before both have.
    imports_s = max(counted.imports_s, counted.trainer_imports_s)
    assert 0 < counted.seconds - imports_s <= BEYOND_IMPORTS_S + round_s(pilot["ada"]), counted
    assert newcomer.end(signal.SIGINT, STOP_S) == 0


def test_a_volunteer_is_counted_soon_and_a_pause_frees_its_machine_soon(pilot: Fleet, tmp_path: Path) -> None:
    invite = encode(Invite(pilot.credentials.run_id, (pilot.bootstrap.start(),)))
    data = write_labelled_text(tmp_path / "data", "volunteer")
    peer = pilot.peers["volunteer"] = Peer(
        tmp_path / "state", invite, "--data", data, "--listen", LOOPBACK, subcommand="join"
    )
    counted = peer.wait_for(events.FirstCounted)
    imports_s = counted.imports_s + counted.trainer_imports_s
    assert counted.seconds - imports_s <= BEYOND_IMPORTS_S + round_s(pilot["ada"]), counted
    trainer = peer.child("peers.training.trainer")
    began_s = time.monotonic()
    assert run_as_process("pause", "--state", peer.state).returncode == 0
    assert not is_alive(trainer)
    assert time.monotonic() - began_s < STOP_S + COMMAND_S


def test_a_killed_peer_is_gone_soon_and_counts_again_within_two_rounds(pilot: Fleet) -> None:
    """Nobody waits until the announcement of its former life expires."""
    dead = pilot.bootstrap.start()
    peer = pilot.start_all()["cy"]
    peer.wait_for_round(peer.round + 2)
    family = descendants(peer.pid)
    pilot.bootstrap.kill()
    peer.kill()
    wait_for("the end of node, trainer and daemon", lambda: not any(map(is_alive, family)), 10.0)
    again = pilot.start("cy", "--join", pilot["ada"].address, join=dead)
    assert again.wait_for(events.FirstCounted).round <= again.wait_for(events.StateReady).round + 2


def test_links_reach_their_rate_and_their_delay() -> None:
    hosts = (Host(rate_bps=20 * MBIT), Host(rate_bps=20 * MBIT), Host(rate_bps=5 * MBIT))
    with lab.start_lab(Topology(hosts=hosts, round_trip_s=ROUND_TRIP_S)) as network:
        assert probe.round_trip_s(network, 0, 1) < ROUND_TRIP_S + 0.03
        transfer = probe.transfer(network, [(0, 1), (0, 2)], seconds=2.0)
    source, fast, slow = transfer.traffic.hosts
    assert used_capacity_share(source.out_bytes, hosts[0].rate_bps, transfer) > 0.5
    assert used_capacity_share(slow.in_bytes, hosts[2].rate_bps, transfer) > 0.5
    assert fast.in_bytes > slow.in_bytes
    assert transfer.traffic.core_drops == 0


def test_a_border_reaches_its_rate_and_hosts_behind_it_are_near() -> None:
    topology = Topology(
        hosts=tuple(Host(rate_bps=40 * MBIT, region=region) for region in ("DE", "DE", "JP", "JP")),
        borders=tuple(Border(region=region, rate_bps=10 * MBIT) for region in ("DE", "JP")),
        round_trip_s=ROUND_TRIP_S,
    )
    with lab.start_lab(topology) as network:
        assert probe.round_trip_s(network, 0, 1) < ROUND_TRIP_S / 2
        abroad = probe.transfer(network, [(0, 2), (1, 3)], seconds=2.0)
        assert used_capacity_share(abroad.traffic.borders[0].out_bytes, 10 * MBIT, abroad) > 0.5
        home = probe.transfer(network, [(0, 1)], seconds=1.0)
        assert used_capacity_share(home.traffic.hosts[1].in_bytes, 40 * MBIT, home) > 0.5


def test_every_step_beside_a_round_is_counted() -> None:
    scaled_run = ScaledRun(parameters=600_000, step_s=0.05, inner_steps=10, link_bps=10 * MBIT, round_trip_s=0.004)
    figures = measure("tiny", scaled_run, phases=2, notify=print, count=2)
    assert figures.steps_per_round > 0.9 * scaled_run.inner_steps
    assert figures.counted_share == 1
