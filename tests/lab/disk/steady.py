"""Plays `bench home` with PCs that all come at the start and stay on, so that a few rounds show a usual day."""

import math
from dataclasses import replace

from benchmarks.home import day
from benchmarks.home.play import play
from benchmarks.home.usage import TypicalCosts
from peers.machine.daily import DailyCosts
from swarm.charter.manifest import Charter

TOLERANCE = 0.2


def simulate_typical_costs(
    charter: Charter, *, pcs: int, dialable: int, seconds: float, has_own_text: bool = True
) -> TypicalCosts:
    """Return the daily costs of typical simulated PCs. Raises AssertionError if they do not all take part."""
    links = {"up_mbit": 20, "down_mbit": 100, "server_mbit": 1000}
    setup = day.Setup(peers=pcs, days=seconds / day.DAY_S, seed=0, nat_share=1 - dialable / pcs, night_share=0, **links)
    hosts = [
        replace(host, stays=(day.Stay(number, math.inf),), has_own_text=has_own_text)
        for number, host in enumerate(day.hosts(setup))
    ]
    played = play(charter, setup, lambda _: None, hosts=hosts)
    assert not played.errors, played
    assert played.typical_costs is not None, played
    assert played.typical_costs.mix.trainers == pcs, played
    return played.typical_costs


def cost_ratios(predicted: DailyCosts, measured: DailyCosts) -> dict[str, float]:
    """Return each predicted cost divided by the measured one."""
    return {name: round(getattr(predicted, name) / getattr(measured, name), 3) for name in DailyCosts.__struct_fields__}
