"""Trains any `transformers` model in one process: as a swarm under a charter, or data-parallel.

    model = build(config_json, seed)                        or a pretrained one, on any device
    train_swarm(model, charter, Swarm(speeds=(1.0,) * 8, rounds=120, delay_steps=6), batches)
    bits_per_byte(model, held_out, ...)                     the model now holds the last Shared Base

Both ways take the product's warm-up and decay, planned for exactly the tokens that they train on.

Shapes: M peers, P of them in a pass; N elements of the model; B sequences of L tokens, plus the token to predict.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from fractions import Fraction
from typing import Any

import msgspec
import numpy as np
import torch
from msgspec.structs import replace
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.func import functional_call, vmap

from benchmarks.harness import say
from peers.models.loss import Loss, causal_loss
from peers.models.model import load_vector, vector_parameters
from peers.training.inner_optimizer import inner_optimizer
from peers.training.learning_rate import share_by_tokens
from swarm.chain.run import Run
from swarm.charter.manifest import Charter, RateDecay, Training
from swarm.clock import process_s
from swarm.diloco.algorithm import DiLoCo, Replica
from swarm.diloco.hyperparameters import follow_outer_step
from swarm.vector.outer import OuterStep

Batch = NDArray[np.int64]
"""Tokens, [B, L+1]."""
Batches = Callable[[int], Iterator[Batch]]
"""Gets the number of a peer or a replica, and returns its endless batches of the charter's shape."""

STRETCH_ROUNDS = 4
"""Rounds for which the same peers are away."""
_DAY_ROUNDS, _NIGHT_ROUNDS = 288, 96
"""24 hours and 8 hours, in the public run's rounds of five minutes."""
_PASS_ELEMENTS = 10_000_000
"""Weights and activations of one pass. Larger passes are no quicker."""
_SPEED_UNITS = 1000
_TELL_EVERY_S = 60.0


class Swarm(msgspec.Struct, frozen=True, kw_only=True):
    """The peers of a training, and its length."""

    speeds: tuple[float, ...]
    """Of each peer. A peer of speed 1 makes the charter's `round_steps` in a round."""
    rounds: int
    delay_steps: float
    """Steps at speed 1 that are made before a round's result arrives, on average; 0 if trainers wait."""
    missing_share: float = 0.0
    """Share of the peers that are away. They are drawn anew for each `STRETCH_ROUNDS`."""
    seed: int = 0
    """Of those draws."""
    has_nights: bool = False
    """Whether the first peer is alone by day."""

    def present(self, round_number: int) -> list[int]:
        """The peers of a round. The number of those that are away is rounded so that its mean is exact."""
        if self.has_nights and (round_number - 1) % _DAY_ROUNDS < _DAY_ROUNDS - _NIGHT_ROUNDS:
            return [0]
        stretch, away = (round_number - 1) // STRETCH_ROUNDS, self.missing_share * len(self.speeds)
        count = round((stretch + 1) * away) - round(stretch * away)
        return sorted(np.random.default_rng((self.seed, stretch)).permutation(len(self.speeds))[count:].tolist())

    @property
    def total_speed(self) -> float:
        """The number of data-parallel replicas that train on as many tokens."""
        return (
            sum(self.speeds[peer] for number in range(self.rounds) for peer in self.present(number + 1)) / self.rounds
        )


