"""Trains any `transformers` model in one process, either as a swarm under a charter or data-parallel.

    model = build(config_json, seed)  # or a pretrained model, on any device
    train_swarm(model, charter, Swarm(speeds=(1.0,) * 8, rounds=120, delay_steps=6), batches)
    bits_per_byte(model, held_out, ...)  # the model now holds the last Shared Base

Both ways use the product's warm-up and decay, planned for exactly the tokens that they train on.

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

from benchmarks.harness import print_progress
from peers.models.loss import Loss, causal_loss
from peers.models.model import load_vector, vector_parameters
from peers.training.inner_optimizer import inner_optimizer
from peers.training.learning_rate import share_by_tokens
from swarm.chain.run import Run
from swarm.charter.manifest import Charter, RateDecay, Training
from swarm.clock import process_s
from swarm.diloco.algorithm import DiLoCo, Replica
from swarm.diloco.hyperparameters import apply_outer_step_limits, for_real_delay
from swarm.vector.outer import OuterStep

Batch = NDArray[np.int64]
"""Tokens, [B, L+1]."""
Batches = Callable[[int], Iterator[Batch]]
"""Returns the endless batches of the peer or replica with the given number."""

STRETCH_ROUNDS = 4
"""The same peers are absent for this many rounds."""
# 24 hours and 8 hours, in the public run's rounds of five minutes.
_DAY_ROUNDS = 288
_NIGHT_ROUNDS = 96
_PASS_ELEMENTS = 10_000_000
"""The limit on the weights and activations of one pass. Larger passes are no quicker."""
_MAX_SPEED_DENOMINATOR = 1000
_PROGRESS_EVERY_S = 60.0


class Swarm(msgspec.Struct, frozen=True, kw_only=True):
    """The peers of a simulated training, and its length."""

    speeds: tuple[float, ...]
    """The speed of each peer. A peer of speed 1 makes the charter's `round_steps` in a round."""
    rounds: int
    delay_steps: float
    """How many steps at speed 1 are made, on average, before a round's result arrives. It is 0 if trainers wait."""
    missing_share: float = 0.0
    """The share of peers that are absent. They are drawn anew every `STRETCH_ROUNDS` rounds."""
    seed: int = 0
    """The seed for drawing the absent peers."""
    has_nights: bool = False
    """Whether the first peer is alone by day."""

    def present(self, round_number: int) -> list[int]:
        """Return the numbers of the peers that take part in a round."""
        is_daytime = (round_number - 1) % _DAY_ROUNDS < _DAY_ROUNDS - _NIGHT_ROUNDS
        if self.has_nights and is_daytime:
            return [0]

        # Rounding the running total, and not each stretch, makes the mean number of absent peers exact.
        stretch = (round_number - 1) // STRETCH_ROUNDS
        mean_absent = self.missing_share * len(self.speeds)
        absent = round((stretch + 1) * mean_absent) - round(stretch * mean_absent)
        shuffled = np.random.default_rng((self.seed, stretch)).permutation(len(self.speeds))
        return sorted(shuffled[absent:].tolist())

    @property
    def total_speed(self) -> float:
        """The number of data-parallel replicas that would train on as many tokens."""
        speeds = (self.speeds[peer] for number in range(1, self.rounds + 1) for peer in self.present(number))
        return sum(speeds) / self.rounds


