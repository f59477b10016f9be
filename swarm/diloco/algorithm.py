"""Streaming DiLoCo with a quantised all-reduce and error feedback, from top to bottom, with all peers in one process.

A swarm in one region computes the same numbers, up to rounding. Each step names the file that does it in a real peer.
The DHT, Paxos, the ledger and the sandbox are left out, since they change no number. `tapestry bench scaling` and
`bench curves` train with this file, and tests/simulated/test_diloco.py compares real nodes with it.

    DiLoCo             arXiv 2311.08105   many inner steps, then one Nesterov step on the mean pseudo-gradient
    Streaming DiLoCo   arXiv 2501.18512   one fragment a round, and inner steps while it travels
    error feedback     arXiv 1901.09847   the error of quantising goes into the next round
    MuLoCo             arXiv 2505.23725   DiLoCo with two bits a parameter and error feedback

A *fragment* is the part of the model that one round averages, and consists of *chunks*, each averaged by one peer. A
peer's *offer* is its pseudo-gradient (starting weights minus trained weights) plus its *residual*, the error feedback
buffer. A mean is *in flight* until its outer step is taken. *Guards* limit or exclude outlying offers, and each peer's
`Judge` holds the evidence for them.

Unlike in Streaming DiLoCo, fragments are cut by chunks, not by layers. A late result is not blended with a peer's
weights: the peer's newer steps stay whole on top of it.

Shapes: N elements of the model, F of a fragment, n of a chunk; M peers, V state vectors of the outer optimizer.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import partial
from itertools import compress

import numpy as np
import torch

from swarm.chain.run import Run
from swarm.chain.schedule import next_step, requested_step
from swarm.charter.manifest import Training
from swarm.diloco.trial import flatten_models, trial_run
from swarm.identity.peer_id import PeerId
from swarm.reduce.delivery import scale_error
from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.judge import Judge
from swarm.vector.codec_base import Codec
from swarm.vector.codec_names import CodecName
from swarm.vector.grid import Buffer, Grid, Vector
from swarm.vector.outer import OuterRule, OuterStep
from swarm.vector.plugins import CodecPlugin, OuterPlugin
from swarm.vector.weights import effective_peers


class Replica:
    """One peer's copy of the model.

    Args:
        name: The peer's name.
        weights_N: The memory of the model's parameters, which holds the initial weights.
        speed: The peer's relative speed. At speed 1, it makes the charter's `round_steps` in each round.
    """

    def __init__(self, name: str, weights_N: torch.Tensor, speed: Fraction = Fraction(1)) -> None:
        self.name = PeerId(name)
        self.speed = speed
        self._weights_N = weights_N
        self.progress = Fraction(0)
        """The share of its next inner step that this peer has computed."""
        self.tokens = 0
        """The tokens of the inner steps since its last offer."""
        self.scale = 1.0
        """The factor for its pseudo-gradients, which is above 1 if it makes far fewer steps than other peers."""
        self.wants_momentum = False
        """Whether it asks for outer momentum, if the run has that on request."""
        self.start_N = self.weights()
        """The weights from which the next pseudo-gradient is measured."""
        self.residual_N = np.zeros_like(self.start_N)
        self.judge = Judge()

    def weights(self) -> Vector:
        """Return a copy of the model's weights."""
        return self._weights_N.detach().to("cpu", copy=True).numpy()

    def load(self, weights_N: Vector) -> None:
        """Overwrite the model's weights."""
        self._weights_N.detach().copy_(torch.from_numpy(weights_N))


@dataclass(frozen=True)
class _MeanInFlight:
    """A round's mean, whose outer step has not been taken yet."""

    round: int
    reduced: Reduced
    tokens: list[int]
    """The tokens of each contributor."""
    asking_share: float
    """The share of their weight that asks for outer momentum."""


