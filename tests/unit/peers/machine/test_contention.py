"""A peer on a shared machine pauses for a game and on battery, but never because of its own trainer.

`Contention` polls the GPU once a second, and gives a `reason` while the peer should pause. It suspects a game if two
polls in a row show the GPU busy, or show that other programs' memory has grown by a sixteenth of the card (by less on a
nearly full one). The pause lasts a minute longer than the game, and up to 15 minutes more if its memory stays taken.
"""

import random
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import Mock, patch

import psutil
import pytest

from peers.machine import contention
from peers.machine.contention import Contention
from peers.machine.nvml import Load
from tests.simulated_device.nvml import NvmlCard, SimulatedNvml
from tests.unit.peers.machine.fake_machine import COMPUTE_CARD_CLASS, NVIDIA_VENDOR, add_pci_device, write_file
from tests.unit.peers.machine.power_supplies import MOUSE, PLUGGED, UNPLUGGED, battery, write_supplies

MIB = 2**20
CARD_BYTES = 8192 * MIB
DESKTOP_MIB = 500
BASELINE_MIB = DESKTOP_MIB + 700
"""The memory that is not torch's while a trainer runs: the desktop's, and that of the trainer's CUDA libraries."""


class SimulatedPc:
    """Feeds readings of a GPU to a `Contention`, one for each second of its own clock."""

    def __init__(self) -> None:
        self.now_s = 0
        self.watcher = Contention(CARD_BYTES)

    def pauses_after(self, seconds: int, other_mib: int, torch_mib: int | None = None, busy_percent: int = 0) -> bool:
        """Repeat a reading, and return whether the peer should pause then. Without `torch_mib`, no trainer runs."""
        used_bytes = (other_mib + (torch_mib or 0)) * MIB
        cards = [Load(used_bytes, free_bytes=CARD_BYTES - used_bytes, busy_percent=busy_percent)]
        for _ in range(seconds):
            self.now_s += 1
            if torch_mib is None:
                self.watcher.observe_paused(cards)
            else:
                self.watcher.observe_training(cards, own_bytes=[torch_mib * MIB, torch_mib * MIB])
        return bool(self.watcher.reason)


@pytest.fixture
def pc(monkeypatch: pytest.MonkeyPatch) -> SimulatedPc:
    """A PC whose trainer has started, loaded its libraries and made a step, none of which has caused a pause."""
    pc = SimulatedPc()
    monkeypatch.setattr(contention, "process_s", lambda: pc.now_s)
    assert not pc.pauses_after(seconds=3, other_mib=DESKTOP_MIB)
    assert not pc.pauses_after(seconds=3, other_mib=DESKTOP_MIB, torch_mib=0)
    assert not pc.pauses_after(seconds=3, other_mib=BASELINE_MIB, torch_mib=6000)
    pc.watcher.has_stepped = True
    assert not pc.pauses_after(seconds=3, other_mib=BASELINE_MIB, torch_mib=6000)
    return pc


def test_noisy_and_late_readings_are_not_taken_for_a_game(pc: SimulatedPc) -> None:
    # For one poll, the trainer reports 3000 MiB too little, and later 3000 MiB too much.
    assert not pc.pauses_after(seconds=1, other_mib=BASELINE_MIB + 3000, torch_mib=3000)
    assert not pc.pauses_after(seconds=3, other_mib=BASELINE_MIB, torch_mib=6000)
    assert not pc.pauses_after(seconds=1, other_mib=BASELINE_MIB - 3000, torch_mib=6000)
    # Other programs grow by less than a sixteenth of the card.
    assert not pc.pauses_after(seconds=9, other_mib=BASELINE_MIB + 300, torch_mib=6000)
    # The trainer has just ended, and its last kernels still show.
    assert not pc.pauses_after(seconds=1, other_mib=DESKTOP_MIB, busy_percent=99)


@pytest.mark.parametrize(
    ("other_mib", "torch_mib", "busy_percent"),
    [
        pytest.param(BASELINE_MIB + 600, 3000, 0, id="takes memory"),
        pytest.param(BASELINE_MIB + 200, 6790, 0, id="takes the rest of a full card"),
        pytest.param(BASELINE_MIB, 6000, 70, id="keeps the GPU busy"),
    ],
)
def test_pause_lasts_until_a_minute_after_the_game_ends(
    pc: SimulatedPc, other_mib: int, torch_mib: int, busy_percent: int
) -> None:
    assert pc.pauses_after(seconds=2, other_mib=other_mib, torch_mib=torch_mib, busy_percent=busy_percent)

    # The game is played for an hour, and then stays open but idle for five minutes.
    assert pc.pauses_after(seconds=3600, other_mib=5000, busy_percent=90)
    assert pc.pauses_after(seconds=300, other_mib=5000)

    assert pc.pauses_after(seconds=59, other_mib=DESKTOP_MIB)
    assert not pc.pauses_after(seconds=2, other_mib=DESKTOP_MIB)


