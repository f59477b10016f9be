"""Runs one large simulated swarm from its first round to its last, and formats a report of the result."""

import asyncio
import gc
import random
import time
from collections.abc import Callable
from dataclasses import dataclass

from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised, shared_work
from tests.simulated.scale.churn import Churn
from tests.simulated.scale.measure import RoundFigures, RoundMeter, total_share
from tests.simulated.scale.swarm import LargeSimulation, scale_charter
from tests.summary import Spread

_COLLECT_EVERY = 5
"""Rounds between two garbage collections, each of which looks through tens of millions of objects."""
_STUCK_S = 600.0
"""Virtual seconds without a commit after which a simulation is given up."""


@dataclass(frozen=True)
class Outcome:
    """The result of a run."""

    peers: int
    churn: Churn
    meter: RoundMeter
    virtual_s: float
    cpu_s: float
    errors: tuple[BaseException, ...]
    """Errors that ended engines or streams. Each is a bug, however many peers were counted."""


def play(
    *, peers: int, rounds: int, regions: int, churn_percent: float, seed: int, notify: Callable[[RoundFigures], None]
) -> Outcome:
    """Run a swarm in virtual time, and call `notify` with the figures of each round."""
    gc.disable()
    try:
        return run_virtual(_play(peers, rounds, regions, churn_percent, seed, notify))
    finally:
        gc.enable()
        gc.unfreeze()


async def _play(
    peers: int,
    rounds: int,
    regions: int,
    churn_percent: float,
    seed: int,
    notify: Callable[[RoundFigures], None],
) -> Outcome:
    began_cpu_s = time.process_time()
    meter = RoundMeter()
    swarm = LargeSimulation(scale_charter(peers, regions), seed=seed, watch=meter.on_event)
    meter.attach(swarm)
    with memoised(), shared_work(swarm.run_info):
        for number in range(peers):
            await swarm.start_in_its_region(number)
        churn = Churn(swarm, churn_percent, random.Random(seed + 1))
        churning = asyncio.create_task(churn.run())

        reported = 0
        while len(meter.rounds) < rounds:
            await _wait_for_next_round(meter, reported)
            reported += 1
            notify(meter.rounds[reported - 1])
            if reported == 1:
                gc.freeze()  # most objects that exist by now last for the whole run
            elif reported % _COLLECT_EVERY == 0:
                gc.collect()

        churning.cancel()
        await asyncio.gather(churning, return_exceptions=True)
        virtual_s = asyncio.get_running_loop().time()
        for number in list(swarm.peers):
            swarm.kill(number)
        await asyncio.sleep(1.0)
    errors = (*swarm.errors, *swarm.network.errors)
    return Outcome(peers, churn, meter, virtual_s, time.process_time() - began_cpu_s, errors)


async def _wait_for_next_round(meter: RoundMeter, reported: int) -> None:
    async with asyncio.timeout(_STUCK_S):
        while len(meter.rounds) <= reported:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.05)


def format_report(outcome: Outcome) -> str:
    """Return the run's totals, and the distribution of each figure over its rounds, as text."""
    meter = outcome.meter
    churn = outcome.churn
    rounds = meter.rounds
    messages = sum(figures.messages for figures in rounds)
    sent_bytes = sum(figures.sent_bytes for figures in rounds)
    header = [
        f"{outcome.peers} peers, {len(rounds)} rounds, churn {churn.percent_per_minute:g} % a minute: "
        f"{churn.deaths} killed, {churn.goodbyes} said goodbye, {churn.returns} came back, "
        f"{churn.newcomers} were replaced",
        f"counted of those present, all rounds together: {100 * total_share(rounds):.3f} %",
        f"rounds with everybody present counted: {sum(figures.share == 1 for figures in rounds)} of {len(rounds)}; "
        f"rounds that took more than one attempt: {sum(figures.attempt > 1 for figures in rounds)}",
        "",
        f"{'over rounds':28}{'least':>10}{'1 %':>10}{'median':>10}{'99 %':>10}{'most':>10}",
    ]
    lines = [_format_row(name, spread) for name, spread in _spreads(rounds).items()]
    footer = [
        "",
        f"{messages} messages, {sent_bytes / 1e9:.1f} GB; "
        f"{outcome.virtual_s:.0f} virtual s in {outcome.cpu_s:.0f} s of one core; "
        f"rounds with two states: {meter.forks}; errors: {len(outcome.errors)}",
        "events: " + ", ".join(f"{kind} {count}" for kind, count in sorted(meter.event_counts.items())),
    ]
    return "\n".join((*header, *lines, *footer))


def summarise(outcome: Outcome) -> dict[str, object]:
    """Return the run's figures for a JSON summary."""
    meter = outcome.meter
    churn = outcome.churn
    rounds = meter.rounds
    return {
        "peers": outcome.peers,
        "rounds": len(rounds),
        "counted_percent": 100 * total_share(rounds),
        "killed": churn.deaths,
        "said_goodbye": churn.goodbyes,
        "came_back": churn.returns,
        "replaced": churn.newcomers,
        "in_a_later_attempt": sum(figures.attempt > 1 for figures in rounds),
        "with_two_states": meter.forks,
        "errors": [repr(error) for error in outcome.errors],
        "virtual_s": outcome.virtual_s,
        "cpu_s": outcome.cpu_s,
        "over_rounds": _spreads(rounds),
    }


def _spreads(rounds: list[RoundFigures]) -> dict[str, Spread]:
    # The first round's traffic includes the start of all peers.
    later = rounds[1:] if len(rounds) > 1 else rounds
    columns = {
        "counted of present, %": [100 * figures.share for figures in rounds],
        "counted of all alive, %": [100 * figures.share_of_live for figures in rounds],
        "present": [figures.present for figures in rounds],
        "catching up": [figures.catching_up for figures in rounds],
        "formation, virtual s": [figures.form_s for figures in rounds],
        "round, virtual s": [figures.round_s for figures in rounds],
        "messages per peer": [figures.messages / figures.present for figures in later],
        "kB sent per peer": [figures.sent_bytes / figures.present / 1e3 for figures in later],
        "MB sent by the leader": [figures.max_sent_bytes / 1e6 for figures in later],
    }
    return {name: Spread.of(values) for name, values in columns.items()}


def _format_row(name: str, spread: Spread) -> str:
    values = (spread.least, spread.percent_1, spread.middle, spread.percent_99, spread.most)
    return f"{name:28}" + "".join(f"{value:10.2f}" for value in values)
