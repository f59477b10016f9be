"""Measures how a newcomer downloads the state from donors, on one state scenario.

Each download has a lab and workers of its own, so that no connection is warm and the newcomer's disk is empty. The
effect of a download on rounds is measured in one lab: rounds alone, then rounds during it.
"""

import itertools
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import asdict

from benchmarks.harness import ELEMENTS_PER_MB, BenchError, ProgressLog, Sample, Spread, median_of, spread
from benchmarks.wan.lab import Lab, Meter, start_lab_with_workers
from benchmarks.wan.measure import ScenarioResult, summarise_scenario
from benchmarks.wan.scenarios import StateScenario
from benchmarks.workers.control import Workers
from benchmarks.workers.interface import JoinFigures, Plan, RoundFigures, Site
from swarm.clock import process_s

_WORKERS = "benchmarks.engines.state_worker"
_WARM_UP_ROUNDS = 2
_FLOOR_S, _TIMES_IDEAL = 300.0, 10
"""How long a download or a round may take before the bench gives up."""


class StateResult(ScenarioResult, frozen=True, kw_only=True):
    """Downloads of the state by a newcomer: medians over joins."""

    seconds: float
    """From the newcomer's first question to the last verified piece."""
    ready_s: float
    """Until the state was on disk as a checkpoint, too."""
    ideal_s: float
    """Least time that the links of the honest donors and the newcomer allow."""
    efficiency: float
    """ideal_s / seconds; with `saturated`, a property of this machine rather than of the engine."""
    link_share: float
    """Content of the state per second, against the newcomer's own link."""
    received_bytes: int
    cpu_s: float
    """CPU seconds of the newcomer, its daemon included."""
    donor_cpu_s: float
    """Of each donor, on average."""
    link_cpu_s: float
    cpu_busy: float
    saturated: bool
    core_drops: int
    spread: Spread
    """Least and greatest value; `download_s` is that of `seconds`."""


class StateRoundsResult(ScenarioResult, frozen=True, kw_only=True):
    """Rounds during a download, compared with as many usual rounds: medians."""

    usual_s: float
    """A round without a newcomer, from update to new base."""
    seconds: float
    """The same while a newcomer downloads."""
    slowdown: float
    """seconds / usual_s"""
    data_slowdown: float
    """The same of the data phases alone."""
    newcomer_bytes: int
    """Bytes that the newcomer got in such a round."""
    cpu_busy: float
    saturated: bool
    spread: Spread


def measure_joins(scenario: StateScenario, *, times: int, say: ProgressLog) -> StateResult:
    """Measures joins, each in a network of its own.

    Raises:
        BenchError: no network can be built here, a worker failed, or a wrong state was taken.
    """
    samples: list[Sample] = []
    for number in range(1, times + 1):
        with _standing(scenario) as (lab, workers):
            samples.append(one := _join(scenario, lab, workers))
        took = f"{one['download_s']:.2f} s to the last piece, {one['ready_s']:.2f} s in all"
        say(f"{scenario.name}: {number}/{times}: {took}")
    return state_result(scenario, samples)


def measure_rounds(scenario: StateScenario, *, rounds: int, say: ProgressLog) -> StateRoundsResult:
    """Rounds without a newcomer, and as many during a download.

    Raises:
        BenchError: no network can be built here, a worker failed, or the download ended before the last round began.
    """
    with _standing(scenario) as (lab, workers):
        donors, newcomer, indices = workers[:-1], workers[-1:], itertools.count(1)

        def play(title: str, count: int) -> list[Sample]:
            samples = [_round(lab, donors, next(indices)) for _ in range(count)]
            each = (f"{one['seconds']:.2f} s ({one['newcomer_bytes'] / 1e6:.0f} MB to the newcomer)" for one in samples)
            say(f"{scenario.name}: {title}: {', '.join(each)}")
            return samples

        play("warm-up", _WARM_UP_ROUNDS)
        usual = play("alone", rounds)
        newcomer.tell("go")
        during = play("during a download", rounds)
        if newcomer.peers[0].connection.poll():
            raise BenchError(f"{scenario.name}: the download was over before the last round was")
        donors.ask("close")
    return state_rounds_result(scenario, usual, during)


