"""Measures Tapestry's all-reduce on one scenario of the WAN lab, with a worker process on each host.

The lab is an emulated network, and a *scenario* names its hosts and links (`scenarios.py`). A *border* is the link that
all hosts of a region share to the others, and the *link process* emulates the delay of packets.

A round has three phases: forming the group (`form_s`), exchanging the data (`data_s`) and committing (`commit_s`). The
workers time them, and the slowest peer counts. From outside, the benchmark measures the bytes over every link and the
CPU seconds of the workers and of the link process during the whole round, and the machine's load during the data phase.
The first rounds are not counted, because the engine uses them to learn how fast its links are.

Before each round the links are idle for `rest_s`, as they are while a swarm trains. This matters with BBR congestion
control, which stops a connection for 0.2 s if it has not seen the round trip of an empty queue for ten seconds. An idle
link lets it see that round trip without stopping.
"""

from collections import Counter
from collections.abc import Sequence

import msgspec

from benchmarks.harness import ELEMENTS_PER_MB, ProgressLog, Sample, Spread, median_of, spread, summarise, take_turns
from benchmarks.wan.lab import Lab, Meter, Traffic, start_lab_with_workers
from benchmarks.wan.machine_load import SATURATED
from benchmarks.wan.scenarios import AnyScenario, Scenario
from benchmarks.workers.control import PROGRESS, Workers
from benchmarks.workers.interface import Plan, RoundFigures, Site
from swarm.clock import pause_s
from swarm.vector.codec import BLOCK_ELEMENTS, BUILT_IN_CODECS, make_codec

_WARM_UP_ROUNDS = 3
_WORKER = "benchmarks.engines.tapestry_worker:TapestryWorker"
# A round times out after this multiple of its ideal time, but never sooner than the minimum.
_TIMEOUT_TIMES_IDEAL = 20
_MIN_TIMEOUT_S = 300.0
_SPREAD_KEYS = ("form_s", "data_s", "commit_s", "cpu_s_per_peer", "cpu_busy", "border_bytes", "sent_abroad_bytes")


class ScenarioResult(msgspec.Struct, frozen=True, kw_only=True):
    """The fields that the results of all kinds of scenario share."""

    name: str
    about: str
    """A description of the hosts and links."""
    peers: int
    mb: int
    """The size of each peer's float32 vector, or of the state, in units of 10^6 bytes."""
    rounds: int
    """The number of rounds, or of joins, that were counted."""


class Result(ScenarioResult, frozen=True, kw_only=True):
    """The result of an all-reduce scenario. Its figures are medians over the counted rounds."""

    rest_s: float
    """How long the links were idle before each round."""
    seconds: float
    """The duration of the slowest peer's data phase."""
    form_s: float
    commit_s: float
    ideal_s: float
    """The shortest data phase that the links allow."""
    efficiency: float
    """`ideal_s / seconds`. If `saturated` is set, this describes the machine rather than the engine."""
    encoded_bytes: int
    """The mean of the vector's encoded size as an update and as a result."""
    border_bytes: int
    """The bytes over the busiest border in its busier direction, with headers and libp2p's own traffic. 0 if the
    network has no borders."""
    sent_abroad_bytes: int
    """The most bytes of frames that any region's peers sent to other regions, according to their ledgers."""
    host_bytes: int
    """The bytes over the busiest host's link in its busier direction."""
    cpu_s_per_peer: float
    link_cpu_s: float
    cpu_busy: float
    """The share of the machine's CPUs that was in use during the data phase."""
    saturated: bool
    """Whether the machine's CPUs were fully used during the data phase."""
    core_drops: int
    """The packets that the lab lost in all counted rounds because it did not keep up. This should be 0."""
    rms_error: float
    incomplete_rounds: int
    spread: Spread
    """The minimum and maximum of the main figures. Those of `seconds` are under `data_s`."""


