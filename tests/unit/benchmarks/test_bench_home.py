"""`tapestry bench home`: the timing of its simulated links, and its targets ("bars"), which a small run meets."""

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from benchmarks.home import charters, day
from benchmarks.home.bars import are_counted_within
from benchmarks.home.disk import Disk
from benchmarks.home.links import RELAYED
from benchmarks.home.log import Log, Session
from benchmarks.home.scale import Scale
from benchmarks.memory_network import run_virtual
from peers.founding.useful_size import predict_useful_size
from swarm.charter import files
from swarm.charter.signing import SignedCharter
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from tests.long import LAB, LONG
from tests.unit.benchmarks.home_runs import CHARTER, HIDDEN, OPEN, OTHER, PIECE, PIECE_S, PUBLIC, bench, three_pcs

OF_A_DAY = ("other_disk_bytes_per_day", "owner_disk_bytes_per_day", "written_bytes_per_day")


@pytest.mark.parametrize(
    ("ways", "pieces"),
    [
        ([(OPEN, HIDDEN)], 1),
        ([(OPEN, HIDDEN), (OPEN, OTHER)], 2),
        ([(HIDDEN, OPEN), (OTHER, OPEN)], 1),
        ([(HIDDEN, OTHER), (OTHER, HIDDEN)], 2),
    ],
)
def test_frames_share_the_uplinks_of_senders_and_relays(ways: list[tuple[PeerId, PeerId]], pieces: int) -> None:
    async def main() -> None:
        network = await three_pcs(arrivals_s := [])
        await asyncio.gather(*[(await network.connect(*way)).send(PIECE) for way in ways])
        await asyncio.sleep(1)
        assert arrivals_s == pytest.approx([pieces * PIECE_S] * len(ways), abs=0.3)
        assert bool(network.links[OPEN].sent_bytes[RELAYED]) == (OPEN not in ways[0])

    run_virtual(main())


def test_short_frames_delay_long_ones_on_the_same_link() -> None:
    async def main() -> None:
        network = await three_pcs(arrivals_s := [])
        sending = asyncio.create_task((await network.connect(OPEN, HIDDEN)).send(PIECE))
        chatty = await network.connect(OPEN, OTHER)
        for _ in range(1000):
            await chatty.send(wire.encode(wire.CharterIs(bytes(2200))))  # a millisecond each
        await sending
        await asyncio.sleep(1)
        assert arrivals_s[-1] == pytest.approx(PIECE_S + 1, abs=0.2)

    run_virtual(main())


@pytest.mark.parametrize(("is_silent", "noticed_s"), [(False, 0), (True, 60)])
def test_a_machine_without_power_closes_no_stream(is_silent: bool, noticed_s: float) -> None:
    async def main() -> None:
        network = await three_pcs([])
        stream = await network.connect(HIDDEN, OPEN)
        await asyncio.sleep(0)
        network.unplug(OPEN, is_silent=is_silent)
        with pytest.raises(StreamLostError):
            await stream.receive(1)
        assert monotonic_s() == pytest.approx(noticed_s, abs=0.2)

    run_virtual(main())


def test_the_default_machines_are_those_of_the_public_run() -> None:
    _, *pcs = day.hosts(PUBLIC)
    nightly = [pc for pc in pcs if pc.kind == "night"]
    assert (len(pcs), len(nightly), sum(pc.is_dialable for pc in pcs)) == (50, 40, 10)
    assert sum(pc.is_dialable for pc in pcs if pc.kind == "steady") == 2
    assert {stay.says_goodbye for pc in nightly for stay in pc.stays} == {True, False}


@pytest.mark.parametrize(
    ("counted_s", "end_s", "verdict"), [(50.0, 500, True), (200.0, 500, False), (None, 500, False), (None, 50, None)]
)
def test_pc_that_is_never_counted_misses_the_target(
    counted_s: float | None, end_s: float, verdict: bool | None
) -> None:
    sessions = [Session(1, 0.0, counted_s=10.0), Session(2, 0.0, counted_s=counted_s)]
    assert are_counted_within(sessions, 100.0, end_s) is verdict


