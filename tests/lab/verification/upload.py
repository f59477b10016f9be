"""Counts the bytes that verified means and one tolerated fault add to a round: `make lab NAME=verification`.

Members run the charter of `found --member` for a model of 135 M parameters on the simulated network, once as it is and
once with neither. All frames of all peers count. A round has as many chunks as in the real run. They are shorter, so
that sixteen members fit into one process, and each counts with the size that it would really have. `--real-chunks`
checks that conversion, and needs about a GB of memory for each member.
"""

import argparse
import asyncio
import gc
import math
import multiprocessing
import sys
from contextlib import suppress
from functools import partial
from itertools import pairwise, product
from pathlib import Path
from statistics import mean, stdev
from typing import Any
from unittest.mock import patch

import numpy as np

from benchmarks.harness import fingerprint, print_progress
from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from peers.founding.options import RunOptions
from swarm import events
from swarm.chain.run import Run
from swarm.charter.manifest import Charter
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.node.training.interface import Update
from swarm.reduce import sampling
from swarm.storage.head import Head
from tests.charters import ROUND_S, members_charter
from tests.governing import change_charter
from tests.simulation import FakeTrainer, Simulation, with_initial_state_digest
from tests.summary import report_bars

PARAMETERS = 135_000_000
MEMBERS = (4, 16)
SECURE = "secure sums"
UPDATES = ("int8", "int2", SECURE)
MAX_ADDED_SHARE = 0.15
COUNTRIES = ("DE", "FR", "ES", "IT", "PL", "NL", "BE", "SE", "AT", "PT", "FI", "DK", "IE", "GR", "CZ", "HU")
SHORT_CHUNK_ELEMENTS = 4096
WARM_UP_ROUNDS = 1
UNVERIFIED_ROUNDS = 1
"""Without a sample, all rounds have the same size."""
_UPDATE_RMS = 0.001
_INNER_STEPS = 8
_CHUNK_FRAMES = wire.Part | wire.Sum | wire.ChunkResult | wire.InputData


def real_charter(countries: list[str], updates: str) -> Charter:
    """Return the charter that `found` writes for a member in each of these countries."""
    if updates == SECURE:
        options = RunOptions(name="upload", config_json="{}", warmup_steps=0, aggregation="secure_sum")
    else:
        options = RunOptions(name="upload", config_json="{}", warmup_steps=0, round_seconds=ROUND_S, codec=updates)
    named_countries = {f"m{number}": country for number, country in enumerate(countries)}
    return members_charter(options, named_countries, PARAMETERS)


def one_fragment(real: Run, chunk_elements: int) -> Charter:
    """Return the charter for a model that has only the chunks of one real round, with this many elements each."""
    model = {"parameters": real.grid.chunks * chunk_elements}
    charter = change_charter(
        real.charter, model=model, reduce={"chunk_elements": chunk_elements}, training={"fragments": 1}
    )
    return with_initial_state_digest(charter)


class UploadMeter:
    """Adds up the real sizes of all frames on a simulated network."""

    def __init__(self, real: Run, simulated: Run) -> None:
        self.sent_bytes = 0
        self._omitted_bytes = {
            simulated.part_bytes(0): real.part_bytes(0) - simulated.part_bytes(0),
            simulated.encoded_bytes(0): real.encoded_bytes(0) - simulated.encoded_bytes(0),
        }
        """How much longer a real part or result is, by the size of a simulated one."""

    def count(self, source: PeerId, target: PeerId, frame: bytes) -> None:
        self.sent_bytes += len(frame)
        with suppress(ProtocolError):  # the frame carries no chunk
            data = wire.decode(frame, _CHUNK_FRAMES).data
            self.sent_bytes += self._omitted_bytes.get(len(data), 0)  # self-masks do not grow with the chunk


def _make_update(trainer: FakeTrainer, head: Head) -> Update:
    training = head.rules.charter.training
    update_N = trainer._random.standard_normal(head.base_N.size, np.float32) * np.float32(_UPDATE_RMS)
    tokens = _INNER_STEPS * training.batch_size * training.sequence_length
    return Update(update_N, tokens, step_s=ROUND_S / _INNER_STEPS)


