"""A job whose steps can be counted in the gateway's updates, and functions that play rounds with it.

Each step lowers every weight by one. An update is the base minus the trained weights, so every element of an update
equals the number of steps in it.
"""

import threading
import time
from typing import Any

import pytest
from torch import nn

from peers.cluster import job as job_side
from peers.gateway import folder, rounds
from peers.models.weights import flatten_parameters
from swarm.charter.manifest import Training
from swarm.node.training.messages import (
    UpdateMade,
    Warned,
)
from tests.unit.peers.gateway.scripted_node import (
    TIMEOUT_S,
    ScriptedNode,
    ThreadedJob,
    describe_tensors,
)

STEPS = 2
"""The steps in a round."""
TRAINING = Training(inner_steps=STEPS)
TENSORS = describe_tensors({"bias": (30,), "weight": (30, 7)})
"""The run's model, which is an `nn.Linear(7, 30)`."""


class CountingJob(ThreadedJob):
    """A job whose steps lower every weight by one. It reports its first weight as its held-out loss."""

    def __init__(self, model: nn.Module | None = None, step_s: float = 0.0) -> None:
        self.model = model or nn.Linear(7, 30)
        self.step_s = step_s
        self.may_step = threading.Event()
        """A test clears this to make the job hang inside its next step."""
        self.may_step.set()
        self.free_steps = 0
        """The number of first steps that do not wait for `may_step`."""
        super().__init__(self.model, self._lower_weights, held_out=lambda: self.model.bias[:1])

    @property
    def weight_values(self) -> set[float]:
        return set(flatten_parameters(self.model).tolist())

    def _lower_weights(self) -> None:
        if self.steps_begun > self.free_steps:
            self.may_step.wait(TIMEOUT_S)
        time.sleep(self.step_s)
        for parameter in self.model.parameters():
            parameter.sub_(1)


def shorten_polling_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_side, "_BEAT_S", 0.02)
    monkeypatch.setattr(folder, "_SCAN_INTERVAL_S", 0.02)
    monkeypatch.setattr(rounds, "_POLL_S", 0.02)
    monkeypatch.setattr(rounds, "RETRY_S", 0.02)


def update_values(node: ScriptedNode) -> set[float]:
    """Wait for the current round's update, and return the distinct values in it."""
    return set(node.wait_for_update().tolist())


def play_round(node: ScriptedNode, **base_fields: Any) -> set[float]:
    """Begin the next round, and return the distinct values in its update."""
    node.begin_round(**base_fields)
    return update_values(node)


def last_update(node: ScriptedNode) -> UpdateMade:
    return node.received_of_type(UpdateMade)[-1]


def warnings_so_far(node: ScriptedNode) -> str:
    return "\n".join(warning.text for warning in node.received_of_type(Warned))


def next_warning(node: ScriptedNode) -> str:
    """Wait for a warning, which must come before the next update."""
    message = node.receive(Warned | UpdateMade)
    assert isinstance(message, Warned)
    return message.text
