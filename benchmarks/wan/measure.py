"""Runs the engine on one scenario: a lab, a worker per host inside it, warm-up rounds, counted rounds.

Per round, from the workers: `form_s`, `data_s`, `commit_s` of the slowest peer. From outside: bytes over every link
(the whole round), CPU seconds of each worker's process group and of the link process (the same), and how busy the
machine was in the data phase. Warm-up rounds are not counted: the engine learns in them how fast its links are.

Before each round the links rest for `rest_s`, as they do while a swarm trains. That matters with bbr: ten seconds after
it last saw the round trip without a queue, it stops a connection for 0.2 s. A rest shows it that round trip, too.
"""

from collections import Counter
from collections.abc import Sequence
from typing import TypeVar

import msgspec

from benchmarks.harness import ELEMENTS_PER_MB, ProgressLog, Sample, Spread, median_of, spread, summarise, take_turns
from benchmarks.wan.lab import Lab, Meter, Traffic, start_lab_with_workers
from benchmarks.wan.machine_load import SATURATED
from benchmarks.wan.scenarios import AnyScenario, Scenario
from benchmarks.workers.control import PROGRESS, Workers
from benchmarks.workers.interface import Plan, RoundFigures, Site
from swarm.charter.manifest import BLOCK_ELEMENTS, RESULT_CODECS
from swarm.clock import pause_s
from swarm.vector.codec import make_codec

_Result = TypeVar("_Result", bound="ScenarioResult")
_WARM_UP_ROUNDS = 3
_WORKER = "benchmarks.engines.tapestry_worker:TapestryWorker"
_ROUND_FLOOR_S, _ROUND_TIMES_IDEAL = 300.0, 20
"""How long a round may take before the bench gives up."""
_SPREAD = ("form_s", "data_s", "commit_s", "cpu_s_per_peer", "cpu_busy", "border_bytes", "sent_abroad_bytes")


class ScenarioResult(msgspec.Struct, frozen=True, kw_only=True):
    """The first fields of every scenario's result."""

    name: str
    about: str
    """The hosts and links."""
    peers: int
    mb: int
    """Float32 input per peer, or the state, in units of 10^6 bytes."""
    rounds: int
    """The counted rounds, or joins."""


class Result(ScenarioResult, frozen=True, kw_only=True):
    """Medians over the counted rounds; the module's docstring defines every figure."""

    rest_s: float
    """Rest of the links before each round."""
    seconds: float
    """Data phase of the slowest peer."""
    form_s: float
    commit_s: float
    ideal_s: float
    efficiency: float
    """ideal_s / seconds; with `saturated`, a property of this machine rather than of the engine."""
    encoded_bytes: int
    """The mean of a vector's bytes as an update and as a result."""
    border_bytes: int
    """Over the border that carried most, in its busier direction, with headers and libp2p's upkeep; 0 without one."""
    sent_abroad_bytes: int
    """Bytes of frames that a region's peers sent to other regions, by their ledgers; the region that sent most."""
    host_bytes: int
    """Over the host's link that carried most, in its busier direction."""
    cpu_s_per_peer: float
    link_cpu_s: float
    cpu_busy: float
    """Share of all the machine's CPUs in use during the data phase."""
    saturated: bool
    """The machine's CPUs had no time left in the data phase."""
    core_drops: int
    """Packets of all counted rounds that the lab lost because it did not keep up; they should be 0."""
    rms_error: float
    incomplete_rounds: int
    spread: Spread
    """Least and greatest value; `data_s` is that of `seconds`."""