@dataclass(kw_only=True)
class DiLoCo:
    """A whole run in one process, for quick trials. Create it with `for_models`, and call `round` for every round."""

    run: Run
    """The charter, with its fragments, weights, codecs, guards and outer rule. The papers' H is its `inner_steps`."""
    base_N: Vector
    """The Shared Base, which the papers call the global parameters. It changes in place."""
    replicas: Sequence[Replica]
    inner_step: Callable[[int, Sequence[Replica]], None]
    """Given the round and some peers, makes one optimizer step for each on its own data. Moments are never reset."""
    delay_steps: int = 0
    """The inner steps that are made while a mean is in flight: 0 if trainers wait, and at most `round_steps`."""
    codec: Codec | None = None
    """A codec of updates to use instead of the charter's."""
    outer_optimizer: OuterRule | None = None
    """An outer optimizer to use instead of the charter's."""

    @classmethod
    def for_models(
        cls,
        models: Sequence[torch.nn.Module],
        train_step: Callable[[int], object],
        *,
        inner_steps: int = 10,
        codec: CodecName | CodecPlugin = "int8",
        outer_optimizer: OuterPlugin | None = None,
    ) -> DiLoCo:
        """Return a run with one peer for each model. After every round, all models hold the Shared Base.

        Args:
            models: Separate float32 models of one shape. All begin with the parameters of the first.
            train_step: Given the index of a model, makes one step of its optimizer on its own data.
            inner_steps: The steps of each model in a round.
            codec: The name of a built-in codec, or an instance of your own, which need not be installed.
            outer_optimizer: An instance of your own. The default is Nesterov with a rate of 0.7 and momentum 0.9.
        """
        replicas = [Replica(str(index), weights_N) for index, weights_N in enumerate(flatten_models(models))]
        base_N = replicas[0].weights()
        return cls(
            run=trial_run(base_N.size, inner_steps, codec),
            base_N=base_N,
            replicas=replicas,
            inner_step=partial(_step_each, train_step),
            codec=None if isinstance(codec, str) else codec,
            outer_optimizer=outer_optimizer,
        )

    def __post_init__(self) -> None:
        self._outer = self.outer_optimizer or self.run.outer_optimizer
        self._momentum_VN = self._outer.zero_state(self.base_N.size)
        self._in_flight: _MeanInFlight | None = None
        self.step: OuterStep | None = None
        """The latest settings of an adaptive schedule, which inner optimizers follow (diloco/hyperparameters.py)."""

    def round(self, number: int, present: Sequence[Replica] | None = None) -> None:
        """Play one round with the `replicas` that are present, which by default are all. Rounds count from 1."""
        run = self.run
        if present is None:
            present = self.replicas
        # An absent peer loses the steps that it has not offered yet, and comes back on the current base.
        for replica in self.replicas:
            if replica not in present:
                replica.start_N[:] = self.base_N
                replica.load(self.base_N)

        # 1. Inner steps, with no communication (diloco/optimizer.py). The last round's mean arrives during them.
        for step in range(1, run.charter.training.round_steps + 1):
            self._train(number, present)
            if step == self.delay_steps:
                self.outer_step()

        # 2. Each peer that has finished a step in this round offers its pseudo-gradient of the round's fragment.
        contributors = [replica for replica in present if replica.tokens]
        if not contributors:
            return
        indices_F = self._fragment_indices(number)
        x_MF = [self.offer(number, replica, indices_F) for replica in contributors]

        # 3. The roster weights each offer by the peer's tokens in this round (chain/roster.py).
        tokens = [replica.tokens for replica in contributors]
        members = [replica.name for replica in contributors]
        weights = run.weights(tokens, members)

        # 4. The all-reduce gives every peer the same weighted mean (reduce/reduction.py).
        reduced = self.average(number, contributors, x_MF, weights)

        # 5. Real peers now vote (round/round.py). Only a committed round changes residuals (round/aggregation.py).
        reference_tokens = run.reference_tokens(tokens, run.median_votes(members))
        for replica, residual_F in zip(contributors, reduced.residuals_MF, strict=True):
            replica.scale = run.update_scale(replica.tokens, reference_tokens)
            replica.residual_N[indices_F] = residual_F
            replica.tokens = 0

        # 6. The outer step happens at once, or during the next round's inner steps.
        asking_weights = compress(weights, (replica.wants_momentum for replica in contributors))
        self._in_flight = _MeanInFlight(number, reduced, tokens, sum(asking_weights) / sum(weights))
        if not self.delay_steps:
            self.outer_step()

    def _train(self, number: int, present: Sequence[Replica]) -> None:
        """Let the time of one step at speed 1 pass. A step that does not finish in a round counts in the next one."""
        training = self.run.charter.training
        for replica in present:
            replica.progress += replica.speed

        while True:
            finishing = [replica for replica in present if replica.progress >= 1]
            if not finishing:
                return
            self.inner_step(number, finishing)
            for replica in finishing:
                replica.progress -= 1
                replica.tokens += training.batch_size * training.sequence_length

    def offer(self, number: int, replica: Replica, indices_F: np.ndarray) -> Vector:
        """Return a peer's pseudo-gradient (diloco/inner_steps.py) plus its residual (node/training/updates.py)."""
        weights_F = replica.weights()[indices_F]
        pseudo_gradient_F = replica.start_N[indices_F] - weights_F
        replica.start_N[indices_F] = weights_F  # so that no inner step counts twice
        return np.float32(replica.scale) * pseudo_gradient_F + replica.residual_N[indices_F]

    def average(
        self, number: int, contributors: Sequence[Replica], x_MF: Sequence[Vector], weights: Sequence[int]
    ) -> Reduced:
        """Return the weighted mean of a round's offers, under the charter's codecs and guards."""
        run = self.run
        judges = {replica.name: replica.judge for replica in contributors} if run.is_guarded else None
        return all_reduce(
            run.of_round(number).grid,
            self.codec or run.codec,
            x_MF,
            round_number=number,
            judges=judges,
            result_codec=run.result_codec if run.charter.reduce.result_codec else None,
            weights=weights,
            sweep_rounds=run.fragments.sweep_rounds,
            bounds_claims=run.bounds_claims,
        )

    def outer_step(self) -> None:
        """Apply a mean that is still in flight to the Shared Base. A run with `delay_steps` needs this at its end."""
        # The mean serves as a gradient g (storage/head.py). Afterwards, every peer is rebased.
        if self._in_flight is None:
            return
        number = self._in_flight.round
        reduced = self._in_flight.reduced
        tokens = self._in_flight.tokens
        asking_share = self._in_flight.asking_share
        self._in_flight = None
        if self.run.is_adaptive:  # more peers and a longer run get more momentum (chain/schedule.py)
            self.step = next_step(self.run, self.step, number, max(reduced.peers), tokens)
        elif self.run.charter.has_momentum_on_request:
            self.step = requested_step(self.run, self.step, max(reduced.peers), asking_share)

        # Nesterov momentum (vector/outer.py):  m = momentum * m + g;  base -= lr * (g + fade * weight * m)
        fragments = self.run.fragments
        step_count = (number - 1) // fragments.count + 1  # the outer steps of this fragment, including this one
        chunk_slices = fragments.chunk_slices(fragments.of_round(number))
        for (in_model, in_fragment), peers in zip(chunk_slices, reduced.peers, strict=True):
            base_n = self.base_N[in_model]
            momentum_Vn = tuple(m_N[in_model] for m_N in self._momentum_VN)
            mean_n = reduced.mean_F[in_fragment]
            self._outer.step(base_n, momentum_Vn, mean_n, step_count, peers=peers, scheduled=self.step)

        # Each peer's steps since its offer stay on top of the new base. There are none if it has waited.
        indices_F = self._fragment_indices(number)
        for replica in self.replicas:
            weights_N = replica.weights()
            newer_steps_F = weights_N[indices_F] - replica.start_N[indices_F]
            weights_N[indices_F] = self.base_N[indices_F] + newer_steps_F
            replica.start_N[indices_F] = self.base_N[indices_F]
            replica.load(weights_N)

    def _fragment_indices(self, number: int) -> np.ndarray:
        """Return the indices of the model's elements that a round averages."""
        chunk_slices = self.run.fragments.chunk_slices(self.run.fragments.of_round(number))
        return np.concatenate([np.arange(in_model.start, in_model.stop) for in_model, _ in chunk_slices])


