"""Measures how fast a newcomer downloads the state from its source peers, and how much that slows their rounds.

The *source peers* are those that already have the state, and a *lab* is an emulated network (`lab.py`). Each download
gets a new lab and new workers, so that no connection is warm and the newcomer's disk is empty. The effect on rounds is
measured in a single lab, first without the download and then during it.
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

_WORKER_MODULE = "benchmarks.engines.state_worker"
_WARM_UP_ROUNDS = 2
# A download or a round times out after this multiple of the download's ideal time, but never sooner than the minimum.
_TIMEOUT_TIMES_IDEAL = 10
_MIN_TIMEOUT_S = 300.0
_FLOAT32_BYTES = 4


class StateResult(ScenarioResult, frozen=True, kw_only=True):
    """The result of a newcomer's downloads of the state. Its figures are medians over the joins."""

    seconds: float
    """The time from the newcomer's first request to the last verified piece."""
    ready_s: float
    """The time until the state was also saved as a checkpoint."""
    ideal_s: float
    """The shortest time that the links of the newcomer and the honest source peers allow."""
    efficiency: float
    """`ideal_s / seconds`. If `saturated` is set, this describes the machine rather than the engine."""
    link_share: float
    """The rate at which the state arrived, as a share of the rate of the newcomer's link."""
    received_bytes: int
    cpu_s: float
    """The CPU seconds of the newcomer, including its daemon."""
    donor_cpu_s: float
    """The mean CPU seconds of a source peer."""
    link_cpu_s: float
    """The CPU seconds of the process that emulates the links' delay."""
    cpu_busy: float
    """The share of the machine's CPUs that was in use during the download."""
    saturated: bool
    core_drops: int
    """The packets that the emulation lost because it did not keep up. This should be 0."""
    spread: Spread
    """The minimum and maximum of the times. Those of `seconds` are under `download_s`."""


class StateRoundsResult(ScenarioResult, frozen=True, kw_only=True):
    """A comparison of rounds during a download with the same number of usual rounds. Its figures are medians."""

    usual_s: float
    """The duration of a round without a newcomer, from the update to the new base."""
    seconds: float
    """The duration of a round while a newcomer downloads."""
    slowdown: float
    """`seconds / usual_s`."""
    data_slowdown: float
    """The same ratio for the data phases alone."""
    newcomer_bytes: int
    """The bytes that the newcomer received during one round."""
    cpu_busy: float
    saturated: bool
    spread: Spread


def measure_joins(scenario: StateScenario, *, times: int, notify: ProgressLog) -> StateResult:
    """Measure a newcomer's download several times, each time in a new network.

    Raises:
        BenchError: No network can be built here, a worker failed, or the newcomer accepted a wrong state.
    """
    samples: list[Sample] = []
    for number in range(1, times + 1):
        with _start_scenario(scenario) as (lab, workers):
            sample = _measure_join(scenario, lab, workers)
            samples.append(sample)
        durations = f"{sample['download_s']:.2f} s to the last piece, {sample['ready_s']:.2f} s in all"
        notify(f"{scenario.name}: {number}/{times}: {durations}")
    return state_result(scenario, samples)


def measure_rounds(scenario: StateScenario, *, rounds: int, notify: ProgressLog) -> StateRoundsResult:
    """Measure rounds without a newcomer, and then the same number during its download.

    Raises:
        BenchError: No network can be built here, a worker failed, or the download ended before the last round did.
    """
    with _start_scenario(scenario) as (lab, workers):
        sources = workers[:-1]
        newcomer = workers[-1:]
        round_indices = itertools.count(1)

        def run_rounds(title: str, count: int) -> list[Sample]:
            samples = [_measure_round(lab, sources, next(round_indices)) for _ in range(count)]
            notify(f"{scenario.name}: {title}: {', '.join(map(_format_round, samples))}")
            return samples

        run_rounds("warm-up", _WARM_UP_ROUNDS)
        usual = run_rounds("alone", rounds)

        newcomer.send("go")
        during = run_rounds("during a download", rounds)
        # The newcomer answers only when it has finished.
        if newcomer.peers[0].connection.poll():
            raise BenchError(f"{scenario.name}: the download ended before the last round did")
        sources.ask("close")
    return state_rounds_result(scenario, usual, during)


