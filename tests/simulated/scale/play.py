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
from tests.simulated.scale.measure import Measure, Round, total_share
from tests.simulated.scale.swarm import ScaleSwarm, scale_charter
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
    measure: Measure
    virtual_s: float
    cpu_s: float
    errors: tuple[BaseException, ...]
    """Errors that ended engines and streams: bugs, whatever the shares say."""


def play(
    *, peers: int, rounds: int, regions: int, churn_percent: float, seed: int, notify: Callable[[Round], None]
) -> Outcome:
    """Runs `rounds` rounds of `peers` machines under virtual time."""
    began_s = time.process_time()
    gc.disable()
    try:
        return run_virtual(_play(peers, rounds, regions, churn_percent, seed, notify, began_s))
    finally:
        gc.enable()
        gc.unfreeze()


async def _play(
    peers: int,
    rounds: int,
    regions: int,
    churn_percent: float,
    seed: int,
    notify: Callable[[Round], None],
    began_s: float,
) -> Outcome:
    loop = asyncio.get_running_loop()
    measure = Measure()
    swarm = ScaleSwarm(scale_charter(peers, regions), seed=seed, watch=measure.watch)
    measure.attach(swarm)
    with memoised(), shared_work(swarm.run_info):
        for number in range(peers):
            await swarm.begin(number)
        churn = Churn(swarm, churn_percent, random.Random(seed + 1))
        leaving = asyncio.create_task(churn.run())
        reported = 0
        while len(measure.rounds) < rounds:
            await _next_commit(measure, reported)
            reported += 1
            notify(measure.rounds[reported - 1])
            if reported == 1:
                gc.freeze()
            elif reported % _COLLECT_EVERY == 0:
                gc.collect()
        leaving.cancel()
        await asyncio.gather(leaving, return_exceptions=True)
        virtual_s = loop.time()
        for number in list(swarm.peers):
            swarm.kill(number)
        await asyncio.sleep(1.0)
    errors = (*swarm.errors, *swarm.network.errors)
    return Outcome(peers, churn, measure, virtual_s, time.process_time() - began_s, errors)


async def _next_commit(measure: Measure, told: int) -> None:
    async with asyncio.timeout(_STUCK_S):
        while len(measure.rounds) <= told:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.05)


def report(outcome: Outcome) -> str:
    """The distribution over rounds, as text."""
    measure = outcome.measure
    churn = outcome.churn
    rounds = measure.rounds
    messages = sum(each.messages for each in rounds)
    sent = sum(each.sent_bytes for each in rounds)
    heads = [
        f"{outcome.peers} peers, {len(rounds)} rounds, churn {churn.percent_per_minute:g} % a minute: "
        f"{churn.deaths} killed, {churn.goodbyes} said goodbye, {churn.returns} came back, "
        f"{churn.newcomers} were replaced",
        f"counted of those present, all rounds together: {100 * total_share(rounds):.3f} %",
        f"rounds with everybody present counted: {sum(each.share == 1 for each in rounds)} of {len(rounds)}; "
        f"rounds that took more than one attempt: {sum(each.attempt > 1 for each in rounds)}",
        "",
        f"{'over rounds':28}{'least':>10}{'1 %':>10}{'median':>10}{'99 %':>10}{'most':>10}",
    ]
    lines = [_line(what, spread) for what, spread in _spreads(rounds).items()]
    tails = [
        "",
        f"{messages} messages, {sent / 1e9:.1f} GB; "
        f"{outcome.virtual_s:.0f} virtual s in {outcome.cpu_s:.0f} s of one core; "
        f"rounds with two states: {measure.splits}; errors: {len(outcome.errors)}",
        "events: " + ", ".join(f"{kind} {count}" for kind, count in sorted(measure.kinds.items())),
    ]
    return "\n".join((*heads, *lines, *tails))


def figures(outcome: Outcome) -> dict[str, object]:
    """The figures of a run, for machines."""
    measure = outcome.measure
    churn = outcome.churn
    rounds = measure.rounds
    return {
        "peers": outcome.peers,
        "rounds": len(rounds),
        "counted_percent": 100 * total_share(rounds),
        "killed": churn.deaths,
        "said_goodbye": churn.goodbyes,
        "came_back": churn.returns,
        "replaced": churn.newcomers,
        "in_a_later_attempt": sum(each.attempt > 1 for each in rounds),
        "with_two_states": measure.splits,
        "errors": [repr(error) for error in outcome.errors],
        "virtual_s": outcome.virtual_s,
        "cpu_s": outcome.cpu_s,
        "over_rounds": _spreads(rounds),
    }


def _spreads(rounds: list[Round]) -> dict[str, Spread]:
    later = rounds[1:] or rounds
    columns = {
        "counted of present, %": [100 * each.share for each in rounds],
        "counted of all alive, %": [100 * each.share_of_live for each in rounds],
        "present": [each.present for each in rounds],
        "catching up": [each.catching_up for each in rounds],
        "formation, virtual s": [each.form_s for each in rounds],
        "round, virtual s": [each.round_s for each in rounds],
        "messages per peer": [each.messages / each.present for each in later],
        "kB sent per peer": [each.sent_bytes / each.present / 1e3 for each in later],
        "MB sent by the leader": [each.most_sent_bytes / 1e6 for each in later],
    }
    return {what: Spread.of(values) for what, values in columns.items()}


def _line(what: str, spread: Spread) -> str:
    values = (spread.least, spread.percent_1, spread.middle, spread.percent_99, spread.most)
    return f"{what:28}" + "".join(f"{value:10.2f}" for value in values)
