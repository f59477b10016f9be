"""Asking NVIDIA's driver which cards there are and how busy they are, through its library NVML.

`Nvml` asks from a child process, because a broken driver can hang or crash its caller. The fixture `nvml` simulates the
library behind the real bindings, and `nvml.show` sets what it reports from then on.
"""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import psutil
import pytest

from peers.machine.nvml import Card, Load, Nvml
from tests.simulated_device.nvml import NvmlCard, SimulatedNvml

pytestmark = pytest.mark.usefixtures("nvml")

ALL_CARDS = ()
MEMORY: dict[str, Any] = {"used_bytes": 7, "free_bytes": 1}

# NVML's error codes.
DRIVER_NOT_LOADED = 9
GPU_IS_LOST = 15


@pytest.fixture
def driver(tmp_path: Path) -> Iterator[Nvml]:
    with closing(Nvml(tmp_path)) as connection:
        yield connection


def query_process_id(nvml: SimulatedNvml) -> int:
    pid, _ = nvml.calls()[0]
    return pid


def test_a_trainers_own_work_does_not_count_as_load(nvml: SimulatedNvml, driver: Nvml) -> None:
    nvml.show(NvmlCard(**MEMORY, trainer_percent=99, game_percent=60))
    assert driver.loads(ALL_CARDS, has_trainer=True).loads == (Load(**MEMORY, busy_percent=60),)
    # If this peer has no trainer, that work is somebody else's.
    assert driver.loads(ALL_CARDS, has_trainer=False).loads == (Load(**MEMORY, busy_percent=99),)

    nvml.show(NvmlCard(**MEMORY))
    assert driver.loads(ALL_CARDS, has_trainer=True).loads == (Load(**MEMORY, busy_percent=0),)


def test_cards_are_chosen_by_uuid_and_not_by_index(
    nvml: SimulatedNvml, driver: Nvml, monkeypatch: pytest.MonkeyPatch
) -> None:
    # CUDA gives the index 0 to the faster card, which is the second on the bus.
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    nvml.show(NvmlCard(uuid="GPU-slow", used_bytes=1), NvmlCard(uuid="GPU-fast", used_bytes=2))

    assert [load.used_bytes for load in driver.loads(["fast"], has_trainer=False).loads] == [2]
    assert driver.loads(["removed"], has_trainer=False).loads == ()


def test_only_its_own_mig_slice_is_watched(nvml: SimulatedNvml, driver: Nvml) -> None:
    """MIG partitions a card into slices, which report their memory but not their utilisation."""
    whole_card = NvmlCard(uuid="GPU-whole", used_bytes=70, is_partitioned=True)
    own_slice = NvmlCard(uuid="MIG-slice", **MEMORY, game_percent=90, tells_utilisation=False)
    nvml.show(whole_card, own_slice)

    assert driver.loads(["slice"], has_trainer=False).loads == (Load(**MEMORY, busy_percent=0),)
    assert driver.loads(["whole"], has_trainer=False).loads == ()


def test_cards_of_other_jobs_are_left_out(nvml: SimulatedNvml, driver: Nvml) -> None:
    nvml.show(NvmlCard(is_denied=True), NvmlCard(uuid="GPU-b", name="L4", capability=89), version="580.1")

    answer = driver.cards()

    assert answer.version == "580.1"
    assert answer.cards == (Card("L4", capability=89, uuid="GPU-b"),)


def test_wsl2_uses_the_library_of_windows(nvml: SimulatedNvml, driver: Nvml, tmp_path: Path) -> None:
    # The library of a Linux package is installed too, but finds no kernel module.
    nvml.show(fault=DRIVER_NOT_LOADED)
    nvml.library = tmp_path / "usr/lib/wsl/lib/libnvidia-ml.so.1"
    nvml.show(NvmlCard(**MEMORY, game_percent=90, tells_utilisation=False))

    for has_trainer in (True, False):
        assert driver.loads(ALL_CARDS, has_trainer=has_trainer).loads == (Load(**MEMORY, busy_percent=0),)


def test_no_session_stays_open_and_one_process_serves_all_queries(nvml: SimulatedNvml, driver: Nvml) -> None:
    nvml.show(NvmlCard())

    # One query succeeds, and one fails.
    driver.cards()
    assert driver.loads(["removed"], has_trainer=True).problem == "other"

    pid = query_process_id(nvml)
    assert nvml.calls() == 2 * [(pid, "init"), (pid, "shutdown")]
    driver.close()
    assert not psutil.pid_exists(pid)


@pytest.mark.parametrize(("fault", "problem"), [("hang", "timeout"), ("crash", "other"), (GPU_IS_LOST, "card_lost")])
def test_a_driver_is_queried_again_after_a_failure(nvml: SimulatedNvml, driver: Nvml, fault: Any, problem: str) -> None:
    nvml.show(NvmlCard())
    driver.cards()

    nvml.show(fault=fault)
    with patch("peers.machine.nvml.TIMEOUT_S", 0.1 if fault == "hang" else 60):
        assert driver.cards().problem == problem

    nvml.show(NvmlCard(name="L4"))
    assert driver.cards().cards[0].name == "L4"


def test_query_process_that_survives_sigkill_is_not_replaced(nvml: SimulatedNvml, driver: Nvml) -> None:
    """Otherwise each query would leave another process stuck inside the driver."""
    nvml.show(NvmlCard())
    driver.cards()
    stuck_process = psutil.Process(query_process_id(nvml))

    nvml.show(fault="hang")
    try:
        with patch("subprocess.Popen.kill"), patch.multiple("peers.machine.nvml", TIMEOUT_S=0.1, _EXIT_TIMEOUT_S=0):
            assert driver.cards().problem == "timeout"
            with patch("subprocess.Popen", side_effect=AssertionError("another process was started")):
                assert driver.cards().problem == "timeout"
    finally:
        stuck_process.kill()
        stuck_process.wait()

    # Once it has ended, a new one answers.
    nvml.show(NvmlCard())
    assert driver.cards().problem is None