def _peers_per_pass(model: Any, elements: int, training: Training) -> int:
    """Return how many peers fit into one forward and backward pass of a model with this many elements."""
    vocabulary, width = model.get_input_embeddings().weight.shape
    tokens = training.batch_size * training.sequence_length
    activations_per_token = elements // width  # roughly one for each row of a weight matrix
    elements_per_peer = elements + tokens * (vocabulary + activations_per_token)
    return max(1, _PASS_ELEMENTS // elements_per_peer)


class Trainers:
    """Copies of a model on its device, with the built-in trainer's loss, clipping and inner optimizer.

    A pass of a small model is mostly overhead. So one pass computes the gradients of several peers (`torch.func.vmap`),
    and one optimizer steps them all. Each peer keeps its own weights, moments and clipping. The model's own weights
    stay as they are.
    """

    def __init__(self, model: Any, training: Training, count: int, loss: Loss = causal_loss) -> None:
        self._model = model
        self._training = training
        self._loss_function = loss
        self._model_parameters = vector_parameters(model)
        initial_N = torch.cat([parameter.detach().flatten() for parameter in self._model_parameters.values()])
        self.weights_MN = initial_N.repeat(count, 1)
        """Each peer's parameters, in the order of the Shared Base."""
        # Each list has one entry for each peer. Parameters and their gradients are views of the flat vectors.
        self._flat_weights = list(self.weights_MN)
        self._parameters = [self._views(weights_N) for weights_N in self._flat_weights]
        self._gradients = [torch.zeros_like(weights_N) for weights_N in self._flat_weights]
        self._gradient_views = [self._views(gradient_N) for gradient_N in self._gradients]
        self._has_gradient = [False] * count

        # The optimizer sorts the model's parameters into its groups. The peers' copies then take their places.
        self._inner = inner_optimizer(model, training)
        names_by_id = {id(parameter): name for name, parameter in self._model_parameters.items()}
        for group in self._inner.param_groups:
            names = [names_by_id[id(parameter)] for parameter in group["params"]]
            group["params"][:] = [peer_parameters[name] for peer_parameters in self._parameters for name in names]

        self._peers_per_pass = _peers_per_pass(model, initial_N.numel(), training)
        if count > 1 and self._peers_per_pass > 1:
            model.set_attn_implementation("eager")  # vmap cannot batch the fused attention
        model.train()

    def step(self, peers: Sequence[int], batches: Sequence[Batch], lr: float, outer: OuterStep | None = None) -> None:
        """Make one inner step for each of these peers, on its batch. A gradient that is not finite is dropped."""
        max_norm = self._training.recipe.max_grad_norm
        stepping_peers: set[int] = set()
        for peer, gradient_N in zip(peers, self.gradients(peers, batches), strict=True):
            weights_N = self._flat_weights[peer]
            weights_N.grad = self._gradients[peer].copy_(gradient_N)
            norm = torch.linalg.vector_norm(gradient_N)  # pyright: ignore
            if max_norm:
                nn.utils.clip_grads_with_norm_(weights_N, max_norm, norm)
            if norm.isfinite():
                stepping_peers.add(peer)

        # The optimizer skips parameters without a gradient, so attach gradients only to the peers that step.
        for peer, had_gradient in enumerate(self._has_gradient):
            is_stepping = peer in stepping_peers
            if is_stepping != had_gradient:
                self._has_gradient[peer] = is_stepping
                for name, parameter in self._parameters[peer].items():
                    parameter.grad = self._gradient_views[peer][name] if is_stepping else None

        for group in self._inner.param_groups:
            group["lr"] = lr * (outer.inner_lr_factor if outer else 1)
        apply_outer_step_limits(self._inner.param_groups, outer)
        self._inner.step()

    def gradients(self, peers: Sequence[int], batches: Sequence[Batch]) -> Iterator[Tensor]:
        """Yield each peer's gradient of its mean loss, [N]. A single peer's batch may have any number of sequences."""
        tokens_MBL = torch.from_numpy(np.stack(batches)).to(self.weights_MN.device)
        for first in range(0, len(peers), self._peers_per_pass):
            in_pass = slice(first, first + self._peers_per_pass)
            tokens_PBL = tokens_MBL[in_pass]
            weights_PN = torch.stack([self._flat_weights[peer] for peer in peers[in_pass]]).requires_grad_()
            if len(weights_PN) > 1:
                vmap(self._loss, randomness="different")(weights_PN, tokens_PBL).sum().backward()
            else:
                # A baseline's batch may be too large for one pass, so accumulate it.
                for tokens_bL in tokens_PBL[0].split(self._peers_per_pass * self._training.batch_size):
                    share_of_batch = len(tokens_bL) / tokens_PBL.shape[1]
                    (self._loss(weights_PN.squeeze(0), tokens_bL) * share_of_batch).backward()
            assert weights_PN.grad is not None
            yield from weights_PN.grad

    def _loss(self, weights_N: Tensor, tokens_BL: Tensor) -> Tensor:
        def forward(**inputs: Any) -> Any:
            return functional_call(self._model, self._views(weights_N), (), inputs)

        return self._loss_function(forward, tokens_BL)

    def _views(self, vector_N: Tensor) -> dict[str, Tensor]:
        """Return views of a flat vector with the names and shapes of the model's parameters."""
        parameters = self._model_parameters
        pieces = vector_N.split([parameter.numel() for parameter in parameters.values()])
        return {name: piece.view(parameters[name].shape) for name, piece in zip(parameters, pieces, strict=True)}


def train_swarm(
    model: Any,
    charter: Charter,
    swarm: Swarm,
    batches: Batches,
    label: str = "",
    loss: Loss = causal_loss,
    after_round: Mapping[int, Callable[[], None]] | None = None,
) -> None:
    """Train as a swarm, starting from the model's weights, and leave the last Shared Base in the model.

    Args:
        charter: The run's rules. Its `model.parameters` must match the model.
        label: Names the training in a line of progress, which is printed once a minute.
        after_round: Functions to call after the rounds with these numbers, while the model holds the Shared Base.
    """
    training = charter.training
    trainers = Trainers(model, training, len(swarm.speeds), loss)
    streams = [batches(peer) for peer in range(len(swarm.speeds))]
    schedule = _Schedule(training, swarm.total_speed * swarm.rounds * training.round_steps, label)
    replicas = wrap_as_replicas(trainers, swarm.speeds)
    planned = Run(replace(charter, lr_decay=schedule.decay))

    def inner_step(_round: int, stepping: Sequence[Replica]) -> None:
        peers = [replicas.index(replica) for replica in stepping]
        peer_batches = [next(streams[peer]) for peer in peers]
        outer = diloco.step and for_real_delay(diloco.step, training, swarm.delay_steps / training.round_steps)
        trainers.step(peers, peer_batches, schedule.next_rate(len(peers)), outer)

    base_N = replicas[0].weights()
    diloco = DiLoCo(run=planned, base_N=base_N, replicas=replicas, inner_step=inner_step)
    for number in range(1, swarm.rounds + 1):
        # The previous round's result is late by a whole number of steps, whose mean is the swarm's delay. For example,
        # a delay of 1.5 gives 1, 2, 1, 2, ... With 0, the outer step is taken before this round begins.
        late_steps = math.floor(number * swarm.delay_steps) - math.floor((number - 1) * swarm.delay_steps)
        if not late_steps:
            diloco.outer_step()
        diloco.delay_steps = max(1, late_steps)
        diloco.round(number, [replicas[peer] for peer in swarm.present(number)])
        if after_round and number in after_round:
            load_vector(model, base_N)
            after_round[number]()
    diloco.outer_step()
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
    """Train the model on the batches of `replicas` replicas at once. Half a replica has half a batch."""
    trainers = Trainers(model, training, 1, loss)
    streams = [batches(replica) for replica in range(math.ceil(replicas))]
    schedule = _Schedule(training, replicas * steps, label)
    for _ in range(steps):
        tokens_BL = np.concatenate([next(stream) for stream in streams])[: round(replicas * training.batch_size)]
        trainers.step([0], [tokens_BL], schedule.next_rate(replicas))
    load_vector(model, trainers.weights_MN[0].cpu().numpy())


def wrap_as_replicas(trainers: Trainers, speeds: Sequence[float]) -> list[Replica]:
    """Wrap the trainers as replicas for `swarm.diloco.algorithm`."""
    replicas: list[Replica] = []
    for peer, (weights_N, speed) in enumerate(zip(trainers.weights_MN, speeds, strict=True)):
        replica = Replica(f"peer {peer}", weights_N, Fraction(speed).limit_denominator(_MAX_SPEED_DENOMINATOR))
        # Start the peers at 0, 0.3, 0.6, 0.9, 0.2, ... of a step, or all slow ones would end their steps together.
        replica.progress = Fraction(3 * peer % 10, 10)
        replicas.append(replica)
    return replicas


class _Schedule:
    """The learning-rate schedule of a run that is planned for a total number of batches."""

    def __init__(self, training: Training, batches: float, label: str) -> None:
        self._training = training
        self._label = label
        self._batch_tokens = training.batch_size * training.sequence_length
        self.decay = RateDecay(tokens=round(batches * self._batch_tokens))
        self._tokens = 0
        self._reported_s = process_s()

    def next_rate(self, batches: float) -> float:
        """Return the rate for the next `batches` batches, and count them as trained."""
        share = share_by_tokens(self._training, self.decay, 1, self._tokens)
        self._tokens += round(batches * self._batch_tokens)
        if process_s() - self._reported_s >= _PROGRESS_EVERY_S:
            self._reported_s = process_s()
            print_progress(f"{self._label}: {self._tokens / self.decay.tokens:.0%} trained")
        return self._training.inner_lr * share
