"""`tapestry bench home --rough` simulates a run of home PCs with bad links, outages and broken PCs.

`Conduct` compares what each PC really did with how the run treated it. A PC is *named* when a message objects to its
work, and its *credit* is the tokens attributed to it. The report's targets are called *bars*.
"""

import asyncio
import dataclasses
import json
from typing import Any

import msgspec
import numpy as np
import pytest
import torch
from msgspec.structs import replace

from benchmarks.home import day, learning, report
from benchmarks.home.conduct import Conduct
from benchmarks.home.figures import Document
from benchmarks.home.links import HostLink
from benchmarks.home.log import Session
from benchmarks.home.measure import with_rough_bars
from benchmarks.home.network import HomeNetwork
from benchmarks.home.scale import Scale
from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.clock import monotonic_s
from swarm.net import wire
from swarm.net.transport import Stream, StreamLostError
from swarm.reduce.judge import Agreement, Judge
from swarm.telemetry import warnings
from tests.unit.benchmarks.home_runs import (
    CHARTER,
    DIALABLE_PC,
    NAT_PC,
    OTHER_NAT_PC,
    PUBLIC_RUN,
    STATE_PIECE,
    STATE_PIECE_S,
    STORED_RESULT,
    connect_three_pcs,
    run_bench_home,
)

ROUGH_RUN = replace(PUBLIC_RUN, rough=True, servers=2)
SCALE = Scale(CHARTER, 3, min_elements=learning.PARAMETERS)
HONEST_PC = "12D3sound-pc"
BROKEN_PC = "12D3broken-pc"


def make_pc(**changes: Any) -> day.Host:
    return dataclasses.replace(day.Host(kind="steady", up_bps=20e6, down_bps=100e6), **changes)


def make_conduct() -> Conduct:
    """Watch `HONEST_PC` as machine 0, and `BROKEN_PC` as machine 1."""
    return Conduct(SCALE.run, {HONEST_PC: HostLink(make_pc()), BROKEN_PC: HostLink(make_pc(fault="noise"))})


def is_on(host: day.Host, hour: float) -> bool:
    return any(stay.from_s <= hour * day.HOUR_S < stay.to_s for stay in host.stays)


def test_simulated_machines_have_every_kind_of_fault() -> None:
    first_server, second_server, *pcs = day.hosts(ROUGH_RUN)

    # Forty PCs arrive at once. The first server fails three times, and during its last outage two PCs are off too.
    assert sum(is_on(pc, hour=1.1) and not is_on(pc, hour=0.9) for pc in pcs) == 40
    for hour in (0.9, 2.6, 4.5):
        assert not is_on(first_server, hour)
        assert is_on(second_server, hour)
    assert [is_on(pc, hour=4.5) for pc in pcs[:3]] == [False, False, True]
    assert all(is_on(pc, hour=5.1) for pc in pcs[:3])

    broken_pcs = [pc for pc in pcs if pc.fault]
    assert [pc.fault for pc in broken_pcs] == ["noise", "repeats", "idle"]
    assert {pc.kind for pc in broken_pcs} == {"steady"}

    # Ten links lose packets, and five pairs of PCs share a household's link.
    assert sorted(pc.loss for pc in pcs if pc.loss) == [0.001] * 5 + [0.01] * 5
    assert len({pc.up_bps for pc in pcs}) == len({pc.new_addresses_s for pc in pcs}) == 45
    assert sum(pc.is_dialable for pc in pcs) == 10


LOSS_SLOWDOWN = 19.1 / 0.9
"""The Mbit/s of a real connection without packet loss, and with 1 %."""
CHUNK_RESULT = wire.encode(wire.ChunkResult(0, b"", memoryview(bytes(100))))


@pytest.mark.parametrize(
    ("trouble", "frame", "expected_s"),
    [
        pytest.param({"household": 1}, STATE_PIECE, 2 * STATE_PIECE_S, id="shared uplink"),
        pytest.param({"loss": 0.01}, STATE_PIECE, LOSS_SLOWDOWN * STATE_PIECE_S, id="loss"),
        pytest.param({"loss": 0.01, "trouble_from_s": 100}, STATE_PIECE, STATE_PIECE_S, id="later loss"),
        pytest.param({"up_bps": 1e12, "cores": 1}, CHUNK_RESULT, 0.056, id="limited by the processor"),
    ],
)
def test_link_trouble_slows_two_senders_by_the_expected_time(
    trouble: dict[str, Any], frame: bytes, expected_s: float
) -> None:
    async def receive_one_frame(stream: Stream) -> None:
        await stream.receive(wire.MAX_CONTROL_BYTES)

    async def scenario() -> None:
        hosts = {DIALABLE_PC: make_pc(down_bps=1e12), NAT_PC: make_pc(**trouble), OTHER_NAT_PC: make_pc(**trouble)}
        network = HomeNetwork(0, Scale(CHARTER, 3), {peer: HostLink(host) for peer, host in hosts.items()})
        network.latency_s = lambda: 0.03
        for peer in hosts:
            await network.plug_in(peer).serve(receive_one_frame)
        streams = [await network.connect(sender, DIALABLE_PC) for sender in (NAT_PC, OTHER_NAT_PC)]

        began_s = monotonic_s()
        await asyncio.gather(*(stream.send(frame) for stream in streams))

        assert monotonic_s() - began_s == pytest.approx(expected_s, rel=0.05)

    run_virtual(scenario())