def _format_round(sample: Sample) -> str:
    return f"{sample['seconds']:.2f} s ({sample['newcomer_bytes'] / 1e6:.0f} MB to the newcomer)"


def state_result(scenario: StateScenario, samples: Sequence[Sample]) -> StateResult:
    """Reduce the samples of several joins to medians and their spread."""
    seconds = median_of(samples, "download_s")
    state_bytes = round(samples[0]["state_bytes"])
    ideal_s = scenario.ideal_s(state_bytes)
    newcomer_bps = scenario.topology.hosts[-1].rate_bps
    return summarise_scenario(
        StateResult,
        scenario,
        samples,
        mb=scenario.mb,
        seconds=seconds,
        ideal_s=ideal_s,
        efficiency=ideal_s / seconds,
        link_share=8 * state_bytes / seconds / newcomer_bps,
        core_drops=sum(sample["core_drops"] for sample in samples),
        spread=spread(samples, "download_s", "ready_s"),
    )


def state_rounds_result(
    scenario: StateScenario, usual: Sequence[Sample], during: Sequence[Sample]
) -> StateRoundsResult:
    """Compare the rounds during a download with the usual rounds."""
    usual_s = median_of(usual, "seconds")
    return summarise_scenario(
        StateRoundsResult,
        scenario,
        during,
        mb=scenario.mb,
        usual_s=usual_s,
        slowdown=median_of(during, "seconds") / usual_s,
        data_slowdown=median_of(during, "data_s") / median_of(usual, "data_s"),
        spread={"usual_s": spread(usual)["seconds"], **spread(during, "seconds")},
    )


def _start_scenario(scenario: StateScenario) -> AbstractContextManager[tuple[Lab, Workers]]:
    """Start a lab with source peers that hold the state, and a newcomer that knows them."""
    honest_sources = scenario.peers - scenario.liars - 1
    worker_classes = ["Liar"] * scenario.liars + ["SourcePeer"] * honest_sources + ["Newcomer"]
    sites = tuple(
        Site(jurisdiction=host.region, worker=f"{_WORKER_MODULE}:{worker_class}")
        for host, worker_class in zip(scenario.topology.hosts, worker_classes, strict=True)
    )

    elements = scenario.mb * ELEMENTS_PER_MB
    timeout_s = max(_MIN_TIMEOUT_S, _TIMEOUT_TIMES_IDEAL * scenario.ideal_s(_FLOAT32_BYTES * elements))
    plan = Plan(sites=sites, codec="int8", elements=elements, timeout_s=timeout_s)
    return start_lab_with_workers(scenario.topology, plan)


def _measure_join(scenario: StateScenario, lab: Lab, workers: Workers) -> Sample:
    """Let the newcomer download the state once, and return the figures."""
    sources = workers[:-1]
    newcomer = workers[-1:]
    meter = Meter(lab)
    newcomer_cpu_before_s = newcomer.cpu_s()
    sources_cpu_before_s = sources.cpu_s()

    figures: JoinFigures = newcomer.ask("go", watch=meter.watch)[0]
    if not figures.is_right:
        raise BenchError(f"{scenario.name}: the newcomer accepted a state that differs from that of its source peers")
    return asdict(figures) | {
        "cpu_s": newcomer.cpu_s() - newcomer_cpu_before_s,
        "donor_cpu_s": (sources.cpu_s() - sources_cpu_before_s) / len(sources.peers),
        "link_cpu_s": meter.link_cpu_s(),
        "cpu_busy": meter.busy_share(0.0, figures.download_s),
        "core_drops": meter.carried().core_drops,
    }


def _measure_round(lab: Lab, sources: Workers, index: int) -> Sample:
    """Run one round among the source peers, and return its figures. The times are those of the slowest peer."""
    sources.ask("fill", index)
    meter = Meter(lab)
    figures: list[RoundFigures] = sources.ask("go", index, meter.watch)
    if min(peer.group_size for peer in figures) < len(figures):
        raise BenchError("a round without one of its peers")
    return {
        "data_s": max(peer.data_s for peer in figures),
        "seconds": max(peer.form_s + peer.data_s + peer.commit_s for peer in figures),
        "newcomer_bytes": meter.carried().hosts[-1].in_bytes,
        "cpu_busy": meter.busy_share(0.0, process_s() - meter.began_s),
    }
