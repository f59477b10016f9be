"""Makes real updates for a simulation with broken PCs (`--rough`): each PC trains a tiny model on Python's manual.

The model's weights are the simulation's vector, so the guards and codecs see real gradients under Muon and AdamW.

A PC's *claim* lists the sequences that it says it has trained on. In a *spot check*, another PC computes the gradients
of some of them, and measures their cosines with the update. A broken PC claims text just like a healthy one, and its
fault also spoils the spot checks that it makes for others. The faults are:

    noise     its gradients are random
    repeats   it sends its last update again
    idle      its gradients are zero, and it claims more tokens than it could have trained on

Shapes: N elements of the vector, F of a fragment, n of the chunks under a spot check, P updates under check, S steps,
B sequences, L tokens, D the model's width, H heads.
"""

import math
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional

from benchmarks.home.charters import TEXT
from benchmarks.home.conduct import Conduct
from benchmarks.home.day import Host
from benchmarks.python_reference import reference_pages
from peers.training.muon import Muon
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.net import wire
from swarm.node.spot_checks.trainer_side import MAX_CLAIMED, SpotCheck
from swarm.vector.grid import Vector

_VOCABULARY = 64
_WIDTH = 64
_HIDDEN = 352
_HEADS = 4
_LENGTH = 32
_BATCH = 4
_LAYER_SHAPES = ((3 * _WIDTH, _WIDTH), (_WIDTH, _WIDTH), (_HIDDEN, _WIDTH), (_WIDTH, _HIDDEN))
"""The matrices of one layer: the attention's input and output, and the MLP's input and output."""
_SHAPES = ((_VOCABULARY, _WIDTH), *_LAYER_SHAPES, *_LAYER_SHAPES, (_VOCABULARY, _WIDTH))
"""The embedding, two layers, and the output head."""
_SIZES = [rows * columns for rows, columns in _SHAPES]
PARAMETERS = sum(_SIZES)
_REAL_STEPS_PER_STEP = 8
"""Each step of the tiny model stands for this many real ones, or for more if an update would exceed `_MAX_STEPS`."""
_MAX_STEPS = 16
_CHECK_SLOWDOWN = 1.25
"""The assumed time of a sequence in a spot check, relative to one in a training step."""
_IDLE_CLAIM_FACTOR = 16
"""An idle PC claims this many times the tokens of its GPU, which is the most that a guarded run accepts."""
_WORDS = " ".join(reference_pages()).upper().split()
_TEXT = np.frombuffer(" ".join(_WORDS).encode(), np.uint8) % _VOCABULARY
_DISTANCE_LL = torch.arange(_LENGTH) - torch.arange(_LENGTH)[:, None]
_ALIBI_HLL = (_DISTANCE_LL * 0.4 ** torch.arange(_HEADS)[:, None, None]).masked_fill(_DISTANCE_LL > 0, -math.inf)
"""The causal attention mask with ALiBi's linear biases, which replace position embeddings."""


class Text:
    """The corpus that spot checks read: one shard that repeats the manual, long enough for a claim of real size."""

    def shard_bytes(self, corpus: str, shard: int) -> int:
        return _TEXT.size * MAX_CLAIMED

    def read_shard(self, corpus: str, shard: int, start: int, count: int) -> bytes:
        return _TEXT.take(start + np.arange(_LENGTH + 1), mode="wrap").tobytes().ljust(count)


def starts(host: int, round_number: int, real_steps: int) -> NDArray[np.int64]:
    """Return the positions in the text at which the sequences of a PC's round begin, with shape [S, B]."""
    steps = min(_MAX_STEPS, math.ceil(real_steps / _REAL_STEPS_PER_STEP))
    return np.random.default_rng((host, round_number)).integers(_TEXT.size - _LENGTH, size=(steps, _BATCH))


def batches(host: int, round_number: int, real_steps: int) -> Tensor:
    """Return the tokens that a PC claims for a round, with shape [S, B, L + 1]."""
    positions_SBL = starts(host, round_number, real_steps)[..., None] + np.arange(_LENGTH + 1)
    return torch.as_tensor(_TEXT[positions_SBL]).long()