def state_result(scenario: StateScenario, samples: Sequence[Sample]) -> StateResult:
    """Reduces joins to medians and spread."""
    seconds, state_bytes = median_of(samples, "download_s"), round(samples[0]["state_bytes"])
    return summarise_scenario(
        StateResult,
        scenario,
        samples,
        mb=scenario.mb,
        seconds=seconds,
        ideal_s=scenario.ideal_s(state_bytes),
        efficiency=scenario.ideal_s(state_bytes) / seconds,
        link_share=8 * state_bytes / seconds / scenario.topology.hosts[-1].rate_bps,
        core_drops=sum(one["core_drops"] for one in samples),
        spread=spread(samples, "download_s", "ready_s"),
    )


def state_rounds_result(
    scenario: StateScenario, usual: Sequence[Sample], during: Sequence[Sample]
) -> StateRoundsResult:
    """Compares two sets of rounds."""
    return summarise_scenario(
        StateRoundsResult,
        scenario,
        during,
        mb=scenario.mb,
        usual_s=median_of(usual, "seconds"),
        slowdown=median_of(during, "seconds") / median_of(usual, "seconds"),
        data_slowdown=median_of(during, "data_s") / median_of(usual, "data_s"),
        spread={"usual_s": spread(usual)["seconds"], **spread(during, "seconds")},
    )


def _standing(scenario: StateScenario) -> AbstractContextManager[tuple[Lab, Workers]]:
    """A lab with donors that hold the state, and a newcomer that knows them."""
    kinds = ["Liar"] * scenario.liars + ["Donor"] * (scenario.peers - scenario.liars - 1) + ["Newcomer"]
    hosts, elements = scenario.topology.hosts, scenario.mb * ELEMENTS_PER_MB
    sites = tuple(
        Site(jurisdiction=host.region, worker=f"{_WORKERS}:{kind}") for host, kind in zip(hosts, kinds, strict=True)
    )
    timeout_s = max(_FLOOR_S, _TIMES_IDEAL * scenario.ideal_s(4 * elements))
    return start_lab_with_workers(
        scenario.topology, Plan(sites=sites, codec="int8", elements=elements, timeout_s=timeout_s)
    )


def _join(scenario: StateScenario, lab: Lab, workers: Workers) -> Sample:
    donors, newcomer, meter = workers[:-1], workers[-1:], Meter(lab)
    cpu_s, donor_cpu_s = newcomer.cpu_s(), donors.cpu_s()
    figures: JoinFigures = newcomer.ask("go", watch=meter.watch)[0]
    if not figures.is_right:
        raise BenchError(f"{scenario.name}: the newcomer took a state that is not the one its donors hold")
    return asdict(figures) | {
        "cpu_s": newcomer.cpu_s() - cpu_s,
        "donor_cpu_s": (donors.cpu_s() - donor_cpu_s) / len(donors.peers),
        "link_cpu_s": meter.link_cpu_s(),
        "cpu_busy": meter.busy_share(0.0, figures.download_s),
        "core_drops": meter.carried().core_drops,
    }


def _round(lab: Lab, donors: Workers, index: int) -> Sample:
    """Seconds are those of the slowest donor."""
    donors.ask("fill", index)
    meter = Meter(lab)
    figures: list[RoundFigures] = donors.ask("go", index, meter.watch)
    if min(one.group_size for one in figures) < len(figures):
        raise BenchError("a round without one of its peers")
    return {
        "data_s": max(one.data_s for one in figures),
        "seconds": max(one.form_s + one.data_s + one.commit_s for one in figures),
        "newcomer_bytes": meter.carried().hosts[-1].in_bytes,
        "cpu_busy": meter.busy_share(0.0, process_s() - meter.began_s),
    }