def test_training_resumes_beside_an_idle_program_that_keeps_its_memory(pc: SimulatedPc) -> None:
    program_mib = 2000

    assert pc.pauses_after(seconds=2, other_mib=BASELINE_MIB + program_mib, torch_mib=4000)
    assert pc.pauses_after(seconds=15 * 60, other_mib=DESKTOP_MIB + program_mib)
    assert not pc.pauses_after(seconds=61, other_mib=DESKTOP_MIB + program_mib)
    assert not pc.pauses_after(seconds=9, other_mib=BASELINE_MIB + program_mib, torch_mib=4000)


def test_a_game_is_noticed_before_the_first_step(pc: SimulatedPc) -> None:
    assert not pc.pauses_after(seconds=3, other_mib=DESKTOP_MIB)

    # A new trainer's libraries may take some memory, but not as much as this game does.
    assert not pc.pauses_after(seconds=3, other_mib=DESKTOP_MIB + 400, torch_mib=2000)
    assert pc.pauses_after(seconds=2, other_mib=DESKTOP_MIB + 2500, torch_mib=2000)


@dataclass
class Service:
    """One user's peer. Its trainer needs 20 s to start, then takes 3000 MiB, and gives them back 5 s into a pause."""

    running_s: int
    """The time since the trainer was started. It is 0 during a pause, and negative before the service starts."""
    holds_memory_s: int = 0
    pc: SimulatedPc = field(default_factory=SimulatedPc)

    @property
    def is_training(self) -> bool:
        return self.running_s > 20

    @property
    def memory_mib(self) -> int:
        return 3000 if self.holds_memory_s > 0 else 0

    def pass_one_second(self, rival_mib: int) -> None:
        other_mib = DESKTOP_MIB + rival_mib
        if self.running_s < 0:
            pauses = False
        elif self.running_s > 0 or self.memory_mib:
            pauses = self.pc.pauses_after(seconds=1, other_mib=other_mib, torch_mib=self.memory_mib)
        else:
            pauses = self.pc.pauses_after(seconds=1, other_mib=other_mib, busy_percent=99 if rival_mib else 0)
        self.running_s = 0 if pauses else self.running_s + 1
        self.holds_memory_s = 5 if self.is_training else self.holds_memory_s - 1


