"""A peer on a shared machine pauses for a game and on battery, but never because of its own trainer."""

import random
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock, patch

import psutil
import pytest

from peers.machine import contention
from peers.machine.contention import Contention
from peers.machine.nvml import Load
from tests.simulated_device.nvml import NvmlCard, SimulatedNvml
from tests.unit.peers.machine.power_supplies import MOUSE, PLUGGED, UNPLUGGED, battery, write_supplies

MIB = 2**20
CARD = 8192 * MIB


class Pc:
    """A simulated PC. Each reading takes a second, and sizes are in MiB."""

    def __init__(self) -> None:
        self.now_s = 0
        self.seen = Contention(CARD)

    def rests(self, looks: int, others: int, own: int | None = None, busy: int = 0) -> bool:
        used_bytes = (others + (own or 0)) * MIB
        cards = [Load(used_bytes, CARD - used_bytes, busy)]
        for _ in range(looks):
            self.now_s += 1
            if own is None:
                self.seen.observe_paused(cards)
            else:
                self.seen.observe_training(cards, [own * MIB] * 2)
        return bool(self.seen.reason)


@pytest.fixture
def pc(monkeypatch: pytest.MonkeyPatch) -> Pc:
    """A PC whose desktop uses 500 MiB of the card, and whose trainer's libraries have grown to 700 MiB."""
    made = Pc()
    monkeypatch.setattr(contention, "process_s", lambda: made.now_s)
    assert not (made.rests(3, 500) or made.rests(3, 500, 0) or made.rests(3, 1200, 6000))
    made.seen.has_stepped = True
    assert not made.rests(3, 1200, 6000)
    return made


def test_noisy_and_late_readings_are_not_taken_for_a_game(pc: Pc) -> None:
    for looks, others, own in ((1, 4200, 3000), (3, 1200, 6000), (1, -1800, 6000), (9, 1500, 6000)):
        assert not pc.rests(looks, others, own)
    assert not pc.rests(1, 500, busy=99), "the last kernels before a pause"


@pytest.mark.parametrize(("others", "own", "busy"), [(1800, 3000, 0), (1400, 6790, 0), (1200, 6000, 70)])
def test_pause_lasts_until_a_minute_after_the_game_ends(pc: Pc, others: int, own: int, busy: int) -> None:
    assert pc.rests(2, others, own, busy)
    assert pc.rests(3600, 5000, busy=90)
    assert pc.rests(300, 5000), "its player makes tea"
    assert pc.rests(59, 500)
    assert not pc.rests(2, 500)


def test_training_resumes_beside_an_idle_program_that_keeps_its_memory(pc: Pc) -> None:
    assert pc.rests(2, 3200, 4000)
    assert pc.rests(900, 2500)
    assert not pc.rests(61, 2500)
    assert not pc.rests(9, 3200, 4000)


def test_a_game_is_noticed_before_the_first_step(pc: Pc) -> None:
    assert not pc.rests(3, 500)
    assert not pc.rests(3, 900, 2000)
    assert pc.rests(2, 3000, 2000)


