"""A shared machine rests for a game and on battery, and never because of its own trainer."""

import random
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from peers.machine import contention, nvidia
from peers.machine.contention import Contention
from peers.machine.nvidia import Load
from tests.simulated_device.smi import Smi

MIB = 2**20
CARD = 8192 * MIB


class Pc:
    """Each look takes a second. Sizes are in MiB."""

    def __init__(self) -> None:
        self.now_s, self.seen = 0, Contention(CARD)

    def rests(self, looks: int, others: int, own: int | None = None, busy: int = 0) -> bool:
        used_bytes = (others + (own or 0)) * MIB
        cards = [Load(used_bytes, CARD - used_bytes, busy)]
        for _ in range(looks):
            self.now_s += 1
            if own is None:
                self.seen.see_at_rest(cards)
            else:
                self.seen.see_at_work(cards, [own * MIB] * 2)
        return bool(self.seen.reason)


@pytest.fixture
def pc(monkeypatch: pytest.MonkeyPatch) -> Pc:
    """Its desktop holds 500, and its trainer's libraries have grown to 700."""
    made = Pc()
    monkeypatch.setattr(contention, "process_s", lambda: made.now_s)
    assert not (made.rests(3, 500) or made.rests(3, 500, 0) or made.rests(3, 1200, 6000))
    made.seen.has_stepped = True
    assert not made.rests(3, 1200, 6000)
    return made


def test_noise_and_late_reports_are_no_game(pc: Pc) -> None:
    for looks, others, own in ((1, 4200, 3000), (3, 1200, 6000), (1, -1800, 6000), (9, 1500, 6000)):
        assert not pc.rests(looks, others, own)
    assert not pc.rests(1, 500, busy=99), "the last kernels before a pause"


@pytest.mark.parametrize(("others", "own", "busy"), [(1800, 3000, 0), (1400, 6790, 0), (1200, 6000, 70)])
def test_a_game_has_the_card_until_a_minute_after_its_end(pc: Pc, others: int, own: int, busy: int) -> None:
    assert pc.rests(2, others, own, busy) and pc.rests(3600, 5000, busy=90)
    assert pc.rests(300, 5000), "its player makes tea"
    assert pc.rests(59, 500) and not pc.rests(2, 500)


def test_an_idle_program_that_keeps_its_memory_is_trained_beside(pc: Pc) -> None:
    assert pc.rests(2, 3200, 4000) and pc.rests(900, 2500) and not pc.rests(61, 2500)
    assert not pc.rests(9, 3200, 4000)


def test_a_game_is_noticed_before_the_first_step(pc: Pc) -> None:
    assert not pc.rests(3, 500) and not pc.rests(3, 900, 2000) and pc.rests(2, 3000, 2000)


@pytest.mark.parametrize("apart_s", [0, 2, 15, 200])
def test_of_two_users_services_on_one_card_one_ends_up_training(apart_s: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each takes the other for a game. A trainer needs 20 s to start, and gives its memory back in 5."""
    random.seed(apart_s)
    pcs, ages_s, held_s, training = (Pc(), Pc()), [0, -apart_s], [0, 0], list[tuple[bool, ...]]()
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


def test_a_laptop_rests_on_battery(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(contention, "pause_s", Mock(side_effect=InterruptedError))
    seen = Contention()
    for plugged in (None, False, True):
        monkeypatch.setattr("psutil.sensors_battery", Mock(return_value=SimpleNamespace(power_plugged=plugged)))
        with pytest.raises(InterruptedError):
            seen.watch(tmp_path, tmp_path / "rests")
        assert ("battery" in seen.reason) == (plugged is False)


def test_nvidias_answers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    smi = Smi(tmp_path)
    monkeypatch.setenv("PATH", smi.path)
    assert nvidia.loads(has_trainer=False) == [], "it fails"
    smi.show(7 * MIB, MIB, 99, 60)
    assert nvidia.loads(has_trainer=True) == [Load(7 * MIB, MIB, 60)]
    assert nvidia.loads(has_trainer=False) == [Load(7 * MIB, MIB, 99)]
    smi.program.write_text('#!/bin/sh\n[ "$1" != pmon ] && echo "7 MiB, 1 MiB, [N/A]"')  # as under WSL2
    assert nvidia.loads(has_trainer=True) == nvidia.loads(has_trainer=False) == [Load(7 * MIB, MIB, 0)]
