"""Tests that a peer's alarms keep their history across a restart, and do without it if it is damaged or outdated."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from swarm import events
from swarm.chain.roster import Roster
from swarm.node.reporting.loss_alarm import LossAlarm
from tests.unit.chain.loss_samples import healthy_loss, roster_with_losses

ROUNDS_PER_DAY = 96
RESTART_ROUND = 5 * ROUNDS_PER_DAY + 40
LAST_ROUND = 8 * ROUNDS_PER_DAY


class Chain:
    """A stand-in for a peer's archive, in which the loss rises every morning although the tokens stay the same."""

    def __init__(self, name: str = "first") -> None:
        self._name = name

    def digest(self, round_number: int) -> bytes:
        return f"{self._name} {round_number}".encode() if round_number else b""

    def roster(self, round_number: int) -> Roster:
        is_day = round_number % ROUNDS_PER_DAY > ROUNDS_PER_DAY // 2
        return roster_with_losses(round_number, [healthy_loss(2000 + 20 * round_number) + 0.15 * is_day])

    def committed(self, round_number: int) -> SimpleNamespace | None:
        if not round_number:
            return None
        value = SimpleNamespace(previous=self.digest(round_number - 1))
        return SimpleNamespace(value=value, digest=self.digest(round_number), roster=self.roster(round_number))


def run_peer(chain: Any, file: Path | None, first_round: int, last_round: int) -> list[events.AnyEvent]:
    """Start an alarm, move its head through these rounds, and return its events."""
    seen: list[events.AnyEvent] = []
    run: Any = SimpleNamespace(charter=SimpleNamespace(data=SimpleNamespace(main_corpora=("text",))))
    alarm = LossAlarm(run, chain, seen.append, file)
    for number in range(first_round, last_round + 1):
        head: Any = SimpleNamespace(
            round=number, record_digest=chain.digest(number), rules=SimpleNamespace(last_round=0)
        )
        alarm.update(head)
    return seen


@pytest.mark.parametrize("missed_rounds", [0, 100])
def test_restarted_peer_does_not_repeat_the_false_alarms_of_the_first_days(tmp_path: Path, missed_rounds: int) -> None:
    assert run_peer(Chain(), tmp_path / "curve", 1, RESTART_ROUND - missed_rounds)
    assert run_peer(Chain(), None, RESTART_ROUND, LAST_ROUND), "the history is what prevents them"

    assert not run_peer(Chain(), tmp_path / "curve", RESTART_ROUND, LAST_ROUND)


def test_rollback_keeps_the_patience(tmp_path: Path) -> None:
    run_peer(Chain(), tmp_path / "curve", 1, LAST_ROUND)

    assert not run_peer(Chain("second"), tmp_path / "curve", RESTART_ROUND, LAST_ROUND)


def test_restarted_peer_repeats_a_current_alarm(tmp_path: Path) -> None:
    (alarm,) = run_peer(Chain(), tmp_path / "curve", 1, ROUNDS_PER_DAY - 1)

    assert run_peer(Chain(), tmp_path / "curve", ROUNDS_PER_DAY - 1, ROUNDS_PER_DAY - 1) == [alarm]


@pytest.mark.parametrize("content", [b"", b"\xc1", b"\x81\xa5round\xa1x"])
def test_damaged_history_is_ignored(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "curve").write_bytes(content)

    with_file = run_peer(Chain(), tmp_path / "curve", RESTART_ROUND, LAST_ROUND)

    assert with_file == run_peer(Chain(), None, RESTART_ROUND, LAST_ROUND)