async def bytes_by_round(real: Run, charter: Charter, countries: list[str], rounds: int) -> list[float]:
    """Simulate a run, and return the mean upload of a member in each round after the warm-up."""
    sim = Simulation(charter)
    sim.training_s = lambda: ROUND_S / _INNER_STEPS if charter.training.round_seconds else ROUND_S
    meter = UploadMeter(real, sim.run_info)
    sim.network.on_frame = meter.count
    for number, country in enumerate(countries):
        await sim.start(number, jurisdiction=country)

    # Checks may continue after a commit, so a round's bytes are those from its roster to the next one.
    sent_before: dict[int, int] = {}
    measured_rounds = range(WARM_UP_ROUNDS + 1, WARM_UP_ROUNDS + rounds + 1)
    has_next_roster = asyncio.Event()

    def note_roster(event: events.AnyEvent) -> None:
        if isinstance(event, events.RosterReady):
            sent_before.setdefault(event.round, meter.sent_bytes)
            if event.round == measured_rounds.stop:
                has_next_roster.set()

    for peer in sim.peers.values():
        peer.on_event = note_roster
    await sim.until_round(measured_rounds[-1], within_s=3600)
    await has_next_roster.wait()

    for round_number in measured_rounds:
        decided = sim.decided(0, round_number)
        everybody = decided.roster.bitmap(range(len(countries)))
        assert set(decided.value.contributors) == {everybody}, f"round {round_number} lacks some updates"
    await sim.finish()
    totals = [sent_before[round_number] for round_number in (*measured_rounds, measured_rounds.stop)]
    return [(after - before) / len(countries) for before, after in pairwise(totals)]


def measure(members: int, updates: str, rounds: int, *, has_real_chunks: bool) -> dict[str, Any]:
    """Return the uploads of one kind of run with and without verification."""
    # Members in different countries get secure sums from `found`, so the others share one.
    countries = list(COUNTRIES[:members]) if updates == SECURE else [COUNTRIES[0]] * members
    real = Run(real_charter(countries, updates)).of_round(1)
    real_elements = real.grid.chunk_elements
    chunk_elements = real_elements if has_real_chunks else SHORT_CHUNK_ELEMENTS
    verified = one_fragment(real, chunk_elements)
    assert verified.reduce.verified
    assert verified.quorum.faults == 1
    unverified = change_charter(verified, reduce={"verified": False}, quorum={"faults": 0})

    min_sample_bytes = sampling.MIN_SAMPLE_BYTES * chunk_elements / real_elements
    with (
        memoised(),
        patch.object(FakeTrainer, "make_update", _make_update),
        patch.object(sampling, "MIN_SAMPLE_BYTES", min_sample_bytes),
    ):
        unverified_bytes = mean(run_virtual(bytes_by_round(real, unverified, countries, UNVERIFIED_ROUNDS)))
        verified_bytes = run_virtual(bytes_by_round(real, verified, countries, rounds))

    added_shares = [round_bytes / unverified_bytes - 1 for round_bytes in verified_bytes]
    print_progress(f"{members} members, {updates}: {mean(added_shares):.1%} more")
    return {
        "members": members,
        "updates": updates,
        "chunks": real.grid.chunks,
        "chunk_elements": real_elements,
        "unverified_bytes": round(unverified_bytes),
        "verified_bytes": round(mean(verified_bytes)),
        "added_share": round(mean(added_shares), 4),
        "standard_error": round(stdev(added_shares) / math.sqrt(rounds), 4),
        "max_added_share": round(max(added_shares), 4),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--members", type=int, nargs="+", default=MEMBERS, choices=range(4, len(COUNTRIES) + 1))
    parser.add_argument("--updates", nargs="+", default=UPDATES, choices=UPDATES)
    parser.add_argument("--rounds", type=int, default=20, help="at least two")
    parser.add_argument("--real-chunks", action="store_true")
    parser.add_argument("--out", type=Path, help="a file for the result")
    options = parser.parse_args()
    machine = fingerprint()
    gc.freeze()  # so that collections skip the imported modules

    measure_case = partial(measure, rounds=options.rounds, has_real_chunks=options.real_chunks)
    kinds = list(product(options.members, options.updates))
    with multiprocessing.get_context("fork").Pool() as pool:
        cases = pool.starmap(measure_case, kinds[::-1], chunksize=1)[::-1]  # the slowest begin first
    command = f"python -m tests.lab.verification.upload --rounds {options.rounds}"
    if options.real_chunks:
        command += " --real-chunks"
    bars = {f"{case['members']} members, {case['updates']}": case["added_share"] <= MAX_ADDED_SHARE for case in cases}
    result = {"machine": machine, "command": command, "parameters": PARAMETERS, "max_added_share": MAX_ADDED_SHARE}
    return report_bars(options.out, {**result, "cases": cases, "bars": bars})


if __name__ == "__main__":
    sys.exit(main())
