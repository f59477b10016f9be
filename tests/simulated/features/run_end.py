"""Helpers that end a simulated run."""

from tests.simulation import Simulation


def has_ended(sim: Simulation, number: int) -> bool:
    task = sim.peers[number].task
    return task is not None and task.done() and task.result() is None
