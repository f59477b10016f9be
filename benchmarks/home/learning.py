"""Real updates for the rough run: each PC trains a tiny transformer on Python's manual, and some do it wrongly.

The model's weights are the simulation's vector, so guards and codecs get real gradients under Muon and AdamW. A
broken PC claims text like a sound one, and its fault spoils the audits that it makes for others.

Shapes: N elements of the vector, F of a fragment, S steps, B sequences, L tokens, D the model's width, H heads.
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

_VOCABULARY, _WIDTH, _HIDDEN, _HEADS, _LENGTH, _BATCH = 64, 64, 352, 4, 32, 4
_LAYER = (3 * _WIDTH, _WIDTH), (_WIDTH, _WIDTH), (_HIDDEN, _WIDTH), (_WIDTH, _HIDDEN)
_SHAPES = (_VOCABULARY, _WIDTH), *_LAYER, *_LAYER, (_VOCABULARY, _WIDTH)
_SIZES = [rows * columns for rows, columns in _SHAPES]
PARAMETERS = sum(_SIZES)
_REAL_STEPS, _MAX_STEPS = 8, 16
"""A step here stands for so many real ones, or for more if an update would take too many."""
_CHECK_SLOWDOWN = 1.25
"""Assumed time of a sequence in an audit, over that of one in a step."""
_IDLE_CLAIMS = 16
"""An idle PC claims this many times the tokens of its GPU: the most that a guarded run weighs."""
_WORDS = " ".join(reference_pages()).upper().split()
_TEXT = np.frombuffer(" ".join(_WORDS).encode(), np.uint8) % _VOCABULARY
_APART_LL = torch.arange(_LENGTH) - torch.arange(_LENGTH)[:, None]
_ALIBI_HLL = (_APART_LL * 0.4 ** torch.arange(_HEADS)[:, None, None]).masked_fill(_APART_LL > 0, -math.inf)


class Text:
    """For examiners: one long shard that repeats the manual, so that a claim can list its real number of places."""

    def shard_bytes(self, corpus: str, shard: int) -> int:
        return _TEXT.size * MAX_CLAIMED

    def read_shard(self, corpus: str, shard: int, start: int, count: int) -> bytes:
        return _TEXT.take(start + np.arange(_LENGTH + 1), mode="wrap").tobytes().ljust(count)


def starts(host: int, round_number: int, real_steps: int) -> NDArray[np.int64]:
    """[S, B]: where the sequences of a PC's round begin."""
    steps = min(_MAX_STEPS, math.ceil(real_steps / _REAL_STEPS))
    return np.random.default_rng((host, round_number)).integers(_TEXT.size - _LENGTH, size=(steps, _BATCH))


def batches(host: int, round_number: int, real_steps: int) -> Tensor:
    """The text that a PC claims for a round, [S, B, L + 1]."""
    return torch.as_tensor(_TEXT[starts(host, round_number, real_steps)[..., None] + np.arange(_LENGTH + 1)]).long()


def loss(weights_N: Tensor, tokens_BL: Tensor) -> Tensor:
    def normed(x_BLD: Tensor, matrix: Tensor) -> Tensor:
        return functional.layer_norm(x_BLD, (_WIDTH,)) @ matrix.mT

    embedding, *hidden, head = _matrices(weights_N)
    x_BLD = functional.one_hot(tokens_BL[:, :-1], _VOCABULARY).float() @ embedding
    for qkv, out, up, down in (hidden[:4], hidden[4:]):
        q, k, v = normed(x_BLD, qkv).view(len(x_BLD), _LENGTH, 3, _HEADS, -1).permute(2, 0, 3, 1, 4)
        x_BLD = x_BLD + functional.scaled_dot_product_attention(q, k, v, _ALIBI_HLL).transpose(1, 2).flatten(2) @ out.mT
        x_BLD = x_BLD + normed(x_BLD, up).relu() @ down.mT
    return functional.cross_entropy(normed(x_BLD, head).flatten(0, 1), tokens_BL[:, 1:].flatten())


def gradient(weights_N: Tensor, tokens_BL: Tensor) -> Tensor:
    """With a row of weights for each sequence, a row for each sequence."""
    weights_N = weights_N.detach().requires_grad_()
    return torch.autograd.grad(loss(weights_N, tokens_BL), weights_N)[0]


def _matrices(vector_N: Tensor) -> list[Tensor]:
    parts = torch.split(vector_N[..., :PARAMETERS], _SIZES, -1)
    return [part.unflatten(-1, shape) for part, shape in zip(parts, _SHAPES, strict=True)]