def loss(weights_N: Tensor, tokens_BL: Tensor) -> Tensor:
    """Return the next-token loss of a two-layer transformer whose weights are one flat vector."""

    def norm_and_project(x_BLD: Tensor, matrix: Tensor) -> Tensor:
        return functional.layer_norm(x_BLD, (_WIDTH,)) @ matrix.mT

    embedding, *hidden, head = _matrices(weights_N)
    x_BLD = functional.one_hot(tokens_BL[:, :-1], _VOCABULARY).float() @ embedding
    for qkv, out, up, down in (hidden[:4], hidden[4:]):
        q, k, v = norm_and_project(x_BLD, qkv).view(len(x_BLD), _LENGTH, 3, _HEADS, -1).permute(2, 0, 3, 1, 4)
        attended_BLD = functional.scaled_dot_product_attention(q, k, v, _ALIBI_HLL).transpose(1, 2).flatten(2)
        x_BLD = x_BLD + attended_BLD @ out.mT
        x_BLD = x_BLD + norm_and_project(x_BLD, up).relu() @ down.mT
    logits = norm_and_project(x_BLD, head)
    return functional.cross_entropy(logits.flatten(0, 1), tokens_BL[:, 1:].flatten())


def gradient(weights_N: Tensor, tokens_BL: Tensor) -> Tensor:
    """Return the loss's gradient. Given one row of weights for each sequence, it returns one gradient for each."""
    weights_N = weights_N.detach().requires_grad_()
    return torch.autograd.grad(loss(weights_N, tokens_BL), weights_N)[0]


def _matrices(vector_N: Tensor) -> list[Tensor]:
    """Return views of the model's matrices in a flat vector."""
    parts = torch.split(vector_N[..., :PARAMETERS], _SIZES, -1)
    return [part.unflatten(-1, shape) for part, shape in zip(parts, _SHAPES, strict=True)]


