"""A trainer that hangs in its driver is reported with the remedy, and one that has a reason to wait is not."""

import itertools
from pathlib import Path
from typing import cast
from unittest.mock import Mock

import pytest

from peers.data.handover import TrainerData
from peers.machine.trainer_memory import TrainerSetup
from peers.running import supervisor
from peers.running.stall_watch import StallWatch
from peers.running.supervisor import Peer
from peers.running.trainer_launch import TrainerLaunch
from swarm import events
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.spawn import NodeProcess

STEP = events.TrainingProgress(round=1, step=2, tokens=2000, tokens_per_s=1000.0)
SLOW_STEP = events.TrainingProgress(round=1, step=2, tokens=2000, tokens_per_s=1.0)
UPDATE = events.UpdateReady(round=1, tokens=2000, steps=2)
COMMIT = Mock(spec=events.RoundCommitted)
NO_TEXT = events.Note(text="the trainer waits for more text", holds_up="trainer")
NO_UPDATES = events.Note(text="round 1 waits", holds_up="peer")
BUDGET_SPENT = events.PrivacyBudgetSpent(round=1, epsilon=8.0, budget=8.0)


@pytest.mark.parametrize(
    ("history", "warned_at_s"),
    [
        pytest.param([], [], id="before the first step"),
        pytest.param([STEP], [600], id="between steps"),
        pytest.param([STEP, NO_UPDATES], [600], id="the round waits for this trainer"),
        pytest.param([SLOW_STEP], [5000], id="slow steps"),
        pytest.param([STEP, UPDATE], [], id="waiting for a round"),
        pytest.param([STEP, UPDATE, COMMIT], [600], id="after a round"),
        pytest.param([STEP, NO_TEXT, UPDATE, COMMIT], [], id="waiting for text"),
        pytest.param([STEP, BUDGET_SPENT, COMMIT], [], id="privacy budget spent"),
    ],
)
def test_only_an_unexplained_silence_is_reported(history: list[events.AnyEvent], warned_at_s: list[int]) -> None:
    watch = StallWatch()
    for event in history:
        watch.see(event)
    assert [now_s for now_s in range(7200) if watch.check(now_s)] == warned_at_s


def test_a_peer_that_was_stopped_with_its_terminal_has_not_stalled() -> None:
    watch = StallWatch()
    watch.see(STEP)
    assert watch.check(0) is None
    assert watch.check(7200) is None


class SilentNode:
    """Reports one step, and then nothing for a thousand ticks."""

    def __init__(self) -> None:
        self.ticks = 0

    @property
    def ended(self) -> bool:
        return self.ticks > 1000

    def next_event(self, timeout_s: float) -> events.Stamped | None:
        self.ticks += 1
        return events.Stamped(at=0.0, event=STEP) if self.ticks == 1 else None


@pytest.mark.parametrize(("on_gpu", "command", "count"), [(True, (), 1), (False, (), 0), (True, ("script",), 0)])
def test_a_peer_warns_of_its_own_trainer_on_a_gpu(
    on_gpu: bool, command: tuple[str, ...], count: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "process_s", itertools.count().__next__)
    seen: list[events.Stamped] = []
    options = TrainerSetup(on_accelerator=on_gpu)
    training = TrainerLaunch(data_files=TrainerData(trained=()), data=tmp_path, options=options, command=command)
    peer = Peer(NodeConfig(join=(), state=str(tmp_path)), training, seen.append)
    peer._follow(cast(NodeProcess, SilentNode()), None)
    warnings = [each.event.text for each in seen if isinstance(each.event, events.Note) and each.event.is_warning]
    assert len(warnings) == count
    assert all("no step for 10 minutes" in text and text.endswith("restart the machine") for text in warnings)
