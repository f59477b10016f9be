"""Turns a trainer's reports into events, and hands them to the parts of the node that need them."""

import math
from typing import TYPE_CHECKING

from swarm import events
from swarm.node.lifecycle.startup import Startup
from swarm.node.training import messages
from swarm.node.training.spending import PrivateTraining
from swarm.sandbox.levels import UNCONFINED, cluster_level, format_option
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import SANDBOX_ENTRY

if TYPE_CHECKING:
    from swarm.node.engine import Engine


class Reports:
    """Call it with each message of the trainer."""

    def __init__(
        self,
        sink: events.Sink,
        ledger: Ledger,
        startup: Startup,
        private: PrivateTraining | None,
        *,
        is_gateway: bool = False,
    ) -> None:
        self._is_gateway = is_gateway
        self._sink = sink
        self._ledger = ledger
        self._startup = startup
        self._private = private
        self._isolation = UNCONFINED
        """The trainer's level and detail, until its launcher says otherwise."""
        self.engine: Engine | None = None
        """Announces the trainer's progress, once there is an engine."""
        self._gate: Gate | None = None

    def attach_gate(self, gate: Gate) -> None:
        """Tells the gate how far the trainer is isolated, now and when its launcher has said more."""
        self._gate = gate
        gate.set_isolation(self._isolation[0])

    def __call__(self, message: messages.FromTrainer) -> None:
        match message:
            case messages.Confined():
                self._isolation = (message.isolation, message.detail)
                if self._is_gateway:  # its sandbox does not hold the job, which reads the text
                    self._isolation = cluster_level(*self._isolation)
                if self._gate is not None:
                    self._gate.set_isolation(self._isolation[0])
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
            case messages.Skipped():
                self._sink(events.StepsSkipped(round=message.round, steps=message.steps, in_a_row=message.in_a_row))
            case messages.Progress(round=number, step=step, tokens=tokens, tokens_per_s=pace):
                if self.engine is not None:
                    self.engine.progress(tokens, pace)
                loss = _loss(message)
                self._sink(
                    events.TrainingProgress(round=number, step=step, loss=loss, tokens=tokens, tokens_per_s=pace)
                )
            case messages.UpdateMade(round=number, tokens=tokens, steps=steps):
                if self._private is not None:
                    self._private.tell(message)
                self._sink(events.UpdateReady(round=number, tokens=tokens, loss=_loss(message), steps=steps))
            case messages.HeldOut(round_number, loss):
                if message.is_shared and self.engine is not None and self.engine.training is not None:
                    self.engine.training.scored(round_number, math.inf if loss is None else loss)
                if loss is not None:
                    self._sink(events.HeldOutLoss(round=round_number, loss=loss))
            case _:
                pass


def _loss(message: messages.Progress | messages.UpdateMade) -> float:
    return events.UNKNOWN_LOSS if message.loss is None else message.loss
