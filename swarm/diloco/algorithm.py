"""Streaming DiLoCo with a quantised all-reduce and error feedback, from top to bottom, with all peers in one process.

A swarm in one region computes the same numbers, up to rounding. Each step names the file that does it in a real peer.
The DHT, Paxos, the ledger and the sandbox are left out, since they change no number. `tapestry bench scaling` and
`bench curves` train with this file, and tests/simulated/test_diloco.py compares real nodes with it.

    DiLoCo             arXiv 2311.08105   many inner steps, then one Nesterov step on the mean pseudo-gradient
    Streaming DiLoCo   arXiv 2501.18512   one fragment a round, and inner steps while it travels
    error feedback     arXiv 1901.09847   the error of quantising goes into the next round
    MuLoCo             arXiv 2505.23725   DiLoCo with two bits a parameter and error feedback

Unlike in Streaming DiLoCo, fragments are cut by chunks, not by layers. A late result is not blended with a peer's
weights: the peer's newer steps stay whole on top of it.

Shapes: N elements of the model, F of a fragment, n of a chunk; M peers, V state vectors of the outer optimizer.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction

import numpy as np
import torch

from swarm.chain.run import Run
from swarm.chain.schedule import next_step
from swarm.charter.manifest import Training
from swarm.identity.peer_id import PeerId
from swarm.reduce.delivery import scale_error
from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.judge import Judge
from swarm.vector.codec_base import Codec
from swarm.vector.grid import Buffer, Grid, Vector
from swarm.vector.outer import OuterStep
from swarm.vector.weights import effective_peers


class Replica:
    """One peer's copy of the model."""

    def __init__(self, name: str, weights_N: torch.Tensor, speed: Fraction = Fraction(1)) -> None:
        """`weights_N` is the memory of the model's parameters, and holds the first base.

        A peer of speed 1 makes the charter's `round_steps` in a round.
        """
        self.name, self.speed, self._weights_N = PeerId(name), speed, weights_N
        self.progress = Fraction(0)
        """The share of its next inner step that this peer has computed."""
        self.tokens = 0
        """Of the inner steps since its last offer."""
        self.scale = 1.0
        """The factor for its pseudo-gradients: above 1 if it makes far fewer steps than others."""
        self.start_N = self.weights()
        """The weights from which the next pseudo-gradient is measured."""
        self.residual_N = np.zeros_like(self.start_N)
        self.judge = Judge()

    def weights(self) -> Vector:
        """A copy of the model's weights, [N]."""
        return self._weights_N.detach().to("cpu", copy=True).numpy()

    def load(self, weights_N: Vector) -> None:
        self._weights_N.detach().copy_(torch.from_numpy(weights_N))


