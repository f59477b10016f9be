"""A swarm runs with the example plug-ins, and survives a machine on which one of them fails."""

from pathlib import Path

import pytest

from peers.founding.plugins import outer_plugin
from swarm.chain.run import Run
from swarm.errors import PluginError
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.plugins import install_plugins
from tests.simulated.swarm_helpers import finish_and_check, in_virtual_time, start_peers, wait_until
from tests.simulation import Simulation, with_initial_state_digest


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

    monkeypatch.setattr(getattr(failing_run, component), method, fail)
    await wait_until(lambda: sim.errors)
    sim.kill(3)
    await sim.until_round(sim.committed(0) + 3, 0, 1, 2)

    error = sim.errors.pop()
    assert isinstance(error, PluginError), repr(error)
    assert "failed (ValueError: out of luck)" in str(error)
    await finish_and_check(sim)
