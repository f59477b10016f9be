"""Runs the tests in `on_device/`, which need a GPU, on simulated ones.

A simulated GPU has to be set up before torch is imported, so each machine's tests run in a pytest of their own, with
one process for each of its cards. For the machine NAME, those are the files `NAME.py` and `*_NAME.py`.
"""

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.long import LONG, lab_after
from tests.processes.commands import wait_for
from tests.processes.conftest import free_port
from tests.simulated_device import Card, Machine
from tests.unit.fork_server import start_fork_server
from tests.unit.peers.training import on_device

MIB = 2**20
UNEQUAL_CARDS = [Card(name="New", memory_bytes=64 * MIB), Card(name="Old", memory_bytes=32 * MIB, precisions=("fp16",))]
MACHINES = {"one_card": [Card(memory_bytes=16 * MIB)], "two_cards": UNEQUAL_CARDS, "adapter_on_two": UNEQUAL_CARDS}
PYTEST_OPTIONS = ("-x", "--tb=short", "--noconftest", "-p", "no:cacheprovider", "-o", "addopts=")
SLOW_IMPORTS = (
    "torch._dynamo",
    "torch.distributed.fsdp",
    "transformers.models.llama.modeling_llama",
    "pytest",
    f"{on_device.__name__}.simulated_card",
)


class Simulation(NamedTuple):
    machine: Machine
    python: list[str]
    """A command like `python -m`, whose processes have imported torch with the machine's device."""


@pytest.fixture(scope="module")
def simulation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Simulation]:
    machine = Machine(tmp_path_factory.mktemp("machine"))
    with start_fork_server(*SLOW_IMPORTS, variables=machine.environment | {"OMP_NUM_THREADS": "1"}) as python:
        yield Simulation(machine, python)


def is_over(ranks: list[subprocess.Popen[bytes]]) -> bool:
    """Return whether all ranks have ended, or one has failed, which would leave the others waiting for it."""
    exit_codes = [rank.poll() for rank in ranks]
    return any(exit_codes) or None not in exit_codes


@LONG
@pytest.mark.parametrize("machine", lab_after(2, MACHINES))
def test_cases_on_the_simulated_device(machine: str, simulation: Simulation, tmp_path: Path) -> None:
    cards = MACHINES[machine]
    simulation.machine.install_cards(cards)
    folder = Path(__file__).with_name("on_device")
    test_files = [folder / f"{machine}.py", *sorted(folder.glob(f"*_{machine}.py"))]
    environment = {
        **os.environ,
        **simulation.machine.environment,
        "WORLD_SIZE": str(len(cards)),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_port()),
        "GLOO_SOCKET_IFNAME": "lo",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    run_pytest = [*simulation.python, on_device.__name__, *PYTEST_OPTIONS, *test_files]

    ranks: list[subprocess.Popen[bytes]] = []
    with ExitStack() as stack:
        for rank in range(len(cards)):
            log = stack.enter_context((tmp_path / f"{rank}.log").open("wb"))
            command = [*run_pytest, "--basetemp", tmp_path / str(rank)]
            process = subprocess.Popen(command, env=environment | {"RANK": str(rank)}, stdout=log, stderr=log)
            ranks.append(stack.enter_context(process))
            stack.callback(process.kill)
        wait_for("the cases", lambda: is_over(ranks), 500)

    logs = "\n".join(path.read_text() for path in tmp_path.glob("*.log"))
    assert not any(process.returncode for process in ranks), logs
