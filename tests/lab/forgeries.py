"""Measures whom the verification of means names: `make lab NAME=forgeries`. It has two bars.

An owner that forges one chunk a round must be named within 20 rounds in 95 % of the seeds. Whole swarms run in virtual
time for this. The forgery is too small for the limits on norms, and does not oppose any update, so only the voters'
samples can find it. `MIN_SAMPLE_BYTES` is set to 0, because voters would otherwise check these tiny vectors whole.

No honest owner may be named in 100,000 chunks. For this, the real owners average awkward updates without a network, and
every mean is recomputed. Signatures that this process has just made are not verified again.
"""

import argparse
import asyncio
import math
import sys
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import numpy as np

from benchmarks.harness import fingerprint, print_progress, to_json
from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce import sampling
from swarm.round.checking.verification import Verifier
from tests.lab.verification.large_runs import VOLUNTEERS, measure_large_run
from tests.simulated.faulty.forgeries import forge_subtly, hide_inputs
from tests.simulated.faulty.scenario import WITHHOLDING_WARNING, Layout, Outcome, Scenario, running_scenario
from tests.simulated.swarm_helpers import has_noted, wait_until
from tests.unit.reduce.awkward_updates import SETUPS, awkward_updates
from tests.unit.reduce.verified_rounds import HandRound, HandSwarm, Setup

MAX_ROUNDS = 20
MIN_NAMED_SHARE = 0.95
MIN_SEEDS = 100
MIN_HONEST_MEANS = 100_000
_SWARM_ROUNDS = 12
"""The rounds of one honest swarm, after which a new one begins with another seed."""
_FIRST_LENGTH = 0.01
"""A swarm's first updates are this much shorter, so that owners must scale the next means down to their limits."""
_LATE_SHARE = 0.2
"""The share of the honest rounds in which one peer's parts are late."""


class Forger(NamedTuple):
    """A swarm with a forging owner."""

    members: int
    chunks: int
    seed_share: float
    """How many seeds it gets, as a share of `--seeds`."""
    hides_inputs: bool = False


FORGERS = (
    Forger(members=4, chunks=8, seed_share=1.0),
    Forger(members=7, chunks=7, seed_share=0.15),
    Forger(members=16, chunks=16, seed_share=0.04),
    Forger(members=4, chunks=8, seed_share=0.2, hides_inputs=True),
)


class Trial(NamedTuple):
    """What happened in one seed until the forger was named."""

    named_in_round: int | None
    """Counted from the first round of the fault. It is None if the forger was not named within `MAX_ROUNDS`."""
    forgeries: int
    found: int
    outcome: Outcome


def _hide_forged_inputs(scenario: Scenario, forged: dict[bytes, tuple[int, int]]) -> None:
    def is_about_forgery(_asker: PeerId, request: wire.GetInputs) -> bool:
        return forged.get(request.roster, (0, None))[1] == request.chunk

    hide_inputs(scenario, is_about_forgery)


async def _run_trial(forger: Forger, seed: int) -> Trial:
    layout = Layout(countries=("DE",) * forger.members, chunks=forger.chunks, seed=seed)
    async with running_scenario(layout) as scenario:
        forged = forge_subtly(scenario)
        if forger.hides_inputs:
            _hide_forged_inputs(scenario, forged)
        found: set[bytes] = set()

        def note_finding(honest: Any, verifier: Verifier, means: Any, *rest: Any) -> None:
            found.add(means.roster.digest)
            honest(verifier, means, *rest)

        def is_named() -> bool:
            if forger.hides_inputs:
                return any(has_noted(scenario.sim, number, WITHHOLDING_WARNING) for number in scenario.honest)
            return bool(scenario.named_by())

        def rounds_begun() -> int:
            return max((number for number, _ in forged.values()), default=0) - scenario.first_round + 1

        # A check may outlast its round, but ends when the next all-reduce begins.
        scenario.override(Verifier, "_on_finding", lambda *_: True, note_finding)
        await wait_until(lambda: is_named() or rounds_begun() > MAX_ROUNDS, within_s=3600)
        named_in_round = rounds_begun() if rounds_begun() <= MAX_ROUNDS else None
        forgeries = sum(number < scenario.first_round + MAX_ROUNDS for number, _ in forged.values())
        found_in_time = len(found)
        await asyncio.sleep(0.01)  # the evidence is saved in the background
        outcome = scenario.measure()

    if named_in_round is not None and not forger.hides_inputs:
        outcome.assert_convicted()
    return Trial(named_in_round, forgeries, found_in_time, outcome)