def _step_each(train_step: Callable[[int], object], _round: int, replicas: Sequence[Replica]) -> None:
    for replica in replicas:
        train_step(int(replica.name))


@dataclass(frozen=True)
class Reduced:
    """The outcome of an all-reduce."""

    mean_F: Vector
    """The result, as every peer decodes it."""
    residuals_MF: tuple[Vector, ...]
    """The quantisation error that each peer carries into its next offer."""
    peers: tuple[float, ...]
    """The effective number of peers in each chunk's mean."""


def all_reduce(
    grid: Grid,
    codec: Codec,
    x_MF: Sequence[Vector],
    round_number: int,
    judges: Mapping[PeerId, Judge] | None = None,
    result_codec: Codec | None = None,
    weights: Sequence[int] | None = None,
    sweep_rounds: int = 1,
    *,
    bounds_claims: bool = False,
) -> Reduced:
    """Compute the weighted mean of the updates, with the same quantisation as a real all-reduce.

    Each chunk has an owner, which averages it. Its own part counts exactly, because it is not sent, and its residual
    takes the error of quantising the mean.

    Args:
        grid: The division of the updates into chunks.
        codec: The encoding on the way to the owners.
        x_MF: Each peer's update, including its residual.
        round_number: The round. Ownership moves to the next peer with every chunk and with every round.
        judges: Each peer's evidence for the guards, in the order of `x_MF`, or None for a mean without guards.
        result_codec: The encoding on the way back, by default `codec`.
        weights: The weights of the updates, by default all equal.
        sweep_rounds: The number of rounds that cover all layers of the model, by which the judges measure time.
        bounds_claims: Whether a larger weight leaves the guards' limit on an update's norm unchanged.
    """
    peer_count = len(x_MF)
    if result_codec is None:
        result_codec = codec
    if not weights:
        weights = [1] * peer_count
    if judges is not None:
        for judge in judges.values():
            judge.begin(round_number // sweep_rounds, Training())

    mean_F = np.empty_like(x_MF[0])
    residuals_MF = tuple(np.zeros_like(x_F) for x_F in x_MF)
    peers_by_chunk: list[float] = []
    for chunk in range(grid.chunks):
        bounds = grid.bounds(chunk)
        owner = (chunk + round_number) % peer_count

        # Reduce-scatter: the owner gets the quantised parts of its chunk, and averages in float32 (reduce/owner.py).
        parts = {
            peer: codec.encode(x_F[bounds], residuals_MF[peer][bounds])
            for peer, x_F in enumerate(x_MF)
            if peer != owner
        }
        own_n = x_MF[owner][bounds]
        if judges is None:
            mean_n = _plain_mean(codec, parts, owner, own_n, weights)
            # The owner's residual enters the next mean only with the owner's share, so it is scaled up to match.
            error_factor = sum(weights) / weights[owner]
            counted_weights = weights
        else:
            names = list(judges)
            updates = GuardedSum(codec, judges[names[owner]], sum(weights), own_n.size, bounds_claims=bounds_claims)
            mean_n, error_factor, counted_weights = _guarded_mean(updates, parts, owner, own_n, weights, names)
        peers_by_chunk.append(effective_peers(counted_weights))

        # All-gather: the mean is quantised only once, so all peers decode the same bits.
        error_n = residuals_MF[owner][bounds]
        result = result_codec.encode(mean_n, error_n)
        result_codec.decode_into(result, mean_F[bounds])
        scale_error(error_n, error_factor)
    return Reduced(mean_F, residuals_MF, tuple(peers_by_chunk))


def _plain_mean(codec: Codec, parts: Mapping[int, Buffer], owner: int, own_n: Vector, weights: Sequence[int]) -> Vector:
    """Return the weighted mean of an owner's own part and the other peers' encoded parts."""
    sum_n = np.float32(weights[owner]) * own_n
    for peer, data in parts.items():
        codec.accumulate(data, own_n.size, weights[peer], sum_n)
    return np.divide(sum_n, np.float32(sum(weights)), out=sum_n)


def _guarded_mean(
    updates: GuardedSum,
    parts: Mapping[int, Buffer],
    owner: int,
    own_n: Vector,
    weights: Sequence[int],
    names: Sequence[PeerId],
) -> tuple[Vector, float, Sequence[int]]:
    """Return an owner's guarded mean, the factor for that mean's error in its residual, and the weights that count."""
    updates.add_own(names[owner], own_n, weights[owner])
    for peer, data in parts.items():
        updates.add_part(names[peer], data, weights[peer])

    merged = updates.merge()
    counted_weights = [weight for name, weight in zip(names, weights, strict=True) if name not in merged.left_out]
    error_factor = sum(counted_weights) / (weights[owner] * merged.own_factor) if merged.own_factor else 0.0
    return merged.values_n, error_factor, counted_weights
