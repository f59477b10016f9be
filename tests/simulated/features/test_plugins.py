"""A swarm runs with the example plug-ins, and survives a machine on which one of them fails."""

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from peers.founding.plugins import outer_plugin
from swarm.chain.run import Run
from swarm.errors import PluginError
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.plugins import OuterLion, SignCodec, install_plugins
from tests.simulated.chaos.owner_reports import has_warned
from tests.simulated.swarm_helpers import finish_and_check, in_virtual_time, start_peers, wait_until
from tests.simulation import Simulation, with_initial_state_digest


async def start_swarm(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> tuple[Simulation, Run]:
    """Play two rounds with four members. Return the simulation, and the run that only peer 3 computes with."""
    install_plugins(monkeypatch, tmp_path)
    charter = change_charter(consortium_charter(4, codec="sign", ceiling_s=10.0), outer=outer_plugin("lion", None))
    sim = Simulation(with_initial_state_digest(charter))
    await start_peers(sim, range(3))
    # The last peer gets its own instances of the plug-ins.
    healthy_run = sim.run_info
    failing_run = sim.run_info = Run(sim.charter)
    await sim.start(3)
    sim.run_info = healthy_run
    await sim.until_round(2)
    return sim, failing_run


def fail(*_arguments: object) -> None:
    raise ValueError("out of luck")


@pytest.mark.parametrize(
    ("component", "method"),
    [("codec", "encode_blocks"), ("codec", "decode_blocks"), ("outer_optimizer", "update")],
)
@in_virtual_time
async def test_a_peer_whose_plugin_raises_stops_with_the_cause_and_the_others_continue(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, component: str, method: str
) -> None:
    sim, failing_run = await start_swarm(monkeypatch, tmp_path)

    monkeypatch.setattr(getattr(failing_run, component), method, fail)
    await wait_until(lambda: sim.errors)
    sim.kill(3)
    await sim.until_round(sim.committed(0) + 3, 0, 1, 2)

    error = sim.errors.pop()
    assert isinstance(error, PluginError), repr(error)
    assert "failed (ValueError: out of luck)" in str(error)
    await finish_and_check(sim)


def update_otherwise(base_N: np.ndarray, state_VN: tuple[np.ndarray, ...], mean_N: np.ndarray, step: int) -> None:
    OuterLion().update(base_N, state_VN, mean_N, step)
    base_N[0] = np.nextafter(base_N[0], np.float32(np.inf))


def decode_otherwise(data_KQ: np.ndarray) -> np.ndarray:
    """The difference has to survive the mean's quantisation in a tiny chunk."""
    return SignCodec().decode_blocks(data_KQ) * np.float32(1.05)


@pytest.mark.parametrize(
    ("component", "method", "replacement"),
    [("codec", "decode_blocks", decode_otherwise), ("outer_optimizer", "update", update_otherwise)],
)
@in_virtual_time
async def test_a_peer_whose_plugin_gives_other_bits_in_mid_run_names_it_and_the_others_continue(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, component: str, method: str, replacement: Callable[..., object]
) -> None:
    sim, failing_run = await start_swarm(monkeypatch, tmp_path)
    warning = "the plug-in sign 1 or lion 1 may give other bits"
    assert not has_warned(sim, 3, warning)

    monkeypatch.setattr(getattr(failing_run, component), method, replacement)
    await sim.until_round(sim.committed(0) + 4, 0, 1, 2)

    assert has_warned(sim, 3, warning)
    await finish_and_check(sim)