@pytest.mark.parametrize("apart_s", [0, 2, 15, 200])
def test_of_two_users_services_on_one_card_one_ends_up_training(apart_s: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each takes the other for a game. They start `apart_s` seconds apart."""
    random.seed(apart_s)
    first = Service(running_s=0)
    second = Service(running_s=-apart_s)
    clock = Mock()
    monkeypatch.setattr(contention, "process_s", lambda: clock.now_s)

    training_by_second: list[tuple[bool, bool]] = []
    for now_s in range(3600):
        clock.now_s = now_s
        first_mib = first.memory_mib
        first.pass_one_second(rival_mib=second.memory_mib)
        second.pass_one_second(rival_mib=first_mib)
        training_by_second.append((first.is_training, second.is_training))

    # After ten minutes, the same one trains for the rest of the hour.
    assert set(training_by_second[600:]) in ({(True, False)}, {(False, True)})


def wait_polls(count: int) -> Iterator[None]:
    """Let this many polls pass, in a script for `watch_during`."""
    for _ in range(count):
        yield


def watch_during(script: Iterator[None], watcher: Contention, folder: Path, torch_build: str = "CUDA") -> None:
    """Run the watcher's real loop, without a trainer, until the script ends.

    Wherever the loop would sleep for a second between polls, the script runs up to its next `yield` instead.
    """
    pause_file = folder / "paused"
    pause_file.touch()
    with (
        patch.object(contention, "pause_s", lambda _: next(script)),
        patch("sys.platform", "linux"),
        patch("peers.machine.drivers.builds", return_value={torch_build}),
        suppress(StopIteration),
    ):
        watcher.watch(folder, pause_file)


def test_laptop_pauses_on_battery_and_does_not_query_its_card(nvml: SimulatedNvml, tmp_path: Path) -> None:
    nvml.show(NvmlCard())
    write_supplies(tmp_path, battery("Full") | PLUGGED | MOUSE)
    watcher = Contention(CARD_BYTES, root=tmp_path)

    def script() -> Iterator[None]:
        assert not watcher.reason
        calls_before = nvml.calls()
        query_pid, _ = calls_before[0]

        write_supplies(tmp_path, battery("Discharging") | UNPLUGGED)
        yield from wait_polls(10)
        assert watcher.reason == "resting while this machine runs on battery"
        assert nvml.calls() == calls_before
        assert not psutil.pid_exists(query_pid)

        write_supplies(tmp_path, battery("Charging") | PLUGGED)
        yield from wait_polls(3)
        assert not watcher.reason
        assert len(nvml.calls()) > len(calls_before)

    watch_during(script(), watcher, tmp_path)


def test_a_game_that_began_during_a_pause_is_seen_before_a_trainer_starts(nvml: SimulatedNvml, tmp_path: Path) -> None:
    nvml.show(NvmlCard(game_percent=90))
    is_paused_anyway = Mock(return_value=True)
    watcher = Contention(CARD_BYTES, is_paused_anyway=is_paused_anyway, root=tmp_path)

    def script() -> Iterator[None]:
        # While the peer is paused for another reason, the card is not queried.
        yield from wait_polls(10)
        assert nvml.calls() == []
        assert not watcher.reason

        is_paused_anyway.return_value = False
        for _ in range(3):
            assert watcher.reason == "checking whether another program uses the GPU"
            yield from wait_polls(1)
        assert watcher.reason == "resting while another program uses the GPU"

    watch_during(script(), watcher, tmp_path)


def test_a_suspended_card_is_not_woken(nvml: SimulatedNvml, tmp_path: Path) -> None:
    nvml.show(NvmlCard())
    add_pci_device(tmp_path, "0000:01:00.0", NVIDIA_VENDOR, COMPUTE_CARD_CLASS)
    power_status = "sys/bus/pci/devices/0000:01:00.0/power/runtime_status"
    write_file(tmp_path, power_status, "suspended\n")
    watcher = Contention(CARD_BYTES, root=tmp_path)

    def script() -> Iterator[None]:
        yield from wait_polls(10)
        assert nvml.calls() == []
        assert not watcher.reason

        write_file(tmp_path, power_status, "active\n")
        yield from wait_polls(1)
        assert [call for _, call in nvml.calls()] == ["init", "shutdown"]

    watch_during(script(), watcher, tmp_path)


@pytest.mark.parametrize(("trainers_uuid", "pauses"), [("idle", False), ("playing", True)])
def test_only_a_game_on_the_trainers_card_counts(
    trainers_uuid: str, pauses: bool, nvml: SimulatedNvml, tmp_path: Path
) -> None:
    nvml.show(NvmlCard(uuid="GPU-playing", game_percent=90), NvmlCard(uuid="GPU-idle"))
    watcher = Contention(CARD_BYTES, uuids=[trainers_uuid], root=tmp_path)

    watch_during(wait_polls(3), watcher, tmp_path)

    assert bool(watcher.reason) == pauses


def test_peer_pauses_and_names_the_remedy_while_the_driver_hangs(nvml: SimulatedNvml, tmp_path: Path) -> None:
    nvml.show(NvmlCard())
    watcher = Contention(CARD_BYTES, root=tmp_path)

    def script() -> Iterator[None]:
        nvml.show(fault="hang")
        with patch("peers.machine.nvml.TIMEOUT_S", 0.05):
            yield from wait_polls(2)
            assert not watcher.reason, "a driver that misses two queries may only be slow"
            yield from wait_polls(1)
        assert watcher.reason.endswith("driver has stopped answering: restart the machine")

        nvml.show(NvmlCard())
        yield from wait_polls(1)
        assert not watcher.reason

    watch_during(script(), watcher, tmp_path)


@pytest.mark.parametrize("torch_build", ["XPU", "MPS"], ids=["Intel", "Apple"])
def test_a_trainer_on_another_makers_gpu_ignores_nvidias_cards(
    torch_build: str, nvml: SimulatedNvml, tmp_path: Path
) -> None:
    nvml.show(NvmlCard(game_percent=90))
    watcher = Contention(CARD_BYTES, root=tmp_path)

    watch_during(wait_polls(3), watcher, tmp_path, torch_build)

    assert nvml.calls() == []
    assert not watcher.reason
