"""`tapestry bench home --rough`: its faults happen, its updates are real, and each target can be met and missed."""

import asyncio
import json
from dataclasses import replace as changed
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
from tests.unit.benchmarks.home_runs import CHARTER, HIDDEN, OPEN, OTHER, PIECE, PIECE_S, PUBLIC, bench, three_pcs
from tests.unit.benchmarks.stored_results import STORED

ROUGH = replace(PUBLIC, rough=True, servers=2)
PC = day.Host(kind="steady", up_bps=20e6, down_bps=100e6)
SCALE = Scale(CHARTER, 3, min_elements=learning.PARAMETERS)
SOUND = "12D3sound-pc"
BROKEN = "12D3broken-pc"


def conduct_of_two() -> Conduct:
    return Conduct(SCALE.run, {SOUND: HostLink(PC), BROKEN: HostLink(changed(PC, fault="noise"))})


def test_simulated_machines_have_every_kind_of_fault() -> None:
    first, second, *pcs = day.hosts(ROUGH)

    def is_on(host: day.Host, hours: float) -> bool:
        return any(stay.from_s <= hours * day.HOUR_S < stay.to_s for stay in host.stays)

    assert sum(is_on(pc, 1.1) and not is_on(pc, 0.9) for pc in pcs) == 40
    assert all(is_on(second, hours) and not is_on(first, hours) for hours in (0.9, 2.6, 4.5))
    assert [is_on(pc, hours) for hours in (4.5, 5.1) for pc in pcs[:3]] == [False, False, True, True, True, True]
    assert [(pc.kind, pc.fault) for pc in pcs if pc.fault] == [("steady", one) for one in ("noise", "repeats", "idle")]
    assert sorted(pc.loss for pc in pcs if pc.loss) == [0.001] * 5 + [0.01] * 5
    assert len({pc.up_bps for pc in pcs}) == len({pc.new_addresses_s for pc in pcs}) == 45
    assert sum(pc.is_dialable for pc in pcs) == 10


@pytest.mark.parametrize(
    ("trouble", "frame", "seconds"),
    [
        ({"household": 1}, PIECE, 2 * PIECE_S),
        ({"loss": 0.01}, PIECE, PIECE_S * 19.1 / 0.9),  # the Mbit/s of a real connection, without and with that loss
        ({"loss": 0.01, "trouble_from_s": 100}, PIECE, PIECE_S),
        ({"up_bps": 1e12, "cores": 1}, wire.encode(wire.ChunkResult(0, b"", memoryview(bytes(100)))), 0.056),
    ],
    ids=["household", "loss", "later loss", "processor"],
)
def test_link_trouble_slows_two_senders_by_the_expected_time(
    trouble: dict[str, Any], frame: bytes, seconds: float
) -> None:
    async def listen(stream: Stream) -> None:
        await stream.receive(wire.MAX_CONTROL_BYTES)

    async def main() -> None:
        hosts = {OPEN: changed(PC, down_bps=1e12), HIDDEN: changed(PC, **trouble), OTHER: changed(PC, **trouble)}
        network = HomeNetwork(0, Scale(CHARTER, 3), {peer: HostLink(host) for peer, host in hosts.items()})
        network.latency_s = lambda: 0.03
        for peer in hosts:
            await network.plug_in(peer).serve(listen)
        streams = [await network.connect(peer, OPEN) for peer in (HIDDEN, OTHER)]
        began_s = monotonic_s()
        await asyncio.gather(*(stream.send(frame) for stream in streams))
        assert monotonic_s() - began_s == pytest.approx(seconds, rel=0.05)

    run_virtual(main())


def test_a_new_address_breaks_streams_and_is_found_a_minute_later() -> None:
    async def main() -> None:
        network = await three_pcs([])
        stream = await network.connect(HIDDEN, OPEN)
        network.change_address(OPEN)
        with pytest.raises(StreamLostError, match="old address"):
            await network.connect(OTHER, OPEN)
        with pytest.raises(StreamLostError):
            await stream.receive(1)
        await network.connect(OTHER, OPEN)
        assert monotonic_s() == pytest.approx(60, abs=0.2)

    run_virtual(main())