class Learner:
    """Trains the tiny model for one PC. It supplies that PC's updates, and makes the spot checks that it is given."""

    def __init__(self, run: Run, conduct: Conduct, number: int, host: Host) -> None:
        torch.set_num_threads(1)  # more threads only wait for each other at this size
        self._run = run
        self._conduct = conduct
        self._number = number
        self._host = host
        self._weights_N = torch.zeros(run.grid.elements)
        self._gradient_N = torch.zeros(run.grid.elements)
        self._unsent_N = np.zeros(run.grid.elements, np.float32)
        """The local progress on fragments whose round has not come yet."""
        self._last_updates: dict[int, Vector] = {}
        """The last update of each fragment, which a PC with the fault "repeats" sends again."""
        self._steps_by_round: dict[int, int] = {}
        self._spot_check: SpotCheck | None = None
        self._passes_left = 0.0
        """The sequences of the current spot check whose time has not been spent yet."""
        self._cosines = wire.Cosines()
        """The result of the last spot check."""
        self._noise = torch.Generator().manual_seed(number)

        matrices = _matrices(self._weights_N)
        for matrix, matrix_gradient in zip(matrices, _matrices(self._gradient_N), strict=True):
            matrix.grad = matrix_gradient
        embedding, *hidden, head = matrices
        recipe = run.charter.training.recipe
        decay = run.charter.training.inner_weight_decay
        self._optimizers: list[Any] = [
            Muon(hidden, lr=0.0, weight_decay=decay, dtype=torch.float32, momentum=recipe.muon_momentum),
            torch.optim.AdamW((embedding, head), 0.0, (recipe.beta1, recipe.beta2), weight_decay=decay, fused=True),
        ]

    @property
    def _fault(self) -> str:
        """The fault that this PC has at the moment, or "" while it is healthy."""
        return self._host.fault if monotonic_s() >= self._host.trouble_from_s else ""

    def _claimed_steps(self, steps: int) -> int:
        return steps * _IDLE_CLAIM_FACTOR if self._fault == "idle" else steps

    def claim(self, round_number: int) -> wire.Claim:
        """List the sequences that this PC claims to have trained on in a round."""
        steps = self._steps_by_round.get(round_number, 0)
        count = min(self._claimed_steps(steps) * self._run.charter.training.batch_size, MAX_CLAIMED)
        # A real claim lists distinct positions, so each sequence refers to another repetition of the text.
        positions = np.resize(starts(self._number, round_number, steps), count) + _TEXT.size * np.arange(count)
        sequences = wire.Sequences(TEXT.digest, 0, 1, tuple(positions.tolist()))
        return wire.Claim((sequences,), can_audit=True)

    def give(self, spot_check: SpotCheck) -> None:
        """Accept a spot check, to be made alongside the next steps."""
        self._spot_check = spot_check
        self._passes_left = len(spot_check.sequences)

    def cosines(self) -> wire.Cosines:
        return self._cosines

    def work_on_spot_check(self, steps: int, step_s: float) -> float:
        """Spend time on the current spot check alongside `steps` steps, and return the seconds that this takes."""
        spot_check = self._spot_check
        if spot_check is None:
            return 0.0

        # First let the time of the real model's passes go by, and then compute the whole result at once.
        training = self._run.charter.training
        pass_s = _CHECK_SLOWDOWN * step_s / training.batch_size
        # A pass handles one sequence. The check gets through at most half as many as the training does.
        passes = min(self._passes_left, steps * training.batch_size / 2)
        if passes:
            self._passes_left -= passes
            self._conduct.spot_check_tokens += round(_CHECK_SLOWDOWN * passes * training.sequence_length)
            return passes * pass_s

        rows = self._measure_cosines(spot_check)
        self._cosines = wire.Cosines(spot_check.opened.id, tuple(rows), len(rows) * pass_s)
        self._spot_check = None
        return 0.0

    def _measure_cosines(self, spot_check: SpotCheck) -> list[tuple[float, ...]]:
        """Return for each sequence the cosines between its gradient and the updates under check."""
        directions_Pn = np.stack([_normalise_blocks(update_n) for update_n in spot_check.updates(self._run)])
        places = spot_check.places(self._run)
        all_tokens_BL = torch.tensor([list(data[: _LENGTH + 1]) for data in spot_check.sequences])
        rows: list[tuple[float, ...]] = []
        for tokens_BL in all_tokens_BL.split(2 * _BATCH):
            gradients_BN = np.asarray(self._gradient(self._weights_N.expand(len(tokens_BL), -1), tokens_BL))
            for gradient_n in np.hstack([gradients_BN[:, place] for place in places]):
                cosines_P = directions_Pn @ _normalise_blocks(gradient_n)
                rows.append(tuple(cosines_P.clip(-1, 1).tolist()))
        return rows

    def _gradient(self, weights_N: Tensor, tokens_BL: Tensor) -> Tensor:
        if self._fault == "noise":
            return torch.empty(weights_N.shape).normal_(std=0.01, generator=self._noise)
        if self._fault == "idle":  # weight decay still moves its weights, so its own node notices nothing
            return torch.zeros(weights_N.shape)
        return gradient(weights_N, tokens_BL)

    def drop_steps(self) -> None:
        self._unsent_N[:] = 0

    def make_update(self, round_number: int, base_N: Vector, steps: int) -> tuple[Vector, int]:
        """Train from the base, and return the update of the round's fragment and the steps that the PC claims."""
        fragment = self._run.fragments.of_round(round_number)
        self._steps_by_round[round_number] = steps
        if self._fault == "repeats" and fragment in self._last_updates:
            self._conduct.add_broken_update(self._number, round_number)
            return self._last_updates[fragment].copy(), steps
        if self._fault in ("noise", "idle") and steps:
            self._conduct.add_broken_update(self._number, round_number)

        self._weights_N.copy_(torch.as_tensor(base_N - self._unsent_N))
        self._train(batches(self._number, round_number, steps), steps)
        self._unsent_N = base_N - np.asarray(self._weights_N)

        update_F = np.empty(self._run.fragments.grid(fragment).elements, np.float32)
        for in_vector, in_fragment in self._run.fragments.chunk_slices(fragment):
            update_F[in_fragment] = self._unsent_N[in_vector]
            self._unsent_N[in_vector] = 0
        self._last_updates[fragment] = update_F
        return update_F.copy(), self._claimed_steps(steps)

    def _train(self, tokens_SBL: Tensor, real_steps: int) -> None:
        """Make one step on each batch. Together they stand for `real_steps` steps of the real model."""
        training = self._run.charter.training
        # The warm-up counts the steps of all peers together.
        steps_so_far = self._conduct.tokens / (training.batch_size * training.sequence_length) + real_steps
        rate = training.inner_lr * min(1.0, steps_so_far / max(1, training.recipe.warmup_steps))
        for tokens_BL in tokens_SBL:
            self._gradient_N.copy_(self._gradient(self._weights_N, tokens_BL))
            for optimizer in self._optimizers:
                # An update grows with about the square root of its steps, so fewer steps need a higher rate.
                optimizer.param_groups[0]["lr"] = rate * math.sqrt(real_steps / len(tokens_SBL))
                optimizer.step()


def _normalise_blocks(values_n: Vector) -> Vector:
    """Scale a vector to length 1, with equal length in every non-zero block.

    This is a cheap stand-in for the whitening in `peers.training.spot_checks`.
    """
    blocks = values_n.reshape(-1, 128)
    lengths = np.sqrt(np.einsum("ij,ij->i", blocks, blocks))[:, None]
    divisors = np.where(lengths, lengths * np.float32(np.count_nonzero(lengths) ** 0.5), 1)
    return np.divide(blocks, divisors).ravel()