@pytest.mark.parametrize("apart_s", [0, 2, 15, 200])
def test_of_two_users_services_on_one_card_one_ends_up_training(apart_s: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each takes the other for a game. A trainer needs 20 s to start, and gives its memory back in 5."""
    random.seed(apart_s)
    pcs = (Pc(), Pc())
    ages_s = [0, -apart_s]
    held_s = [0, 0]
    training = list[tuple[bool, ...]]()
    monkeypatch.setattr(contention, "process_s", lambda: len(training))
    for _ in range(3600):
        taken = [3000 * (each > 0) for each in held_s]
        for me, one in enumerate(pcs):
            is_on = ages_s[me] > 0 or held_s[me] > 0
            busy = 99 * (not is_on and taken[1 - me] > 0)
            rests = ages_s[me] >= 0 and one.rests(1, 500 + taken[1 - me], taken[me] if is_on else None, busy)
            ages_s[me] = 0 if rests else ages_s[me] + 1
            held_s[me] = 5 if ages_s[me] > 20 else held_s[me] - 1
        training.append(tuple(age_s > 20 for age_s in ages_s))
    assert set(training[600:]) in ({(True, False)}, {(False, True)})


def watch(seen: Contention, root: Path, script: Callable[[], Iterator[None]], build: str = "CUDA") -> None:
    """Watch without a trainer until the script ends. Each of its `yield`s lets one second pass."""
    (root / "rests").touch()
    steps = script()
    with (
        patch.object(contention, "pause_s", lambda _: next(steps)),
        patch("sys.platform", "linux"),
        patch("peers.machine.drivers.builds", return_value={build}),
        suppress(StopIteration),
    ):
        seen.watch(root, root / "rests")


def test_laptop_pauses_on_battery_and_does_not_query_its_card(nvml: SimulatedNvml, tmp_path: Path) -> None:
    nvml.show(NvmlCard())
    write_supplies(tmp_path, battery("Full") | PLUGGED | MOUSE)
    seen = Contention(CARD, root=tmp_path)

    def script() -> Iterator[None]:
        assert not seen.reason
        calls = nvml.calls()
        write_supplies(tmp_path, battery("Discharging") | UNPLUGGED)
        yield from [None] * 10
        assert seen.reason == "resting while this machine runs on battery"
        assert nvml.calls() == calls
        assert not psutil.pid_exists(calls[0][0])
        write_supplies(tmp_path, battery("Charging") | PLUGGED)
        yield from [None] * 3
        assert not seen.reason
        assert len(nvml.calls()) > len(calls)

    watch(seen, tmp_path, script)


def test_a_game_that_began_during_a_pause_is_seen_before_a_trainer_starts(nvml: SimulatedNvml, tmp_path: Path) -> None:
    nvml.show(NvmlCard(game_percent=90))
    is_paused = Mock(return_value=True)
    seen = Contention(CARD, is_paused_anyway=is_paused, root=tmp_path)

    def script() -> Iterator[None]:
        yield from [None] * 10
        assert nvml.calls() == []
        assert not seen.reason
        is_paused.return_value = False
        for _ in range(3):
            assert seen.reason == "checking whether another program uses the GPU"
            yield
        assert seen.reason == "resting while another program uses the GPU"

    watch(seen, tmp_path, script)


def test_a_suspended_card_is_not_woken(nvml: SimulatedNvml, tmp_path: Path) -> None:
    nvml.show(NvmlCard())
    card = tmp_path / "sys/bus/pci/devices/0000:01:00.0"
    (card / "power").mkdir(parents=True)
    for name, text in {"vendor": "0x10de", "class": "0x030200", "power/runtime_status": "suspended"}.items():
        (card / name).write_text(f"{text}\n")
    seen = Contention(CARD, root=tmp_path)

    def script() -> Iterator[None]:
        yield from [None] * 10
        assert nvml.calls() == []
        assert not seen.reason
        (card / "power/runtime_status").write_text("active\n")
        yield
        assert [call for _, call in nvml.calls()] == ["init", "shutdown"]

    watch(seen, tmp_path, script)


@pytest.mark.parametrize(("uuid", "rests"), [("idle", False), ("playing", True)])
def test_only_a_game_on_the_trainers_card_counts(uuid: str, rests: bool, nvml: SimulatedNvml, tmp_path: Path) -> None:
    nvml.show(NvmlCard(uuid="GPU-playing", game_percent=90), NvmlCard(uuid="GPU-idle"))
    seen = Contention(CARD, [uuid], root=tmp_path)
    watch(seen, tmp_path, lambda: iter([None] * 3))
    assert bool(seen.reason) == rests


def test_peer_pauses_and_names_the_remedy_while_the_driver_hangs(nvml: SimulatedNvml, tmp_path: Path) -> None:
    nvml.show(NvmlCard())
    seen = Contention(CARD, root=tmp_path)

    def script() -> Iterator[None]:
        nvml.show(fault="hang")
        with patch("peers.machine.nvml.TIMEOUT_S", 0.05):
            yield from [None] * 2
            assert not seen.reason, "it may only be slow"
            yield
        assert seen.reason.endswith("driver has stopped answering: restart the machine")
        nvml.show(NvmlCard())
        yield
        assert not seen.reason

    watch(seen, tmp_path, script)


@pytest.mark.parametrize("build", ["XPU", "MPS"])
def test_a_trainer_on_another_makers_gpu_ignores_nvidias_cards(build: str, nvml: SimulatedNvml, tmp_path: Path) -> None:
    nvml.show(NvmlCard(game_percent=90))
    seen = Contention(CARD, root=tmp_path)
    watch(seen, tmp_path, lambda: iter([None] * 3), build)
    assert nvml.calls() == []
    assert not seen.reason
