"""`tapestry bench home` simulates a run of home PCs: the timing of its links, and its targets.

The report calls a target a *bar*, which is met, missed, or not judged (None) if the simulation was too short. A
*session* is one period in which a PC is on, and the PC is *counted* once a committed round includes its update.
"""

import asyncio
import json
from itertools import chain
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
from tests.unit.benchmarks.home_runs import (
    CHARTER,
    DIALABLE_PC,
    NAT_PC,
    OTHER_NAT_PC,
    PUBLIC_RUN,
    STATE_PIECE,
    STATE_PIECE_S,
    connect_three_pcs,
    run_bench_home,
)

BARS_THAT_NEED_A_DAY = [
    "other_disk_bytes_per_day",
    "owner_disk_bytes_per_day",
    "written_bytes_per_day",
    "non_voter_written_bytes_per_day",
    "decay_day",
]


@pytest.mark.parametrize(
    ("routes", "pieces_on_busiest_uplink", "is_relayed"),
    [
        pytest.param([(DIALABLE_PC, NAT_PC)], 1, False, id="one piece"),
        pytest.param([(DIALABLE_PC, NAT_PC), (DIALABLE_PC, OTHER_NAT_PC)], 2, False, id="one sender"),
        pytest.param([(NAT_PC, DIALABLE_PC), (OTHER_NAT_PC, DIALABLE_PC)], 1, False, id="two senders"),
        pytest.param([(NAT_PC, OTHER_NAT_PC), (OTHER_NAT_PC, NAT_PC)], 2, True, id="one relay"),
    ],
)
def test_frames_share_the_uplinks_of_senders_and_relays(
    routes: list[tuple[PeerId, PeerId]], pieces_on_busiest_uplink: int, is_relayed: bool
) -> None:
    async def scenario() -> None:
        arrivals_s: list[float] = []
        network = await connect_three_pcs(arrivals_s)
        streams = [await network.connect(sender, recipient) for sender, recipient in routes]

        await asyncio.gather(*(stream.send(STATE_PIECE) for stream in streams))
        await asyncio.sleep(1)

        assert arrivals_s == pytest.approx([pieces_on_busiest_uplink * STATE_PIECE_S] * len(routes), abs=0.3)
        assert bool(network.links[DIALABLE_PC].sent_bytes[RELAYED]) == is_relayed

    run_virtual(scenario())


def test_short_frames_delay_long_ones_on_the_same_link() -> None:
    one_millisecond_frame = wire.encode(wire.CharterIs(bytes(2200)))

    async def scenario() -> None:
        arrivals_s: list[float] = []
        network = await connect_three_pcs(arrivals_s)
        slow_stream = await network.connect(DIALABLE_PC, NAT_PC)
        sending = asyncio.create_task(slow_stream.send(STATE_PIECE))

        chatty_stream = await network.connect(DIALABLE_PC, OTHER_NAT_PC)
        for _ in range(1000):
            await chatty_stream.send(one_millisecond_frame)
        await sending
        await asyncio.sleep(1)

        assert arrivals_s[-1] == pytest.approx(STATE_PIECE_S + 1, abs=0.2)

    run_virtual(scenario())


@pytest.mark.parametrize(("loses_power", "noticed_after_s"), [(False, 0), (True, 60)])
def test_a_machine_without_power_closes_no_stream(loses_power: bool, noticed_after_s: float) -> None:
    async def scenario() -> None:
        network = await connect_three_pcs(arrivals_s=[])
        stream = await network.connect(NAT_PC, DIALABLE_PC)
        await asyncio.sleep(0)

        network.unplug(DIALABLE_PC, is_silent=loses_power)

        with pytest.raises(StreamLostError):
            await stream.receive(1)
        assert monotonic_s() == pytest.approx(noticed_after_s, abs=0.2)

    run_virtual(scenario())


def test_the_default_machines_are_those_of_the_public_run() -> None:
    """Of 50 PCs, 80 % are on only at night, and 80 % of either kind are behind NAT."""
    _server, *pcs = day.hosts(PUBLIC_RUN)

    night_pcs = [pc for pc in pcs if pc.kind == "night"]
    dialable_pcs = [pc for pc in pcs if pc.is_dialable]
    assert (len(pcs), len(night_pcs), len(dialable_pcs)) == (50, 40, 10)
    assert [pc.kind for pc in dialable_pcs].count("steady") == 2
    night_stays = chain.from_iterable(pc.stays for pc in night_pcs)
    assert {stay.says_goodbye for stay in night_stays} == {True, False}, "some leave cleanly, and some lose power"


@pytest.mark.parametrize(
    ("counted_s", "end_s", "is_met"),
    [(50.0, 500, True), (200.0, 500, False), (None, 500, False), (None, 50, None)],
    ids=["in time", "late", "never", "too early to tell"],
)
def test_every_pc_must_be_counted_in_time(counted_s: float | None, end_s: float, is_met: bool | None) -> None:
    limit_s = 100.0
    sessions = [Session(1, 0.0, counted_s=10.0), Session(2, 0.0, counted_s=counted_s)]

    assert are_counted_within(sessions, limit_s, end_s) is is_met


