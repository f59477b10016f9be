"""Queries to NVIDIA's driver, through the real bindings and a simulated library."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import psutil
import pytest

from peers.machine.nvml import Card, Load, Nvml
from tests.simulated_device.nvml import NvmlCard, SimulatedNvml

pytestmark = pytest.mark.usefixtures("nvml")


@pytest.fixture
def driver(tmp_path: Path) -> Iterator[Nvml]:
    with closing(Nvml(tmp_path)) as connection:
        yield connection


def test_a_trainers_own_work_does_not_count_as_load(nvml: SimulatedNvml, driver: Nvml) -> None:
    nvml.show(NvmlCard(used_bytes=7, free_bytes=1, trainer_percent=99, game_percent=60))
    assert driver.loads((), has_trainer=True).loads == (Load(7, 1, 60),)
    assert driver.loads((), has_trainer=False).loads == (Load(7, 1, 99),)
    nvml.show(NvmlCard(used_bytes=7, free_bytes=1))
    assert driver.loads((), has_trainer=True).loads == (Load(7, 1, 0),)


def test_cards_are_chosen_by_uuid_and_not_by_index(
    nvml: SimulatedNvml, driver: Nvml, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")  # the faster card, which is the second on the bus
    nvml.show(NvmlCard(uuid="GPU-slow", used_bytes=1), NvmlCard(uuid="GPU-fast", used_bytes=2))
    assert [load.used_bytes for load in driver.loads(["fast"], has_trainer=False).loads] == [2]
    assert driver.loads(["removed"], has_trainer=False).loads == ()


def test_only_its_own_mig_slice_is_watched(nvml: SimulatedNvml, driver: Nvml) -> None:
    whole = NvmlCard(uuid="GPU-whole", used_bytes=70, is_partitioned=True)
    nvml.show(whole, NvmlCard(uuid="MIG-slice", used_bytes=7, free_bytes=1, game_percent=90, tells_utilisation=False))
    assert driver.loads(["slice"], has_trainer=False).loads == (Load(7, 1, 0),)
    assert driver.loads(["whole"], has_trainer=False).loads == ()


def test_cards_of_other_jobs_are_left_out(nvml: SimulatedNvml, driver: Nvml) -> None:
    nvml.show(NvmlCard(is_denied=True), NvmlCard(uuid="GPU-b", name="L4", capability=89), version="580.1")
    answer = driver.cards()
    assert (answer.version, answer.cards) == ("580.1", (Card("L4", 89, "GPU-b"),))


def test_wsl2_uses_the_library_of_windows(nvml: SimulatedNvml, driver: Nvml, tmp_path: Path) -> None:
    nvml.show(fault=9)  # the library of a Linux package finds no kernel module
    nvml.library = tmp_path / "usr/lib/wsl/lib/libnvidia-ml.so.1"
    nvml.show(NvmlCard(used_bytes=7, free_bytes=1, game_percent=90, tells_utilisation=False))
    for has_trainer in (True, False):
        assert driver.loads((), has_trainer=has_trainer).loads == (Load(7, 1, 0),)


def test_no_session_stays_open_and_one_process_serves_all_queries(nvml: SimulatedNvml, driver: Nvml) -> None:
    nvml.show(NvmlCard())
    driver.cards()
    assert driver.loads(["removed"], has_trainer=True).problem == "other"
    pid = nvml.calls()[0][0]
    assert nvml.calls() == 2 * [(pid, "init"), (pid, "shutdown")]
    driver.close()
    assert not psutil.pid_exists(pid)


@pytest.mark.parametrize(("fault", "problem"), [("hang", "timeout"), ("crash", "other"), (15, "card_lost")])
def test_a_driver_is_queried_again_after_a_failure(nvml: SimulatedNvml, driver: Nvml, fault: int, problem: str) -> None:
    nvml.show(NvmlCard())
    driver.cards()
    nvml.show(fault=fault)
    with patch("peers.machine.nvml.TIMEOUT_S", 0.1 if fault == "hang" else 60):
        assert driver.cards().problem == problem
    nvml.show(NvmlCard(name="L4"))
    assert driver.cards().cards[0].name == "L4"


def test_query_process_that_survives_sigkill_is_not_replaced(nvml: SimulatedNvml, driver: Nvml) -> None:
    nvml.show(NvmlCard())
    driver.cards()
    stuck = psutil.Process(nvml.calls()[0][0])
    nvml.show(fault="hang")
    try:
        with patch("subprocess.Popen.kill"), patch.multiple("peers.machine.nvml", TIMEOUT_S=0.1, _EXIT_TIMEOUT_S=0):
            assert driver.cards().problem == "timeout"
            with patch("subprocess.Popen", side_effect=AssertionError("another process was started")):
                assert driver.cards().problem == "timeout"
    finally:
        stuck.kill()
        stuck.wait()
    nvml.show(NvmlCard())
    assert driver.cards().problem is None
