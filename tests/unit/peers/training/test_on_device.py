"""Runs the cases in `on_device/`, each machine's in one process for each of its simulated cards."""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.long import LONG, lab_after
from tests.processes.commands import wait_for
from tests.processes.conftest import free_port
from tests.simulated_device import Card, Machine

MACHINES = {
    "one_card": [Card(memory_bytes=2**24)],
    "two_cards": [Card(name="New", memory_bytes=2**26), Card(name="Old", memory_bytes=2**25, precisions=("fp16",))],
}
MACHINES["adapter_on_two"] = MACHINES["two_cards"]


@LONG
@pytest.mark.parametrize("name", lab_after(2, MACHINES))
def test_cases_on_the_simulated_device(name: str, tmp_path: Path) -> None:
    count = len(MACHINES[name])
    folder = Path(__file__).with_name("on_device")
    cases = [folder / f"{name}.py", *sorted(folder.glob(f"*_{name}.py"))]  # one process saves seconds of imports
    meeting = {"WORLD_SIZE": str(count), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    environment = {**os.environ, **Machine(tmp_path, MACHINES[name]).environment, **meeting}
    environment |= {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-x",
        "--tb=short",
        "--noconftest",
        "-p",
        "no:cacheprovider",
        "-o",
        "addopts=",
        *cases,
    ]
    ranks: list[subprocess.Popen[bytes]] = []
    with ExitStack() as stack:
        for number in range(count):
            output = stack.enter_context((tmp_path / f"{number}.log").open("wb"))
            argv = [*command, "--basetemp", tmp_path / str(number)]
            process = subprocess.Popen(argv, env=environment | {"RANK": str(number)}, stdout=output, stderr=output)
            ranks.append(stack.enter_context(process))
            stack.callback(process.kill)
        # A rank that fails leaves the other one waiting.
        wait_for("the cases", lambda: any(codes := [rank.poll() for rank in ranks]) or None not in codes, 500)
    assert not any(rank.returncode for rank in ranks), "\n".join(log.read_text() for log in tmp_path.glob("*.log"))