def measure(scenario: Scenario, *, mb: int, rounds: int, rest_s: float, codec: str, notify: ProgressLog) -> Result:
    """Build the scenario's network, measure all-reduces on it, and remove it again.

    Raises:
        BenchError: No network can be built here, a worker failed, or more than `rounds` rounds were incomplete.
    """
    elements = mb * ELEMENTS_PER_MB
    encoded_bytes = _mean_encoded_bytes(codec, elements)
    ideal_s = scenario.ideal_s(encoded_bytes)
    notify(f"{scenario.name}: {scenario.about}; {mb} MB per peer, ideal {ideal_s:.2f} s")

    sites = [
        Site(jurisdiction=host.region, levels=scenario.levels, min_contributors=scenario.min_contributors)
        for host in scenario.topology.hosts
    ]
    timeout_s = max(_MIN_TIMEOUT_S, _TIMEOUT_TIMES_IDEAL * ideal_s)
    plan = Plan(worker=_WORKER, sites=tuple(sites), codec=codec, elements=elements, timeout_s=timeout_s)
    with start_lab_with_workers(scenario.topology, plan) as (lab, workers):

        def run_round(index: int) -> Sample | None:
            pause_s(rest_s)
            return _measure_round(lab, workers, index)

        progress = PROGRESS + ", machine {cpu_busy:.0%} busy"
        outcomes = take_turns(
            {scenario.name: run_round}, progress, rounds=rounds, warm_up=_WARM_UP_ROUNDS, notify=notify
        )
        outcome = outcomes[scenario.name]
        workers.ask("close")

    return summarise_rounds(
        scenario,
        outcome.samples,
        mb=mb,
        rest_s=rest_s,
        encoded_bytes=encoded_bytes,
        incomplete_rounds=outcome.incomplete,
    )


def _mean_encoded_bytes(codec: str, elements: int) -> int:
    """Return the mean of a vector's size as an update and as a result, which may use different codecs."""
    total_bytes = 0
    for name in (codec, BUILT_IN_CODECS[codec].result_codec or codec):
        total_bytes += make_codec(name, BLOCK_ELEMENTS.get(name, 1)).encoded_bytes(elements)
    return total_bytes // 2


def summarise_rounds(scenario: Scenario, samples: Sequence[Sample], *, encoded_bytes: int, **fields: float) -> Result:
    """Reduce the rounds of one scenario to medians and their spread. `fields` go into the result unchanged."""
    seconds = median_of(samples, "data_s")
    ideal_s = scenario.ideal_s(encoded_bytes)
    return summarise_scenario(
        Result,
        scenario,
        samples,
        seconds=seconds,
        ideal_s=ideal_s,
        efficiency=ideal_s / seconds,
        encoded_bytes=encoded_bytes,
        core_drops=sum(sample["core_drops"] for sample in samples),
        spread=spread(samples, *_SPREAD_KEYS),
        **fields,
    )


def summarise_scenario[ResultT: ScenarioResult](
    result_type: type[ResultT], scenario: AnyScenario, samples: Sequence[Sample], **fields: object
) -> ResultT:
    """Build a result with `summarise`, and fill in the fields that all kinds of scenario share."""
    saturated = median_of(samples, "cpu_busy") >= SATURATED
    shared_fields = {"name": scenario.name, "about": scenario.about, "peers": scenario.peers, "rounds": len(samples)}
    return summarise(result_type, samples, saturated=saturated, **shared_fields, **fields)


def _measure_round(lab: Lab, workers: Workers, index: int) -> Sample | None:
    """Run one round and return its figures, or None if it was incomplete."""
    workers.ask("fill", index)
    cpu_before_s = workers.cpu_s()
    meter = Meter(lab)

    figures: list[RoundFigures] = workers.ask("go", index, meter.watch)
    traffic = meter.carried()
    cpu_s = workers.cpu_s() - cpu_before_s
    link_cpu_s = meter.link_cpu_s()

    phases = workers.check_round(index, figures)
    if phases is None:
        return None

    abroad_bytes_by_region = Counter[str]()
    for host, peer_figures in zip(lab.topology.hosts, figures, strict=True):
        abroad_bytes_by_region[host.region] += peer_figures.abroad_bytes
    return {
        **phases,
        "cpu_s_per_peer": cpu_s / len(figures),
        "link_cpu_s": link_cpu_s,
        "cpu_busy": meter.busy_share(phases["form_s"], phases["round_s"]),
        "border_bytes": _busiest_bytes(traffic.borders),
        "sent_abroad_bytes": max(abroad_bytes_by_region.values()),
        "host_bytes": _busiest_bytes(traffic.hosts),
        "core_drops": traffic.core_drops,
    }


def _busiest_bytes(links: Sequence[Traffic]) -> int:
    """Return the most bytes that any of the links carried in one direction."""
    return max((max(link.out_bytes, link.in_bytes) for link in links), default=0)