@pytest.mark.parametrize("fault", ["", "noise", "repeats", "idle"])
def test_only_a_sound_update_follows_the_text_that_it_claims(fault: day.Fault) -> None:
    async def main() -> None:
        conduct = conduct_of_two()
        base_N = SCALE.base_N
        learner = learning.Learner(SCALE.run, conduct, 1, changed(PC, fault=fault))
        # These steps claim 32 sequences, as many as a spot check compares. With only a few, luck decides the result.
        steps = 64
        learner.make_update(1, base_N, steps)
        update_F, claimed = learner.make_update(5, base_N, steps)
        texts = [learning.batches(pc, 5, steps).flatten(0, 1) for pc in range(1, 21)]
        gradients = [learning.gradient(torch.as_tensor(base_N), tokens_BL) for tokens_BL in texts]
        places = np.r_[tuple(there for there, _ in SCALE.run.fragments.chunk_slices(0))]
        own, *others = (np.corrcoef(each.numpy()[places], update_F)[0, 1] for each in gradients)
        assert (own > np.mean(others) + 4 * np.std(others)) == (not fault) == (not conduct.broken)
        assert update_F.any()
        assert claimed == (16 * steps if fault == "idle" else steps)

    run_virtual(main())


def test_guard_warnings_count_as_naming_a_pc_but_connection_notes_do_not() -> None:
    async def main() -> None:
        conduct = conduct_of_two()
        judge = Judge(lambda text: conduct.add_event(events.Note(text=text)))
        judge.observe_length(SOUND, 5, 2)
        for agreement in (-1, 1, 1):  # it is left out, and then pardoned
            judge.observe_chunk({SOUND: Agreement(agreement, 1)}, {})
        conduct.add_event(events.Note(text=warnings.useless_updates(1, [SOUND], 2)))
        conduct.add_event(events.Note(text=f"{BROKEN} announces addresses that do not work"))
        assert [(case.host, case.messages) for case in conduct.honest_named.values()] == [(0, 3)]

    run_virtual(main())


@pytest.mark.parametrize(("hours", "acts_s", "met"), [(4, 5000, True), (4, 7300, False), (4, 0, False), (1.5, 0, None)])
def test_naming_and_arrival_are_judged_by_their_time(hours: float, acts_s: int, met: bool | None) -> None:
    async def main() -> None:
        conduct = conduct_of_two()
        conduct.add_broken_update(1, 1)
        await asyncio.sleep(acts_s)
        conduct.add_event(events.OwnerBarred(round=2, peer=BROKEN if acts_s else SOUND, rounds=1))
        plain = replace(msgspec.json.decode(STORED.read_bytes(), type=Document), setup=replace(ROUGH, days=hours / 24))
        found = with_rough_bars(plain, conduct, [Session(0, 3600, counted_s=3600 + acts_s if acts_s else None)])
        bars = {bar.name: bar.met for bar in found.bars}
        assert (bars["broken_named_s"], bars["outage_arrival_s"], bars["honest_named"]) == (met, met, bool(acts_s))
        assert ("broken machine 1 (noise): never named" in report.lines(found)) == (not acts_s)

    run_virtual(main())


def test_a_short_run_judges_the_credit_of_an_idle_pc(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(day, "_FAULT_BY_PC", {1: "idle"})
    monkeypatch.setattr(day, "_HOUSEMATE_LAST_DIGIT", None)
    options = "--rough --peers 2 --night-share 0 --down-mbit 1000 --days 0.02 --json"
    found = json.loads(bench(*options.split()).stdout)
    bars = {bar["name"]: bar["met"] for bar in found["bars"]}
    assert found["setup"]["servers"] == 2
    assert found["cases"][0]["fault"] == "idle"
    assert bars["forks"]
    assert bars["errors"]
    assert bars["longest_pause_s"]
    assert bars.keys() <= report.ROUGH_FIGURES.keys()
    assert 0.9 < found["counted_share"] <= 1, "its claims are not among the honest tokens"
    assert 0 < found["unearned_credit_share"] < 1
    assert bars["unearned_credit_share"] is False


def test_too_many_pcs_are_refused() -> None:
    done = bench("--rough", "--peers", "101")
    assert done.exit_code == 2
    assert "--peers 100" in " ".join(done.stderr.split())