class Trainers:
    """Copies of a model on its device, with the built-in trainer's loss, clipping and inner optimizer.

    A pass of a small model is mostly overhead. So one pass computes the gradients of several peers (`torch.func.vmap`),
    and one optimizer steps them all. Each peer keeps its own weights, moments and clipping. The model's own weights
    stay as they are.
    """

    def __init__(self, model: Any, training: Training, count: int, loss: Loss = causal_loss) -> None:
        self._model, self._training, self._loss_of = model, training, loss
        self._named = vector_parameters(model)
        self.weights_MN = torch.cat([each.detach().flatten() for each in self._named.values()]).repeat(count, 1)
        """Each peer's parameters, in the order of the Shared Base."""
        self._rows = list(self.weights_MN)
        self._parameters = [self._views(weights_N) for weights_N in self._rows]
        self._gradients = [torch.zeros_like(weights_N) for weights_N in self._rows]
        self._gradient_views = [self._views(gradient_N) for gradient_N in self._gradients]
        self._has_gradient = [False] * count

        # The optimizer sorts the model's parameters into its groups. The peers' copies then take their places.
        self._inner = inner_optimizer(model, training)
        names = {id(parameter): name for name, parameter in self._named.items()}
        for group in self._inner.param_groups:
            group["params"][:] = [own[names[id(each)]] for own in self._parameters for each in group["params"]]

        words, width = model.get_input_embeddings().weight.shape
        elements, tokens = self.weights_MN.shape[1], training.batch_size * training.sequence_length
        self._at_once = max(1, _PASS_ELEMENTS // (elements + tokens * (words + elements // width)))
        if count > 1 and self._at_once > 1:
            model.set_attn_implementation("eager")  # vmap cannot batch the fused attention
        model.train()

    def step(self, peers: Sequence[int], batches: Sequence[Batch], lr: float, outer: OuterStep | None = None) -> None:
        """One inner step of each of these peers, on its batch. A gradient that is not finite is dropped."""
        stepping: set[int] = set()
        for peer, gradient_N in zip(peers, self.gradients(peers, batches), strict=True):
            weights_N = self._rows[peer]
            weights_N.grad = self._gradients[peer].copy_(gradient_N)
            norm = torch.linalg.vector_norm(gradient_N)  # pyright: ignore
            if most := self._training.recipe.max_grad_norm:
                nn.utils.clip_grads_with_norm_(weights_N, most, norm)
            if norm.isfinite():
                stepping.add(peer)
        for peer, had_gradient in enumerate(self._has_gradient):
            if had_gradient != (peer in stepping):  # optimizers skip parameters without a gradient
                self._has_gradient[peer] = not had_gradient
                for name, parameter in self._parameters[peer].items():
                    parameter.grad = None if had_gradient else self._gradient_views[peer][name]
        for group in self._inner.param_groups:
            group["lr"] = lr * (outer.inner_lr_factor if outer else 1)
        follow_outer_step(self._inner.param_groups, outer)
        self._inner.step()

    def gradients(self, peers: Sequence[int], batches: Sequence[Batch]) -> Iterator[Tensor]:
        """Each peer's gradient of its mean loss, [N]. A single peer's batch may have any number of sequences."""
        tokens_MBL = torch.from_numpy(np.stack(batches)).to(self.weights_MN.device)
        for first in range(0, len(peers), self._at_once):
            some, tokens_PBL = peers[first : first + self._at_once], tokens_MBL[first : first + self._at_once]
            weights_PN = torch.stack([self._rows[peer] for peer in some]).requires_grad_()
            if len(some) > 1:
                vmap(self._loss, randomness="different")(weights_PN, tokens_PBL).sum().backward()
            else:
                for tokens_bL in tokens_PBL[0].split(self._at_once * self._training.batch_size):
                    (self._loss(weights_PN.squeeze(0), tokens_bL) * (len(tokens_bL) / tokens_PBL.shape[1])).backward()
            assert weights_PN.grad is not None
            yield from weights_PN.grad

    def _loss(self, weights_N: Tensor, tokens_BL: Tensor) -> Tensor:
        def forward(**inputs: Any) -> Any:
            return functional_call(self._model, self._views(weights_N), (), inputs)

        return self._loss_of(forward, tokens_BL)

    def _views(self, vector_N: Tensor) -> dict[str, Tensor]:
        pieces = vector_N.split([each.numel() for each in self._named.values()])
        return {name: piece.view(each.shape) for (name, each), piece in zip(self._named.items(), pieces, strict=True)}


def train_swarm(
    model: Any,
    charter: Charter,
    swarm: Swarm,
    batches: Batches,
    label: str = "",
    loss: Loss = causal_loss,
    after: Mapping[int, Callable[[], None]] | None = None,
) -> None:
    """Trains from the model's weights, and leaves the last Shared Base in it.

    Args:
        charter: its `model.parameters` must be the model's.
        label: names the training in a line of progress, once a minute.
        after: what to call after some rounds, while the model holds their Shared Base.
    """
    training = charter.training
    trainers = Trainers(model, training, len(swarm.speeds), loss)
    streams = [batches(peer) for peer in range(len(swarm.speeds))]
    schedule = _Schedule(training, swarm.total_speed * swarm.rounds * training.round_steps, label)
    replicas = replicas_of(trainers, swarm.speeds)
    planned = Run(replace(charter, lr_decay=schedule.decay))

    def inner_step(_round: int, ending: Sequence[Replica]) -> None:
        peers = [replicas.index(replica) for replica in ending]
        trainers.step(peers, [next(streams[peer]) for peer in peers], schedule.next_rate(len(peers)), run.step)

    base_N = replicas[0].weights()
    run = DiLoCo(run=planned, base_N=base_N, replicas=replicas, inner_step=inner_step)
    for number in range(1, swarm.rounds + 1):
        # The last round's result is late by whole steps, whose mean is the swarm's delay.
        late = math.floor(number * swarm.delay_steps) - math.floor((number - 1) * swarm.delay_steps)
        if not late:
            run.outer_step()
        run.delay_steps = max(1, late)
        run.round(number, [replicas[peer] for peer in swarm.present(number)])
        if after and number in after:
            load_vector(model, base_N)
            after[number]()
    run.outer_step()
    load_vector(model, base_N)


def train_data_parallel(
    model: Any,
    training: Training,
    replicas: float,
    steps: int,
    batches: Batches,
    label: str = "",
    loss: Loss = causal_loss,
) -> None:
    """Trains the model on the batches of so many replicas at once. Half a replica has half a batch."""
    trainers = Trainers(model, training, 1, loss)
    streams = [batches(replica) for replica in range(math.ceil(replicas))]
    schedule = _Schedule(training, replicas * steps, label)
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

    def __init__(self, training: Training, batches: float, label: str) -> None:
        self._training, self._label = training, label
        self._batch_tokens = training.batch_size * training.sequence_length
        self.decay = RateDecay(tokens=round(batches * self._batch_tokens))
        self._tokens = 0
        self._told_s = process_s()

    def next_rate(self, batches: float) -> float:
        """The rate for the next so many batches."""
        share = share_by_tokens(self._training, self.decay, 1, self._tokens)
        self._tokens += round(batches * self._batch_tokens)
        if process_s() - self._told_s >= _TELL_EVERY_S:
            self._told_s = process_s()
            say(f"{self._label}: {self._tokens / self.decay.tokens:.0%} trained")
        return self._training.inner_lr * share
