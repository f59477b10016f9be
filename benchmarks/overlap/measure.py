"""Plays one row: a lab, a peer on each of its hosts, inner steps to warm up, then the counted ones.

The engines run by themselves, and the bench only hears of their commits. Figures are means over peers and rounds, taken
from one commit to another:

- `compute_share`: share of the time that the stand-in trainer was inside a step.
- `steps_per_round`: steps made in a round, from the time inside steps; `planned_steps` is the charter's number.
- `round_s`: from a peer's update to its new base.
- `counted_share`: parts that the committed rounds counted, as a share of chunks times peers.
- `cpu_wait_share`: share of the time that the trainer had a hand-over or a new base to work on, and no processor. A
  peer with a machine of its own computes for most of that time, too.
- `cpu_share`: share of this machine's processor time that the peers and the lab took.
- `busy_share`: the same for all programs. Well above `cpu_share`, others were at work, and the figures are too low.
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import mean

import msgspec

from benchmarks.harness import Say
from benchmarks.overlap.rows import Played
from benchmarks.wan import lab as wan_lab
from benchmarks.wan import machine_load
from benchmarks.wan.topology import Host, Topology
from benchmarks.workers.control import ask
from benchmarks.workers.interface import CommitFigures, Site
from benchmarks.workers.process import Command
from benchmarks.workers.process_group import cpu_s, members
from swarm.clock import process_s

PEERS = 4
_WORKER = "benchmarks.overlap.worker"
_CLOSE_S = 15.0
_ROUND_FLOOR_S, _ROUND_TIMES_STEPS = 180.0, 10
"""How long a round may take before the bench gives up."""
_NEARLY = 0.9
"""Share of the wanted steps that is enough, since rounds do not end with an exact step."""


class Measured(msgspec.Struct, frozen=True, kw_only=True):
    """The module's docstring defines each field."""

    round_s: float
    compute_share: float
    steps_per_round: float
    planned_steps: int
    """Inner steps of a round, by the charter."""
    counted_share: float
    cpu_wait_share: float
    cpu_share: float
    busy_share: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Moment:
    """The figures when a round is committed and every peer has seen it."""

    commits: Sequence[CommitFigures]
    cpu_s: float
    """Processor seconds of the peers and the lab, since they began."""
    machine: machine_load.Reading

    def steps(self, played: Played) -> int:
        """Inner steps that every peer has made since it began."""
        return round(min(figures.computed_s for figures in self.commits) / played.step_s)


def measure(name: str, played: Played, *, phases: int, say: Say, count: int = PEERS) -> Measured:
    """Builds the network, runs `count` engines in it, and leaves nothing behind.

    Raises:
        BenchError: no network can be built here, or a worker failed.
    """
    topology = Topology(hosts=(Host(rate_bps=played.link_bps),) * count, round_trip_s=played.round_trip_s)
    limit_s = max(_ROUND_FLOOR_S, _ROUND_TIMES_STEPS * played.inner_steps * played.step_s)
    say(f"{name}: {count} peers, preparing")
    sites = [Site(played=played)] * count
    with wan_lab.with_workers(topology, sites, module=_WORKER, codec="", elements=1) as (lab, peers):

        def next_commit() -> Moment:
            replies = ask(peers, Command("go"), limit_s, lab.check)
            return Moment(
                commits=[reply for reply in replies if isinstance(reply, CommitFigures)],
                cpu_s=lab.cpu_s() + sum(cpu_s(members(peer.group)) for peer in peers),
                machine=machine_load.read(process_s()),
            )

        moments = [next_commit()]
        while moments[0].steps(played) < played.inner_steps:
            moments = [next_commit()]
        say(f"{name}: warm")
        wanted, made = phases * played.inner_steps, 0
        while made < _NEARLY * wanted:
            moments.append(next_commit())
            made = moments[-1].steps(played) - moments[0].steps(played)
            say(f"{name}: {made} of {wanted} steps: {_in_words(between(moments[-2:], played))}")
        ask(peers, Command("close"), _CLOSE_S, lab.check)
    return between(moments, played)


def between(moments: Sequence[Moment], played: Played) -> Measured:
    """Figures from the first to the last of these moments."""
    began, ended = moments[0], moments[-1]
    spans = list(zip(began.commits, ended.commits, strict=True))
    counted = [figures for moment in moments[1:] for figures in moment.commits]
    cpus_s = (ended.machine.at_s - began.machine.at_s) * (os.cpu_count() or 1)
    return Measured(
        round_s=mean(figures.round_s for figures in counted),
        compute_share=mean((last.computed_s - first.computed_s) / (last.at_s - first.at_s) for first, last in spans),
        cpu_wait_share=mean((last.waited_s - first.waited_s) / (last.at_s - first.at_s) for first, last in spans),
        steps_per_round=mean(
            (last.computed_s - first.computed_s) / played.step_s / (last.round - first.round) for first, last in spans
        ),
        planned_steps=ended.commits[0].planned_steps,
        counted_share=sum(one.counted_parts for one in counted) / sum(one.parts for one in counted),
        cpu_share=(ended.cpu_s - began.cpu_s) / cpus_s,
        busy_share=machine_load.busy_share(
            (began.machine, ended.machine), begin_s=began.machine.at_s, end_s=ended.machine.at_s
        ),
    )


def _in_words(measured: Measured) -> str:
    return (
        f"computing {measured.compute_share:.1%} of the time, {measured.round_s:.1f} s from update to base, "
        f"{measured.cpu_wait_share:.1%} waiting for a CPU"
    )