class Learner:
    """The `trainer.Updates` and the `CheckedTrainer` of one PC's process."""

    def __init__(self, run: Run, conduct: Conduct, number: int, host: Host) -> None:
        torch.set_num_threads(1)  # more threads only wait for each other at this size
        self._run, self._conduct, self._number, self._host = run, conduct, number, host
        self._weights_N, self._gradient_N = torch.zeros(run.grid.elements), torch.zeros(run.grid.elements)
        self._unsent_N = np.zeros(run.grid.elements, np.float32)
        self._sent: dict[int, Vector] = {}
        """The last update of each fragment."""
        self._steps: dict[int, int] = {}
        self._audit: SpotCheck | None = None
        self._cosines, self._passes_left = wire.Cosines(), 0.0
        self._noise = torch.Generator().manual_seed(number)
        embedding, *hidden, head = matrices = _matrices(self._weights_N)
        for matrix, its_gradient in zip(matrices, _matrices(self._gradient_N), strict=True):
            matrix.grad = its_gradient
        recipe, decay = run.charter.training.recipe, run.charter.training.inner_weight_decay
        self._optimizers: list[Any] = [
            Muon(hidden, lr=0.0, weight_decay=decay, dtype=torch.float32, momentum=recipe.muon_momentum),
            torch.optim.AdamW((embedding, head), 0.0, (recipe.beta1, recipe.beta2), weight_decay=decay, fused=True),
        ]

    @property
    def _fault(self) -> str:
        return self._host.fault if monotonic_s() >= self._host.trouble_from_s else ""

    def claim(self, round_number: int) -> wire.Claim:
        steps = self._steps.get(round_number, 0)
        count = steps * self._run.charter.training.batch_size * (_IDLE_CLAIMS if self._fault == "idle" else 1)
        places = np.resize(starts(self._number, round_number, steps), count := min(count, MAX_CLAIMED))
        read = wire.Sequences(TEXT.digest, 0, 1, tuple((places + _TEXT.size * np.arange(count)).tolist()))
        return wire.Claim((read,), can_audit=True)

    def give(self, audit: SpotCheck) -> None:
        self._audit, self._passes_left = audit, len(audit.sequences)

    def cosines(self) -> wire.Cosines:
        return self._cosines

    def check_beside(self, steps: int, step_s: float) -> float:
        if (audit := self._audit) is None:
            return 0.0
        training = self._run.charter.training
        pass_s = _CHECK_SLOWDOWN * step_s / training.batch_size
        if passes := min(self._passes_left, steps * training.batch_size / 2):
            self._passes_left -= passes
            self._conduct.spot_check_tokens += round(_CHECK_SLOWDOWN * passes * training.sequence_length)
            return passes * pass_s
        directions_Pn = np.stack([_levelled(update_n) for update_n in audit.updates(self._run)])
        places, rows = audit.places(self._run), list[tuple[float, ...]]()
        for tokens_BL in torch.tensor([list(data[: _LENGTH + 1]) for data in audit.sequences]).split(2 * _BATCH):
            gradients_BN = np.asarray(self._gradient(self._weights_N.expand(len(tokens_BL), -1), tokens_BL))
            for gradient_n in np.hstack([gradients_BN[:, at] for at in places]):
                rows.append(tuple((directions_Pn @ _levelled(gradient_n)).clip(-1, 1).tolist()))
        self._audit, self._cosines = None, wire.Cosines(audit.opened.id, tuple(rows), len(rows) * pass_s)
        return 0.0

    def _gradient(self, weights_N: Tensor, tokens_BL: Tensor) -> Tensor:
        if self._fault == "noise":
            return torch.empty(weights_N.shape).normal_(std=0.01, generator=self._noise)
        if self._fault == "idle":  # weight decay still moves its weights, so its own node notices nothing
            return torch.zeros(weights_N.shape)
        return gradient(weights_N, tokens_BL)

    def drop_steps(self) -> None:
        self._unsent_N[:] = 0

    def make(self, round_number: int, base_N: Vector, steps: int) -> tuple[Vector, int]:
        fragment = self._run.fragments.of_round(round_number)
        fault, self._steps[round_number] = self._fault, steps
        if fault == "repeats" and fragment in self._sent:
            self._conduct.broke(self._number, round_number)
            return self._sent[fragment].copy(), steps
        if fault in ("noise", "idle") and steps:
            self._conduct.broke(self._number, round_number)
        self._weights_N.copy_(torch.as_tensor(base_N - self._unsent_N))
        self._train(batches(self._number, round_number, steps), steps)
        self._unsent_N = base_N - np.asarray(self._weights_N)
        update_F = self._sent[fragment] = np.empty(self._run.fragments.grid(fragment).elements, np.float32)
        for there, here in self._run.fragments.places(fragment):
            update_F[here], self._unsent_N[there] = self._unsent_N[there], 0
        return update_F.copy(), steps * (_IDLE_CLAIMS if fault == "idle" else 1)

    def _train(self, tokens_SBL: Tensor, real_steps: int) -> None:
        training = self._run.charter.training
        steps_so_far = self._conduct.tokens / (training.batch_size * training.sequence_length) + real_steps
        rate = training.inner_lr * min(1.0, steps_so_far / max(1, training.recipe.warmup_steps))
        for tokens_BL in tokens_SBL:
            self._gradient_N.copy_(self._gradient(self._weights_N, tokens_BL))
            for optimizer in self._optimizers:
                # An update grows with about the root of its steps.
                optimizer.param_groups[0]["lr"] = rate * math.sqrt(real_steps / len(tokens_SBL))
                optimizer.step()


def _levelled(values_n: Vector) -> Vector:
    """At length 1, with blocks of equal length: a cheap stand-in for the whitening of `peers.training.spot_checks`."""
    blocks = values_n.reshape(-1, 128)
    lengths = np.sqrt(np.einsum("ij,ij->i", blocks, blocks))[:, None]
    return np.divide(blocks, np.where(lengths, lengths * np.float32(np.count_nonzero(lengths) ** 0.5), 1)).ravel()
