"""Trains any `transformers` model in one process: as a swarm under a charter, or data-parallel.

    model = build(config_json, seed)                        or a pretrained one, on any device
    train_swarm(model, charter, Swarm.of(8, rounds=120, delay_steps=6), batches)
    bits_per_byte(model, held_out, ...)                     the model now holds the last Shared Base

Both ways take the product's warm-up and decay, planned for exactly the tokens that they train on.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from fractions import Fraction
from typing import Any, Self

import msgspec
import numpy as np

from benchmarks.scaling.trainers import Batch, Trainers
from peers.models.loss import Loss, causal_loss
from peers.models.model import load_vector
from peers.training.learning_rate import share_by_tokens
from swarm.chain.run import Run
from swarm.charter.manifest import Charter, RateDecay, Training
from swarm.clock import process_s
from swarm.diloco.algorithm import DiLoCo, Replica

Batches = Callable[[int], Iterator[Batch]]
"""Gets the number of a peer or a replica, and returns its endless batches of the charter's shape."""

STRETCH_ROUNDS = 4
"""Rounds for which the same peers are away."""
_SPEED_UNITS = 1000
_TELL_EVERY_S = 60.0


class Swarm(msgspec.Struct, frozen=True, kw_only=True):
    """The peers of a training, and its length."""

    speeds: tuple[float, ...]
    """Of each peer. A peer of speed 1 makes the charter's `round_steps` in a round."""
    rounds: int
    delay_steps: int
    """Steps at speed 1 that are made before a round's result arrives; 0 if trainers wait."""
    missing_share: float = 0.0
    """Share of the peers that are away. They are drawn anew for each `STRETCH_ROUNDS`."""
    seed: int = 0
    """Of those draws."""

    @classmethod
    def of(cls, peers: int, *, rounds: int, delay_steps: int) -> Self:
        """Equal peers that are always there."""
        return cls(speeds=(1.0,) * peers, rounds=rounds, delay_steps=delay_steps)

    def present(self, round_number: int) -> list[int]:
        """The peers of a round. The number of those that are away is rounded so that its mean is exact."""
        stretch, away = (round_number - 1) // STRETCH_ROUNDS, self.missing_share * len(self.speeds)
        count = round((stretch + 1) * away) - round(stretch * away)
        return sorted(np.random.default_rng((self.seed, stretch)).permutation(len(self.speeds))[count:].tolist())

    @property
    def total_speed(self) -> float:
        """The number of data-parallel replicas that train on as many tokens."""
        return (
            sum(self.speeds[peer] for number in range(self.rounds) for peer in self.present(number + 1)) / self.rounds
        )


def train_swarm(
    model: Any,
    charter: Charter,
    swarm: Swarm,
    batches: Batches,
    tell: Callable[[float], None] = lambda done: None,
    *,
    loss: Loss = causal_loss,
) -> None:
    """Trains from the model's weights, and leaves the last Shared Base in it.

    Args:
        charter: its `model.parameters` must be the model's.
        tell: gets the share of the training that is done, once a minute.
    """
    training = charter.training
    trainers = Trainers(model, training, len(swarm.speeds), loss)
    streams = [batches(peer) for peer in range(len(swarm.speeds))]
    schedule = _Schedule(training, swarm.total_speed * swarm.rounds * training.round_steps, tell)
    replicas = replicas_of(trainers, swarm.speeds)

    def inner_step(_round: int, ending: Sequence[Replica]) -> None:
        peers = [replicas.index(replica) for replica in ending]
        trainers.step(peers, [next(streams[peer]) for peer in peers], schedule.next_rate(len(peers)))

    base_N = replicas[0].weights()
    run = DiLoCo(
        run=Run(charter), base_N=base_N, replicas=replicas, inner_step=inner_step, delay_steps=swarm.delay_steps
    )
    for number in range(1, swarm.rounds + 1):
        run.round(number, [replicas[peer] for peer in swarm.present(number)])
    run.outer_step()
    load_vector(model, base_N)


def train_data_parallel(
    model: Any,
    training: Training,
    replicas: float,
    steps: int,
    batches: Batches,
    tell: Callable[[float], None] = lambda done: None,
    *,
    loss: Loss = causal_loss,
) -> None:
    """Trains the model on the batches of so many replicas at once. Half a replica has half a batch."""
    trainers = Trainers(model, training, 1, loss)
    streams = [batches(replica) for replica in range(math.ceil(replicas))]
    schedule = _Schedule(training, replicas * steps, tell)
    for _ in range(steps):
        tokens_BL = np.concatenate([next(stream) for stream in streams])[: round(replicas * training.batch_size)]
        trainers.step([0], [tokens_BL], schedule.next_rate(replicas))
    load_vector(model, trainers.weights_MN[0].cpu().numpy())


def replicas_of(trainers: Trainers, speeds: Sequence[float]) -> list[Replica]:
    """The trainers as peers of `swarm.diloco.algorithm`."""
    replicas: list[Replica] = []
    for peer, (weights_N, speed) in enumerate(zip(trainers.weights_MN, speeds, strict=True)):
        replicas.append(Replica(f"peer {peer}", weights_N, Fraction(speed).limit_denominator(_SPEED_UNITS)))
        replicas[-1].progress = Fraction(3 * peer % 10, 10)  # or slow peers would all end their steps together
    return replicas


class _Schedule:
    """The learning rate of a run that is planned for so many batches of all peers."""

    def __init__(self, training: Training, batches: float, tell: Callable[[float], None]) -> None:
        self._training, self._tell = training, tell
        self._batch_tokens = training.batch_size * training.sequence_length
        self._decay = RateDecay(tokens=round(batches * self._batch_tokens))
        self._tokens = 0
        self._told_s = process_s()

    def next_rate(self, batches: float) -> float:
        """The rate for the next so many batches."""
        share = share_by_tokens(self._training, self._decay, 1, self._tokens)
        self._tokens += round(batches * self._batch_tokens)
        if process_s() - self._told_s >= _TELL_EVERY_S:
            self._told_s = process_s()
            self._tell(self._tokens / self._decay.tokens)
        return self._training.inner_lr * share
