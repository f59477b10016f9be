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
from swarm.net.lifeline import ignore_stop_signals
from swarm.node.training import messages
from swarm.node.training.link import TrainerEnd
from swarm.node.training.shared_vectors import SharedVectors
from swarm.sandbox.start import CONTROL_VARIABLE, FILE_VARIABLE, SHARED_VARIABLE

STEPS_S = 0.4
"""Well below the shortest deadline of a round, so that built-in trainers wait for it."""
LOSS = 5.0
_PIECE = 2**21
"""A larger update repeats itself, which saves time and memory."""


def train(node: TrainerEnd) -> None:
    charter = files.decode_toml(node.await_charter()).charter
    training = charter.training
    random = np.random.default_rng()
    update_F = SharedVectors(int(os.environ[SHARED_VARIABLE]), int(os.environ[FILE_VARIABLE])).update_F
    steps = training.round_steps
    tokens = steps * training.batch_size * training.sequence_length
    node.send(messages.TrainerHello(charter.model.schema_digest))
    awaited = 0
    while True:
        match node.wait(STEPS_S if awaited else None):
            case messages.Base(round=awaited):
                node.send(messages.Progress(awaited, steps, LOSS, tokens, tokens / STEPS_S))
            case None:
                noise_n = random.normal(0.0, training.inner_lr, min(update_F.size, _PIECE)).astype(np.float32)
                for start in range(0, update_F.size, _PIECE):
                    update_F[start : start + _PIECE] = noise_n[: update_F.size - start]
                node.send(messages.UpdateMade(awaited, tokens, LOSS, steps, tokens / STEPS_S, STEPS_S / steps))
                awaited = 0
            case messages.Release():
                node.send(messages.Released())
                awaited = 0
            case messages.Score(number):
                node.send(messages.Scored(number, None))
            case messages.Stop():
                return


if __name__ == "__main__":
    ignore_stop_signals()
    try:
        train(TrainerEnd(socket.socket(fileno=int(os.environ[CONTROL_VARIABLE]))))
    except NetworkError:
        sys.exit(NODE_GONE)