def measure(scenario: Scenario, *, mb: int, rounds: int, rest_s: float, codec: str, say: ProgressLog) -> Result:
    """Builds the network, runs the rounds, and leaves nothing behind.

    Raises:
        BenchError: no network can be built here, a worker failed, or more rounds were incomplete than asked for.
    """
    elements = mb * ELEMENTS_PER_MB
    codecs = (make_codec(name, BLOCK_ELEMENTS.get(name, 1)) for name in (codec, RESULT_CODECS.get(codec, codec)))
    encoded_bytes = sum(one.encoded_bytes(elements) for one in codecs) // 2
    ideal_s = scenario.ideal_s(encoded_bytes)
    say(f"{scenario.name}: {scenario.about}; {mb} MB per peer, ideal {ideal_s:.2f} s")
    sites = [
        Site(jurisdiction=host.region, levels=scenario.levels, min_contributors=scenario.min_contributors)
        for host in scenario.topology.hosts
    ]
    timeout_s = max(_ROUND_FLOOR_S, _ROUND_TIMES_IDEAL * ideal_s)
    plan = Plan(worker=_WORKER, sites=tuple(sites), codec=codec, elements=elements, timeout_s=timeout_s)
    with start_lab_with_workers(scenario.topology, plan) as (lab, workers):

        def play(index: int) -> Sample | None:
            pause_s(rest_s)
            return _round(lab, workers, index)

        progress = PROGRESS + ", machine {cpu_busy:.0%} busy"
        played = take_turns({scenario.name: play}, progress, rounds=rounds, warm_up=_WARM_UP_ROUNDS, say=say)
        samples, incomplete = played[scenario.name].samples, played[scenario.name].incomplete
        workers.ask("close")
    return summarise_rounds(
        scenario, samples, mb=mb, rest_s=rest_s, encoded_bytes=encoded_bytes, incomplete_rounds=incomplete
    )


def summarise_rounds(scenario: Scenario, samples: Sequence[Sample], *, encoded_bytes: int, **given: float) -> Result:
    """Reduces the rounds of one scenario to medians and spread."""
    seconds, ideal_s = median_of(samples, "data_s"), scenario.ideal_s(encoded_bytes)
    return summarise_scenario(
        Result,
        scenario,
        samples,
        seconds=seconds,
        ideal_s=ideal_s,
        efficiency=ideal_s / seconds,
        encoded_bytes=encoded_bytes,
        core_drops=sum(sample["core_drops"] for sample in samples),
        spread=spread(samples, *_SPREAD),
        **given,
    )


def summarise_scenario(
    kind: type[_Result], scenario: AnyScenario, samples: Sequence[Sample], **given: object
) -> _Result:
    """As `summarise`, with the fields that the results of all scenarios have."""
    named = {"name": scenario.name, "about": scenario.about, "peers": scenario.peers, "rounds": len(samples)}
    return summarise(kind, samples, saturated=median_of(samples, "cpu_busy") >= SATURATED, **named, **given)


def _round(lab: Lab, workers: Workers, index: int) -> Sample | None:
    """One round; None when it was incomplete."""
    workers.ask("fill", index)
    cpu_before_s, meter = workers.cpu_s(), Meter(lab)
    figures: list[RoundFigures] = workers.ask("go", index, meter.watch)
    carried, cpu_s, link_cpu_s = meter.carried(), workers.cpu_s() - cpu_before_s, meter.link_cpu_s()
    if (phases := workers.check_round(index, figures)) is None:
        return None
    abroad_bytes = Counter[str]()
    for host, one in zip(lab.topology.hosts, figures, strict=True):
        abroad_bytes[host.region] += one.abroad_bytes
    return {
        **phases,
        "cpu_s_per_peer": cpu_s / len(figures),
        "link_cpu_s": link_cpu_s,
        "cpu_busy": meter.busy_share(phases["form_s"], phases["round_s"]),
        "border_bytes": _busiest_bytes(carried.borders),
        "sent_abroad_bytes": max(abroad_bytes.values()),
        "host_bytes": _busiest_bytes(carried.hosts),
        "core_drops": carried.core_drops,
    }


def _busiest_bytes(links: Sequence[Traffic]) -> int:
    return max((max(link.out_bytes, link.in_bytes) for link in links), default=0)