def measure_forger(forger: Forger, seeds: int) -> dict[str, Any]:
    """Run one swarm for each seed, and return the result file's entry."""
    with patch.object(sampling, "MIN_SAMPLE_BYTES", 0):
        trials = [run_virtual(_run_trial(forger, seed)) for seed in range(1, seeds + 1)]
    return {
        "members": forger.members,
        "chunks": forger.chunks,
        "hides_inputs": forger.hides_inputs,
        "named_in_round": [trial.named_in_round for trial in trials],
        "forgeries": sum(trial.forgeries for trial in trials),
        "found": sum(trial.found for trial in trials),
        "honest_named": sum(bool(trial.outcome.false_accusations) for trial in trials),
    }


@dataclass
class HonestTally:
    """The means of honest owners that have been recomputed."""

    name: str
    means: int = 0
    """Those that count at least one update."""
    with_scaled_input: int = 0
    scaled: int = 0
    with_carried_error: int = 0
    faults: list[str] = field(default_factory=list[str])

    def add(self, hand_round: HandRound, seed: int) -> None:
        for mean in hand_round.means:
            fault = hand_round.find_fault(mean)
            if fault:
                self.faults.append(f"seed {seed}, round {mean.statement.round}, chunk {mean.statement.chunk}: {fault}")
            verified = mean.inputs.verified
            self.means += bool(verified.inputs)
            self.with_scaled_input += any(signed_input.factor != 1 for signed_input in verified.inputs)
            self.scaled += verified.scale != 1
            self.with_carried_error += bool(verified.carried_error)


async def measure_honest(name: str, setup: Setup, means: int) -> HonestTally:
    """Recompute at least this many means of one kind of swarm."""
    tally = HonestTally(name)
    seed = 0
    while tally.means < means:
        seed += 1
        swarm = HandSwarm(replace(setup, chunks=66, chunk_elements=1024), seed)
        random = np.random.default_rng(seed)
        for number in range(_SWARM_ROUNDS):
            length = np.float32(_FIRST_LENGTH if number == 0 else 1.0)
            updates = [length * update_N for update_N in awkward_updates(random, len(swarm.peers), swarm.run.grid)]
            is_late = not setup.is_masked and random.random() < _LATE_SHARE
            late = [int(random.integers(len(swarm.peers)))] if is_late else []
            tally.add(await swarm.reduce(updates, late), seed)
            if tally.means >= means:
                break
    return tally


def _is_forger_named(cases: list[dict[str, Any]]) -> bool:
    """Return whether the first bar holds for four members, and over all swarms whose forger shows its inputs."""
    of_four = cases[0]["named_in_round"]
    of_all = [number for case in cases if not case["hides_inputs"] for number in case["named_in_round"]]
    shares = [sum(number is not None for number in rounds) / len(rounds) for rounds in (of_four, of_all)]
    return len(of_four) >= MIN_SEEDS and min(shares) >= MIN_NAMED_SHARE


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=MIN_SEEDS, help="for four members; larger swarms get fewer")
    parser.add_argument("--means", type=int, default=MIN_HONEST_MEANS, help="of honest owners")
    parser.add_argument("--out", type=Path, required=True)
    options = parser.parse_args()
    machine = fingerprint()

    forgers: list[dict[str, Any]] = []
    tallies: list[HonestTally] = []
    # A mean's cost grows with its swarm, so all swarms get about the same time.
    shares = {name: 1 / len(setup.countries) for name, setup in SETUPS.items()}
    with memoised():
        for forger in FORGERS:
            forgers.append(measure_forger(forger, math.ceil(forger.seed_share * options.seeds)))
            print_progress(str(forgers[-1]))
        for name, setup in SETUPS.items():
            means = math.ceil(options.means * shares[name] / sum(shares.values()))
            tallies.append(run_virtual(measure_honest(name, setup, means)))
            print_progress(str(tallies[-1]))

    is_anybody_named = any(tally.faults for tally in tallies) or any(case["honest_named"] for case in forgers)
    bars = {
        "forger_named": _is_forger_named(forgers),
        "no_honest_named": sum(tally.means for tally in tallies) >= MIN_HONEST_MEANS and not is_anybody_named,
    }
    document = {
        "machine": machine,
        "command": "make lab NAME=forgeries",
        "forgers": forgers,
        "large_runs": [asdict(measure_large_run(volunteers)) for volunteers in VOLUNTEERS],
        "honest": [asdict(tally) for tally in tallies],
        "bars": bars,
    }
    options.out.write_text(to_json(document) + "\n")
    return 0 if all(bars.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