def test_two_records_after_the_same_one_are_a_fork() -> None:
    async def main() -> None:
        log = Log({})
        roster = SimpleNamespace(participants=(), ballot=SimpleNamespace(leader=OPEN))
        for digest, forks in ((b"a", 0), (b"ab", 0), (b"ab", 0), (b"ac", 1), (b"acd", 1)):
            value = SimpleNamespace(previous=digest[:-1], round=len(digest), contributors=())
            log.add_record(SimpleNamespace(digest=digest, value=value, roster=roster), None)
            assert log.forks == forks

    run_virtual(main())


@pytest.mark.parametrize(("days", "unjudged"), [(0.06, ["outage_pause_s"]), pytest.param(0.2, [], marks=LAB)])
@LONG
def test_small_run_of_a_founders_charter_meets_the_targets(tmp_path: Path, days: float, unjudged: list[str]) -> None:
    charter = replace(CHARTER, training=replace(CHARTER.training, round_seconds=400.0))
    files.write(tmp_path / "charter.toml", SignedCharter(charter=charter))
    options = f"--peers 4 --days {days} --nat-share 0.5 --night-share 0.25 --json"
    done = bench(*options.split(), "--charter", str(tmp_path / "charter.toml"), "--out", str(tmp_path))
    found = json.loads(done.stdout)
    assert {bar["name"]: bar["met"] for bar in found["bars"] if not bar["met"]} == dict.fromkeys(
        [*unjudged, *OF_A_DAY, "decay_day"]
    ), found
    assert found["newcomer_s"] > 8 * 4e9 / 100e6, "the state has to pass a downlink"
    assert found["counted_share"] <= 1, "no token counts twice"
    assert found["longest_pause_s"] >= 400
    assert found["largest_owner_share"] <= 0.5
    assert 0 < found["leader_bytes_per_round"] < found["disk_bytes_per_day"] < found["written_bytes_per_day"]
    assert 0 < found["other_disk_bytes_per_day"] < found["owner_disk_bytes_per_day"] == found["disk_bytes_per_day"]
    assert found["dht_bytes_per_day"] < 20e6, "peers use the DHT once a minute"
    on = found["on"]
    assert 1 < on["pcs"]["mean"] < on["pcs"]["peak"] == 4 < on["gpus"]["peak"] <= 40
    assert 4 < found["decay_day"] < 72, "the charter is planned for a smaller swarm"
    assert found["enough"]["gpus"] == predict_useful_size(charter).gpus
    assert (tmp_path / "home.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize(("parameters", "is_filed"), [(10**9, False), (3 * 10**9, True)])
def test_disk_writes_include_the_state_if_it_is_stored_in_files(parameters: int, is_filed: bool) -> None:
    scale = Scale(charters.founded_charter(parameters, 20), 4)
    disk = Disk(scale, {}, print)
    run_virtual(disk.save_results(1, b"", []))
    results_bytes = scale.real.of_round(1).encoded_bytes_total
    in_files = scale.real.state_bytes / scale.real.fragments.count + results_bytes
    assert disk.written_bytes == pytest.approx(is_filed * in_files, rel=1e-3)


def test_the_rules_of_0_8_keep_the_first_gpu_waiting() -> None:
    lines = bench("--rules", "0.8", "--days", "0.002").stdout.splitlines()
    assert any("GPUs compute" in line and "missed" in line for line in lines)
    assert any("night PCs" in line and "not judged" in line for line in lines)
    assert any("PCs on at once" in line for line in lines)
    assert not any("predicted" in line for line in lines)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--days", "nan"], "--days"),
        (["--parameters", "many"], "is no count"),
        (["--rules", "0.8", "--parameters", "1M"], "large models"),
        (["--charter", __file__, "--parameters", "1B"], "its own model"),
        (["--out", f"{__file__}/plots"], "name another folder"),
    ],
)
def test_bad_options_are_refused_before_the_simulation(words: list[str], said: str) -> None:
    done = bench(*words)
    assert done.exit_code == 2
    assert said in " ".join(done.stderr.split())
