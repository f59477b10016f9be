"""A trainer that hangs in its GPU driver is reported with the remedy, and one that has a reason to wait is not.

`StallWatch` follows a peer's events. It warns once, after ten minutes without a step, or after the time of five steps
if that is longer.
"""

import itertools
from pathlib import Path
from typing import cast
from unittest.mock import Mock

import pytest

from peers.data.handover import TrainerData
from peers.machine.trainer_memory import TrainerSetup
from peers.running import supervisor
from peers.running.stall_watch import StallWatch
from peers.running.trainer_launch import TrainerLaunch
from swarm import events
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.spawn import NodeProcess

TEN_MINUTES_S = 600
TWO_HOURS_S = 7200
STEP = events.TrainingProgress(round=1, step=2, tokens=2000, tokens_per_s=1000.0)
STEP_OF_1000_S = events.TrainingProgress(round=1, step=2, tokens=2000, tokens_per_s=1.0)
UPDATE = events.UpdateReady(round=1, tokens=2000, steps=2)
COMMIT = Mock(spec=events.RoundCommitted)
NO_TEXT = events.Note(text="the trainer waits for more text", holds_up="trainer")
NO_UPDATES = events.Note(text="round 1 waits", holds_up="peer")
BUDGET_SPENT = events.PrivacyBudgetSpent(round=1, epsilon=8.0, budget=8.0)


@pytest.mark.parametrize(
    ("history", "warning_times_s"),
    [
        pytest.param([], [], id="before the first step"),
        pytest.param([STEP], [TEN_MINUTES_S], id="between steps"),
        pytest.param([STEP, NO_UPDATES], [TEN_MINUTES_S], id="the round waits for this trainer"),
        pytest.param([STEP_OF_1000_S], [5 * 1000], id="slow steps"),
        pytest.param([STEP, UPDATE], [], id="waiting for a round"),
        pytest.param([STEP, UPDATE, COMMIT], [TEN_MINUTES_S], id="after a round"),
        pytest.param([STEP, NO_TEXT, UPDATE, COMMIT], [], id="waiting for text"),
        pytest.param([STEP, BUDGET_SPENT, COMMIT], [], id="privacy budget spent"),
    ],
)
def test_only_an_unexplained_silence_is_reported(history: list[events.AnyEvent], warning_times_s: list[int]) -> None:
    watch = StallWatch()

    for event in history:
        watch.see(event)

    assert [now_s for now_s in range(TWO_HOURS_S) if watch.check(now_s)] == warning_times_s


def test_a_peer_that_was_stopped_with_ctrl_z_has_not_stalled() -> None:
    watch = StallWatch()
    watch.see(STEP)

    # The checks stop too, so two hours pass between them.
    assert watch.check(0) is None
    assert watch.check(TWO_HOURS_S) is None


class SilentNode:
    """A node process that reports one step, and ends after it has been polled a thousand times more."""

    def __init__(self) -> None:
        self._polls = 0

    @property
    def ended(self) -> bool:
        return self._polls > 1000

    def next_event(self, timeout_s: float) -> events.Stamped | None:
        self._polls += 1
        return events.Stamped(at=0.0, event=STEP) if self._polls == 1 else None


@pytest.mark.parametrize(
    ("on_gpu", "script", "warning_count"),
    [
        pytest.param(True, (), 1, id="built-in trainer on a GPU"),
        pytest.param(False, (), 0, id="on a CPU"),
        pytest.param(True, ("script",), 0, id="a user's script"),
    ],
)
def test_a_peer_warns_only_of_its_built_in_trainer_on_a_gpu(
    on_gpu: bool, script: tuple[str, ...], warning_count: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seconds = itertools.count()
    monkeypatch.setattr(supervisor, "process_s", lambda: next(seconds))  # each look at the clock takes a second
    setup = TrainerSetup(on_accelerator=on_gpu)
    trainer = TrainerLaunch(data_files=TrainerData(trained=()), data=tmp_path, options=setup, command=script)
    emitted: list[events.AnyEvent] = []
    peer = supervisor.Peer(
        NodeConfig(join=(), state=str(tmp_path)), trainer, lambda stamped: emitted.append(stamped.event)
    )

    peer._follow(cast(NodeProcess, SilentNode()), trainer=None)

    warnings = [event.text for event in emitted if isinstance(event, events.Note) and event.is_warning]
    assert len(warnings) == warning_count
    for warning in warnings:
        assert "no step for 10 minutes" in warning
        assert warning.endswith("restart the machine")
