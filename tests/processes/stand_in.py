"""A trainer without torch, for peers of which a test needs only the node: `tapestry peer --trainer "python FILE"`.

The built-in trainer imports for several seconds, and the rounds of a tiny model then fill every core. This one starts
at once, sleeps through its inner steps, and hands over a random pseudo-gradient.
"""

import os
import socket
import sys

import numpy as np

from peers.training.launcher import NODE_GONE
from swarm.charter import files
from swarm.errors import NetworkError
from swarm.node.training import messages
from swarm.node.training.link import TrainerEnd
from swarm.node.training.shared_vectors import SharedVectors
from swarm.platform.processes import ignore_stop_signals
from swarm.sandbox.start import CONTROL_VARIABLE, FILE_VARIABLE, SHARED_VARIABLE

STEPS_S = 0.4
"""How long a round's inner steps seem to take. It is well below a round's shortest deadline, so others wait for it."""
LOSS = 5.0
_MAX_NOISE_ELEMENTS = 2**21
"""A larger update repeats the same noise, which saves time and memory."""


def train(node: TrainerEnd) -> None:
    """Answer each new Shared Base with a random update after `STEPS_S`, until the node says to stop."""
    charter = files.decode_toml(node.await_charter()).charter
    training = charter.training
    rng = np.random.default_rng()
    update_F = SharedVectors(int(os.environ[SHARED_VARIABLE]), int(os.environ[FILE_VARIABLE])).update_F
    steps = training.round_steps
    tokens = steps * training.batch_size * training.sequence_length
    node.send(messages.TrainerHello(charter.model.schema_digest))

    due_round = 0  # the round for which the node awaits an update, or 0 if it awaits none
    while True:
        match node.wait(STEPS_S if due_round else None):
            case messages.Base(round=due_round):
                node.send(messages.Progress(due_round, steps, LOSS, tokens, tokens / STEPS_S))
            case None:  # the time for the steps has passed
                _fill_with_noise(update_F, rng, training.inner_lr)
                node.send(messages.UpdateMade(due_round, tokens, LOSS, steps, tokens / STEPS_S, STEPS_S / steps))
                due_round = 0
            case messages.Release():
                node.send(messages.Released())
                due_round = 0
            case messages.Score(number):
                node.send(messages.Scored(number, None))
            case messages.Stop():
                return


def _fill_with_noise(update_F: np.ndarray, rng: np.random.Generator, deviation: float) -> None:
    noise = rng.normal(0.0, deviation, min(update_F.size, _MAX_NOISE_ELEMENTS)).astype(np.float32)
    for start in range(0, update_F.size, _MAX_NOISE_ELEMENTS):
        update_F[start : start + _MAX_NOISE_ELEMENTS] = noise[: update_F.size - start]


if __name__ == "__main__":
    ignore_stop_signals()
    try:
        train(TrainerEnd(socket.socket(fileno=int(os.environ[CONTROL_VARIABLE]))))
    except NetworkError:
        sys.exit(NODE_GONE)
