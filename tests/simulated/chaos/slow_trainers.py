"""Lets virtual time pass cheaply. A simulation pays for each round, and most tests' trainers allow one a second."""

import asyncio

from tests.simulation import Simulation


async def sleep_with_slow_trainers(sim: Simulation, seconds: float, *, training_s: float) -> None:
    """Wait for `seconds`, during which each update that a trainer begins takes `training_s`."""
    usual_times = {trainer: trainer._seconds for trainer in sim.trainers.values()}
    for trainer in usual_times:
        trainer._seconds = lambda: training_s
    await asyncio.sleep(seconds)
    for trainer, usual_time in usual_times.items():
        trainer._seconds = usual_time