def make_record(history: bytes) -> SimpleNamespace:
    """Return a record whose digest has one letter for each round, so that b"ab" follows b"a"."""
    roster = SimpleNamespace(participants=(), ballot=SimpleNamespace(leader=DIALABLE_PC))
    value = SimpleNamespace(previous=history[:-1], round=len(history), contributors=())
    return SimpleNamespace(digest=history, value=value, roster=roster)


def test_two_records_after_the_same_one_are_a_fork() -> None:
    async def scenario() -> None:
        log = Log({})
        for history, forks_so_far in [(b"a", 0), (b"ab", 0), (b"ab", 0), (b"ac", 1), (b"acd", 1)]:
            log.add_record(make_record(history), None)
            assert log.forks == forks_so_far

    run_virtual(scenario())


@pytest.mark.parametrize(("days", "unjudged"), [(0.06, ["outage_pause_s"]), pytest.param(0.2, [], marks=LAB)])
@LONG
def test_small_run_of_a_founders_charter_meets_the_targets(tmp_path: Path, days: float, unjudged: list[str]) -> None:
    round_s = 400.0
    charter = replace(CHARTER, training=replace(CHARTER.training, round_seconds=round_s))
    files.write(tmp_path / "charter.toml", SignedCharter(charter=charter))
    options = f"--peers 4 --days {days} --nat-share 0.5 --night-share 0.25 --json".split()

    outcome = run_bench_home(*options, "--charter", str(tmp_path / "charter.toml"), "--out", str(tmp_path))

    result = json.loads(outcome.stdout)
    bars_not_met = {bar["name"]: bar["met"] for bar in result["bars"] if not bar["met"]}
    assert bars_not_met == dict.fromkeys(unjudged + BARS_THAT_NEED_A_DAY, None), result
    assert (tmp_path / "home.png").read_bytes().startswith(b"\x89PNG")

    # The figures on time and traffic are plausible.
    assert result["newcomer_s"] > 8 * 4e9 / 100e6, "4 GB of weights have to pass a downlink of 100 Mbit/s"
    assert result["counted_share"] <= 1, "no token counts twice"
    assert result["longest_pause_s"] >= round_s
    assert result["largest_owner_share"] <= 0.5
    assert 0 < result["leader_bytes_per_round"] < result["disk_bytes_per_day"] < result["written_bytes_per_day"]
    assert 0 < result["other_disk_bytes_per_day"] < result["owner_disk_bytes_per_day"] == result["disk_bytes_per_day"]
    assert result["dht_bytes_per_day"] < 20e6, "peers use the DHT once a minute"

    # So are those on the swarm's size: the PCs that were on, and their speed in typical GPUs.
    pcs = result["on"]["pcs"]
    assert 1 < pcs["mean"] < pcs["peak"] == 4
    assert 4 < result["on"]["gpus"]["peak"] <= 40
    assert 4 < result["decay_day"] < 72, "the charter is planned for a smaller swarm"
    assert result["enough"]["gpus"] == predict_useful_size(charter).gpus


@pytest.mark.parametrize(("parameters", "is_in_files"), [(10**9, False), (3 * 10**9, True)])
def test_disk_writes_include_the_state_if_it_is_stored_in_files(parameters: int, is_in_files: bool) -> None:
    scale = Scale(charters.founded_charter(parameters, 20), 4)
    disk = Disk(scale, {}, print)

    run_virtual(disk.save_results(1, b"", []))

    fragment_bytes = scale.real.state_bytes / scale.real.fragments.count
    results_bytes = scale.real.of_round(1).encoded_bytes_total
    kept_parts_bytes = scale.real.of_round(1).part_bytes_total  # for the voters, who verify the means
    round_bytes = fragment_bytes + results_bytes + kept_parts_bytes
    assert disk.written_bytes == pytest.approx(round_bytes if is_in_files else 0, rel=1e-3)


@pytest.mark.parametrize(("peers", "chunks", "check_factor"), [(50, 32, 5), (1000, 8, 954 / 32)])
def test_verification_draws_more_chunks_and_charges_each_that_much_less(
    peers: int, chunks: int, check_factor: float
) -> None:
    scale = Scale(charters.founded_charter(10**9, 20), peers, chunks)
    frame_bytes = scale.run.part_bytes(0) + 40

    part_bytes, _ = scale.real_size(b"Part", frame_bytes)
    input_bytes, _ = scale.real_size(b"InputData", frame_bytes)

    assert scale.check_factor == pytest.approx(check_factor)
    assert scale.check_factor * input_bytes == pytest.approx(part_bytes)


def test_the_rules_of_release_0_8_keep_the_first_gpu_waiting() -> None:
    lines = run_bench_home("--rules", "0.8", "--days", "0.002").stdout.splitlines()

    assert any("GPUs compute" in line and "missed" in line for line in lines)
    assert any("night PCs" in line and "not judged" in line for line in lines)
    assert any("PCs on at once" in line for line in lines)
    assert not any("predicted" in line for line in lines)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--days", "nan"], "--days"),
        (["--parameters", "many"], "is no count"),
        (["--rules", "0.8", "--parameters", "1M"], "large models"),
        (["--charter", __file__, "--parameters", "1B"], "its own model"),
        (["--out", f"{__file__}/plots"], "name another folder"),
    ],
)
def test_bad_options_are_refused_before_the_simulation(options: list[str], message: str) -> None:
    outcome = run_bench_home(*options)

    assert outcome.exit_code == 2
    assert message in " ".join(outcome.stderr.split())