@dataclass(kw_only=True)
class DiLoCo:
    """A run. Call `round` for every round, and `outer_step` at the end for a mean that is still on its way."""

    run: Run
    """The charter, with its fragments, weights, codecs, guards and outer rule. The papers' H is its `inner_steps`."""
    base_N: Vector
    """The Shared Base, which the papers call the global parameters. It changes in place."""
    replicas: Sequence[Replica]
    inner_step: Callable[[int, Sequence[Replica]], None]
    """Gets the round and some peers. Each makes one optimizer step on its own data. Moments are never reset."""
    delay_steps: int = 0
    """Inner steps that are made while a mean travels, at most `round_steps`; 0 if trainers wait."""

    def __post_init__(self) -> None:
        self._momentum_VN = self.run.rule.zero_state(self.base_N.size)
        self._on_its_way: tuple[int, Reduced, list[int]] | None = None
        self.step: OuterStep | None = None
        """The latest one of an adaptive schedule. Inner optimizers follow it (diloco/hyperparameters.py)."""

    def round(self, number: int, present: Sequence[Replica]) -> None:
        """One round of the peers that are present. Rounds count from 1."""
        run = self.run
        # A peer that is away loses the steps that it has not offered yet. It comes back on the current base.
        for replica in self.replicas:
            if replica not in present:
                replica.start_N[:] = self.base_N
                replica.load(self.base_N)

        # 1. Inner steps, with no communication (diloco/optimizer.py). The last round's mean arrives among them.
        for step in range(1, run.charter.training.round_steps + 1):
            self._train(number, present)
            if step == self.delay_steps:
                self.outer_step()

        # 2. Each peer that has ended a step in this round offers its pseudo-gradient of the round's fragment.
        givers, where_F = [replica for replica in present if replica.tokens], self._elements(number)
        if not givers:
            return
        x_MF = [self.offer(number, replica, where_F) for replica in givers]

        # 3. The roster weighs an offer by the peer's tokens of this one round (chain/roster.py).
        tokens = [replica.tokens for replica in givers]
        weights = run.weights(tokens, [replica.name for replica in givers])

        # 4. The all-reduce gives every peer the same weighted mean (reduce/reduction.py).
        judges = {replica.name: replica.judge for replica in givers} if run.is_guarded else None
        grid, sweep_rounds = run.of_round(number).grid, run.fragments.sweep_rounds
        reduced = all_reduce(grid, run.codec, x_MF, number, judges, run.result_codec, weights, sweep_rounds)

        # 5. Real peers now vote (round/round.py). Only a committed round changes residuals (round/aggregation.py).
        for replica, residual_F in zip(givers, reduced.residuals_MF, strict=True):
            replica.scale = run.update_scale(replica.tokens, max(tokens))
            replica.residual_N[where_F], replica.tokens = residual_F, 0

        # 6. The outer step: at once, or among the next inner steps.
        self._on_its_way = number, reduced, tokens
        if not self.delay_steps:
            self.outer_step()

    def _train(self, number: int, present: Sequence[Replica]) -> None:
        """The time of one step at speed 1. A step that does not end in a round counts in the next one."""
        training = self.run.charter.training
        for replica in present:
            replica.progress += replica.speed
        while ending := [replica for replica in present if replica.progress >= 1]:
            self.inner_step(number, ending)
            for replica in ending:
                replica.progress -= 1
                replica.tokens += training.batch_size * training.sequence_length

    def offer(self, number: int, replica: Replica, where_F: np.ndarray) -> Vector:
        """A peer's pseudo-gradient (diloco/inner_steps.py) with error feedback (node/training/updates.py), [F]."""
        weights_F = replica.weights()[where_F]
        pseudo_gradient_F = replica.start_N[where_F] - weights_F
        replica.start_N[where_F] = weights_F  # so that no inner step counts twice
        return np.float32(replica.scale) * pseudo_gradient_F + replica.residual_N[where_F]

    def outer_step(self) -> None:
        """Takes the mean as a gradient g of the Shared Base (storage/head.py), and puts every peer on the new base."""
        if self._on_its_way is None:
            return
        (number, reduced, tokens), self._on_its_way = self._on_its_way, None
        if self.run.is_adaptive:  # more peers and a longer run get more momentum (chain/schedule.py)
            self.step = next_step(self.run, self.step, number, max(reduced.peers), tokens)
        rule, fragments = self.run.rule, self.run.fragments
        count = (number - 1) // fragments.count + 1
        for (there, here), peers in zip(fragments.places(fragments.of_round(number)), reduced.peers, strict=True):
            # Nesterov (vector/outer.py):  m = momentum * m + g;  base -= lr * (g + fade * weight * m)
            momentum_Vn = tuple(m_N[there] for m_N in self._momentum_VN)
            rule.step(self.base_N[there], momentum_Vn, reduced.mean_F[here], count, peers=peers, scheduled=self.step)
        where_F = self._elements(number)
        for replica in self.replicas:
            weights_N = replica.weights()
            meanwhile_F = weights_N[where_F] - replica.start_N[where_F]  # zero if the peer has waited
            weights_N[where_F] = self.base_N[where_F] + meanwhile_F
            replica.start_N[where_F] = self.base_N[where_F]
            replica.load(weights_N)

    def _elements(self, number: int) -> np.ndarray:
        """Indices of the elements that a round averages, [F]."""
        chunks = self.run.fragments.places(self.run.fragments.of_round(number))
        return np.concatenate([np.arange(there.start, there.stop) for there, _ in chunks])


