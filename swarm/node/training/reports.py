"""Turns a trainer's reports into events, and passes them on to the parts of the node that need them."""

import math
from typing import TYPE_CHECKING

from swarm import events
from swarm.node.lifecycle.startup import Startup
from swarm.node.training import messages
from swarm.node.training.own_scores import OwnScores
from swarm.node.training.spending import PrivateTraining
from swarm.sandbox.levels import UNCONFINED, cluster_level, format_option
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import SANDBOX_ENTRY

if TYPE_CHECKING:
    from swarm.node.engine import Engine


class Reports:
    """The handler for the trainer's messages, which `NodeEnd` calls with each of them."""

    def __init__(
        self,
        sink: events.Sink,
        ledger: Ledger,
        startup: Startup,
        private: PrivateTraining | None,
        *,
        is_gateway: bool = False,
        scores: OwnScores | None = None,
    ) -> None:
        self._scores = scores
        self._is_gateway = is_gateway
        self._sink = sink
        self._ledger = ledger
        self._startup = startup
        self._private = private
        self._isolation = UNCONFINED
        """The trainer's isolation level and its description. It is unconfined until its launcher reports otherwise."""
        self.engine: Engine | None = None
        """The engine that announces the trainer's progress, once there is one."""
        self._gate: Gate | None = None

    def attach_gate(self, gate: Gate) -> None:
        """Tell the gate how far the trainer is isolated, both now and when its launcher reports on that."""
        self._gate = gate
        level, _ = self._isolation
        gate.set_isolation(level)

    def __call__(self, message: messages.FromTrainer) -> None:
        match message:
            case messages.Confined():
                self._on_confined(message)
            case messages.Imported():
                self._startup.trainer_imports_s = message.seconds
            case messages.TrainerHello():
                level, detail = self._isolation
                self._ledger.note(detail.encode(), f"{SANDBOX_ENTRY}{format_option(level)}")
                self._sink(events.TrainerReady(isolation=level, detail=detail))
            case messages.SetUp():
                self._sink(message.event)
            case messages.Warned():
                holds_up = "trainer" if message.holds_up else ""
                self._sink(events.Note(text=message.text, is_warning=True, holds_up=holds_up))
            case messages.Busy():
                self._sink(events.Note(text=message.text, holds_up="trainer", done=message.done))
            case messages.Idle() if self.engine is not None and self.engine.training is not None:
                self.engine.training.set_idle(is_idle=message.is_idle)
            case messages.HeldBack() if self.engine is not None and self.engine.training is not None:
                self.engine.training.note_held_back(message.round)
            case messages.Skipped():
                self._sink(events.StepsSkipped(round=message.round, steps=message.steps, in_a_row=message.in_a_row))
            case messages.Progress():
                self._on_progress(message)
            case messages.UpdateMade():
                self._on_update(message)
            case messages.HeldOut():
                self._on_held_out(message)
            case messages.Measured() if self._scores is not None and self.engine is not None:
                # After a rollback, the trainer may still finish a score of a base that is now beyond the head.
                if message.round <= self.engine.head.round:
                    self._scores.record(message)
            case _:
                pass

    def _on_confined(self, message: messages.Confined) -> None:
        self._isolation = (message.isolation, message.detail)
        if self._is_gateway:  # a gateway's sandbox does not contain the cluster's job, which is what reads the text
            self._isolation = cluster_level(*self._isolation)
        if self._gate is not None:
            level, _ = self._isolation
            self._gate.set_isolation(level)

    def _on_progress(self, message: messages.Progress) -> None:
        if self.engine is not None:
            self.engine.progress(message.tokens, message.tokens_per_s)
        self._sink(
            events.TrainingProgress(
                round=message.round,
                step=message.step,
                loss=_loss_for_event(message),
                tokens=message.tokens,
                tokens_per_s=message.tokens_per_s,
            )
        )

    def _on_update(self, message: messages.UpdateMade) -> None:
        if self._private is not None:
            self._private.report_spending(message)
        loss = _loss_for_event(message)
        self._sink(events.UpdateReady(round=message.round, tokens=message.tokens, loss=loss, steps=message.steps))

    def _on_held_out(self, message: messages.HeldOut) -> None:
        # Only a score on the run's shared text goes into this peer's joins.
        if message.is_shared and self.engine is not None and self.engine.training is not None:
            self.engine.training.scored(message.round, math.inf if message.loss is None else message.loss)
        if message.loss is not None:
            self._sink(events.HeldOutLoss(round=message.round, loss=message.loss))


def _loss_for_event(message: messages.Progress | messages.UpdateMade) -> float:
    return events.UNKNOWN_LOSS if message.loss is None else message.loss
