"""A node reports the run's progress, estimates the time that is left, and knows whether the run depends on it."""

import asyncio

from swarm import events
from swarm.charter.needs import with_needs
from swarm.node.reporting.progress import ProgressReporter
from swarm.storage.tokens import TokensOnRecord
from tests.governing import change_charter
from tests.simulated.chaos.interrupt import say_goodbye
from tests.simulated.features.helpers import SHORT_ROUND_S, small_public_charter
from tests.simulated.swarm_helpers import in_virtual_time, start_timed_run
from tests.simulation import Simulation

SERVER = 0
TRAINER = 1
OTHER_TRAINER = 2
PLANNED_ROUNDS = 12


def newest_report(sim: Simulation, number: int) -> events.RunProgress:
    return list(sim.peers[number].events_of(events.RunProgress))[-1]


@in_virtual_time
async def test_reports_follow_the_records_the_pace_and_the_trainers() -> None:
    decay = {"from_round": PLANNED_ROUNDS, "rounds": 1}
    charter = with_needs(change_charter(small_public_charter(SHORT_ROUND_S), lr_decay=decay))
    sim = await start_timed_run(trainers=2, behind_nat={TRAINER, OTHER_TRAINER}, charter=charter)
    engines = [sim.peers[number].engine for number in (SERVER, TRAINER)]
    reporters = [asyncio.create_task(ProgressReporter(engine).keep_reporting()) for engine in engines]
    await sim.until_round(6)
    began_s = asyncio.get_running_loop().time()
    await asyncio.sleep(SHORT_ROUND_S / 2)

    report = newest_report(sim, TRAINER)
    head = engines[TRAINER].head
    assert report.tokens == TokensOnRecord(sim.charter, engines[TRAINER].load_record).at(head.round, head.record_digest)
    assert report.trainers == 2
    assert report.planned_rounds == PLANNED_ROUNDS
    assert report.needed_for == ""
    assert newest_report(sim, SERVER).needed_for == "quorum"

    await sim.until_round(PLANNED_ROUNDS)
    assert report.remaining_s is not None
    assert abs(asyncio.get_running_loop().time() - began_s - report.remaining_s) < SHORT_ROUND_S

    await say_goodbye(sim, OTHER_TRAINER)
    await asyncio.sleep(3 * SHORT_ROUND_S)
    assert newest_report(sim, TRAINER).trainers == 1
    assert newest_report(sim, TRAINER).needed_for == "training"
    for reporter in reporters:
        reporter.cancel()