@dataclass(frozen=True)
class Reduced:
    """The outcome of an all-reduce."""

    mean_F: Vector
    """The result, as every peer decodes it."""
    residuals_MF: tuple[Vector, ...]
    """The error of quantising that each peer carries into its next offer."""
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
) -> Reduced:
    """The weighted mean of the updates: through `codec` to a chunk's owner, through `result_codec` on the way back.

    Without `result_codec`, results have the codec of updates. Without `weights`, all updates weigh the same.

    `judges` are the guards' memories of the peers, in the order of `x_MF`; None: owners have no guards.

    An owner's own part is counted exactly, since it is not sent. The owner's residual takes the error of quantising the
    mean. Ownership moves on by one peer with every chunk and with every round.
    """
    peers, of_results = len(x_MF), result_codec or codec
    weights = weights or [1] * peers
    mean_F = np.empty_like(x_MF[0])
    residuals_MF = tuple(np.zeros_like(x_F) for x_F in x_MF)
    in_means: list[float] = []
    for judge in (judges or {}).values():
        judge.begin(round_number // sweep_rounds, Training())
    for chunk in range(grid.chunks):
        bounds, length = grid.bounds(chunk), grid.length(chunk)
        owner = (chunk + round_number) % peers
        # Reduce-scatter: the owner gets the quantised parts of its chunk, and averages in float32 (reduce/owner.py).
        parts = [
            b"" if peer == owner else codec.encode(x_F[bounds], residuals_MF[peer][bounds])
            for peer, x_F in enumerate(x_MF)
        ]
        if judges is None:
            sum_n, share = np.float32(weights[owner]) * x_MF[owner][bounds], sum(weights) / weights[owner]
            counted = weights
            for data, weight in zip(parts, weights, strict=True):
                if data:
                    codec.accumulate(data, length, weight, sum_n)
            np.divide(sum_n, np.float32(sum(weights)), out=sum_n)
        else:
            sum_n, share, counted = _guarded(codec, parts, x_MF[owner][bounds], judges, weights)
        in_means.append(effective_peers(counted))
        # All-gather: the mean is quantised one time, so all peers decode the same bits.
        lost_n = residuals_MF[owner][bounds]
        of_results.decode_into(of_results.encode(sum_n, lost_n), mean_F[bounds])
        scale_error(lost_n, share)
    return Reduced(mean_F, residuals_MF, tuple(in_means))


def _guarded(
    codec: Codec, parts: Sequence[Buffer], own_n: Vector, judges: Mapping[PeerId, Judge], weights: Sequence[int]
) -> tuple[Vector, float, Sequence[int]]:
    """The mean of an owner with guards, the factor by which its residual takes the mean's error, and the weights in it.

    The owner's own part is the empty one.
    """
    weight_of = dict(zip(judges, weights, strict=True))
    owner = list(judges)[parts.index(b"")]
    updates = GuardedSum(codec, judges[owner], sum(weights), np.empty_like(own_n))
    updates.add_own(owner, own_n, weight_of[owner])
    for name, data in zip(judges, parts, strict=True):
        if name != owner:
            updates.add_part(name, data, weight_of[name])
    merged = updates.merge()
    counted = [weight for name, weight in weight_of.items() if name not in merged.left_out]
    share = sum(counted) / (weight_of[owner] * merged.own_factor) if merged.own_factor else 0.0
    return merged.values_n, share, counted