def test_a_new_address_breaks_streams_and_is_found_a_minute_later() -> None:
    async def scenario() -> None:
        network = await connect_three_pcs(arrivals_s=[])
        stream = await network.connect(NAT_PC, DIALABLE_PC)

        network.change_address(DIALABLE_PC)

        with pytest.raises(StreamLostError, match="old address"):
            await network.connect(OTHER_NAT_PC, DIALABLE_PC)
        with pytest.raises(StreamLostError):
            await stream.receive(1)
        await network.connect(OTHER_NAT_PC, DIALABLE_PC)
        assert monotonic_s() == pytest.approx(60, abs=0.2)

    run_virtual(scenario())


def correlate_with_text(update_F: np.ndarray, *, pc: int, round_number: int, steps: int) -> float:
    """Return how well an update of the first fragment follows the gradient of a PC's text in one round."""
    text = learning.batches(pc, round_number, steps).flatten(0, 1)
    gradient_N = learning.gradient(torch.as_tensor(SCALE.base_N), text).numpy()
    gradient_F = np.concatenate([gradient_N[in_vector] for in_vector, _ in SCALE.run.fragments.chunk_slices(0)])
    return np.corrcoef(gradient_F, update_F)[0, 1]


@pytest.mark.parametrize("fault", ["", "noise", "repeats", "idle"])
def test_only_an_honest_update_follows_the_text_that_it_claims(fault: day.Fault) -> None:
    # These steps claim 32 sequences, as many as a spot check compares. With only a few, luck decides the result.
    steps = 64

    async def scenario() -> None:
        conduct = make_conduct()
        learner = learning.Learner(SCALE.run, conduct, 1, make_pc(fault=fault))

        learner.make_update(1, SCALE.base_N, steps)  # rounds 1 and 5 both average the first fragment
        update_F, claimed_steps = learner.make_update(5, SCALE.base_N, steps)

        own, *others = [correlate_with_text(update_F, pc=pc, round_number=5, steps=steps) for pc in range(1, 21)]
        follows_own_text = own > np.mean(others) + 4 * np.std(others)
        assert follows_own_text == (not fault)
        assert bool(conduct.broken) == bool(fault)
        assert update_F.any()
        assert claimed_steps == (16 * steps if fault == "idle" else steps)

    run_virtual(scenario())


def test_guard_warnings_count_as_naming_a_pc_but_connection_notes_do_not() -> None:
    async def scenario() -> None:
        conduct = make_conduct()
        judge = Judge(lambda text: conduct.add_event(events.Note(text=text)))

        # Three messages object to the honest PC: its update is too long, it disagrees with the others, it is useless.
        judge.observe_length(HONEST_PC, 5, 2)
        for agreement in (-1, 1, 1):  # it is left out, and then pardoned
            judge.observe_chunk({HONEST_PC: Agreement(agreement, 1)}, {})
        conduct.add_event(events.Note(text=warnings.useless_updates(1, [HONEST_PC], 2)))
        conduct.add_event(events.Note(text=f"{BROKEN_PC} announces addresses that do not work"))

        (case,) = conduct.honest_named.values()
        assert (case.host, case.messages) == (0, 3)

    run_virtual(scenario())


@pytest.mark.parametrize(
    ("hours", "reaction_s", "is_met"),
    [(4, 5000, True), (4, 7300, False), (4, None, False), (1.5, None, None)],
    ids=["in time", "late", "never", "too early to tell"],
)
def test_naming_and_arrival_are_judged_by_their_time(hours: float, reaction_s: int | None, is_met: bool | None) -> None:
    """After `reaction_s`, the run names a broken PC, and counts a newcomer. Otherwise it names the wrong PC."""
    does_react = reaction_s is not None
    arrival_s = 3600
    newcomer = Session(0, arrival_s, counted_s=arrival_s + reaction_s if does_react else None)
    document = msgspec.json.decode(STORED_RESULT.read_bytes(), type=Document)
    document = replace(document, setup=replace(ROUGH_RUN, days=hours / 24))

    async def scenario() -> None:
        conduct = make_conduct()
        conduct.add_broken_update(1, 1)
        await asyncio.sleep(reaction_s or 0)
        conduct.add_event(events.OwnerBarred(round=2, peer=BROKEN_PC if does_react else HONEST_PC, rounds=1))

        result = with_rough_bars(document, conduct, [newcomer])

        bars = {bar.name: bar.met for bar in result.bars}
        assert bars["broken_named_s"] == is_met
        assert bars["outage_arrival_s"] == is_met
        assert bars["honest_named"] == does_react, "this bar is met if no honest PC was named"
        assert ("broken machine 1 (noise): never named" in report.lines(result)) == (not does_react)

    run_virtual(scenario())


def test_a_short_run_judges_the_credit_of_an_idle_pc(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(day, "_FAULT_BY_PC", {1: "idle"})
    monkeypatch.setattr(day, "_HOUSEMATE_LAST_DIGIT", None)
    options = "--rough --peers 2 --night-share 0 --down-mbit 1000 --days 0.02 --json"

    result = json.loads(run_bench_home(*options.split()).stdout)

    assert result["setup"]["servers"] == 2
    assert result["cases"][0]["fault"] == "idle"
    assert 0.9 < result["counted_share"] <= 1, "its claims are not among the honest tokens"
    assert 0 < result["unearned_credit_share"] < 1
    is_met = {bar["name"]: bar["met"] for bar in result["bars"]}
    assert is_met.keys() <= report.ROUGH_FIGURES.keys()
    assert is_met["forks"]
    assert is_met["errors"]
    assert is_met["longest_pause_s"]
    assert is_met["unearned_credit_share"] is False


def test_too_many_pcs_are_refused() -> None:
    outcome = run_bench_home("--rough", "--peers", "101")

    assert outcome.exit_code == 2
    assert "--peers 100" in " ".join(outcome.stderr.split())
