"""Defines the small models, optimizers and schedules of the lab's training loops. Their tokens are ASCII characters.

Shapes: B sequences of L tokens, D channels, V tokens in the vocabulary.
"""

import math
from typing import Literal

import torch
from torch import Tensor, nn
from torch.nn import functional

LENGTH = 32
_VOCABULARY = 128
_WIDTH = 48
_HEADS = 4
_KERNEL = 4
_WARM_UP_SHARE = 0.2
"""nanoGPT warms up for 100 steps, and each of four peers makes 500."""

Network = Literal["transformer", "convolutional"]
Optimizer = Literal["adamw", "adamw without momentum", "sgd"]
Schedule = Literal["cosine", "linear", "constant", "late decay", "one cycle"]


class _Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.attention_norm = nn.LayerNorm(_WIDTH)
        self.query_key_value = nn.Linear(_WIDTH, 3 * _WIDTH)
        self.projection = nn.Linear(_WIDTH, _WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(_WIDTH), nn.Linear(_WIDTH, 4 * _WIDTH), nn.GELU(), nn.Linear(4 * _WIDTH, _WIDTH)
        )

    def forward(self, x_BLD: Tensor) -> Tensor:
        stacked = self.query_key_value(self.attention_norm(x_BLD)).unflatten(-1, (3, _HEADS, -1))
        query, key, value = stacked.permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x_BLD = x_BLD + self.projection(attended.transpose(1, 2).flatten(2))
        return x_BLD + self.mlp(x_BLD)


class _Transformer(nn.Module):
    """GPT-2's architecture and initialisation, with two layers."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(_VOCABULARY, _WIDTH)
        self.positions = nn.Embedding(LENGTH, _WIDTH)
        self.layers = nn.Sequential(_Block(), _Block(), nn.LayerNorm(_WIDTH))
        for parameter in self.parameters():
            if parameter.ndim > 1:
                nn.init.normal_(parameter, std=0.02)

    def forward(self, tokens_BL: Tensor) -> Tensor:
        return self.layers(self.tokens(tokens_BL) + self.positions.weight) @ self.tokens.weight.T


class _Convolutional(nn.Module):
    """Two causal convolutions."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(_VOCABULARY, _WIDTH)
        self.layers = nn.ModuleList(nn.Conv1d(_WIDTH, _WIDTH, _KERNEL) for _ in range(2))
        self.head = nn.Linear(_WIDTH, _VOCABULARY)

    def forward(self, tokens_BL: Tensor) -> Tensor:
        x_BDL = self.tokens(tokens_BL).transpose(1, 2)
        for layer in self.layers:
            x_BDL = x_BDL + layer(functional.pad(x_BDL, (_KERNEL - 1, 0))).relu()
        return self.head(x_BDL.transpose(1, 2))


def new_model(network: Network) -> nn.Module:
    return _Transformer() if network == "transformer" else _Convolutional()


def mean_loss(model: nn.Module, tokens_BL: Tensor) -> Tensor:
    logits_BLV = model(tokens_BL[:, :-1])
    return functional.cross_entropy(logits_BLV.flatten(0, 1), tokens_BL[:, 1:].flatten())


def new_optimizer(kind: Optimizer, model: nn.Module, rate: float) -> torch.optim.Optimizer:
    if kind == "sgd":
        return torch.optim.SGD(model.parameters(), rate, momentum=0.9, weight_decay=1e-4)
    matrices = [parameter for parameter in model.parameters() if parameter.ndim > 1]
    vectors = [parameter for parameter in model.parameters() if parameter.ndim == 1]
    groups = [{"params": matrices, "weight_decay": 0.1}, {"params": vectors, "weight_decay": 0.0}]
    beta1 = 0.9 if kind == "adamw" else 0.0
    return torch.optim.AdamW(groups, rate, betas=(beta1, 0.99), fused=True)


def new_scheduler(kind: Schedule, optimizer: torch.optim.Optimizer, steps: int) -> torch.optim.lr_scheduler.LRScheduler:
    if kind == "one cycle":  # This also sets the momentum in every step.
        return torch.optim.lr_scheduler.OneCycleLR(optimizer, optimizer.defaults["lr"], total_steps=steps + 1)
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: _share_of_rate(kind, step / steps))


def _share_of_rate(kind: Schedule, progress: float) -> float:
    match kind:
        case "cosine" if progress < _WARM_UP_SHARE:
            return progress / _WARM_UP_SHARE
        case "cosine":  # nanoGPT's, which ends at a tenth of the rate
            decayed = (progress - _WARM_UP_SHARE) / (1 - _WARM_UP_SHARE)
            return 0.55 + 0.45 * math.cos(math.pi * decayed)
        case "linear":  # the default of Hugging Face's Trainer, without a warm-up
            return 1 - progress
        case "late decay":  # warm-up, stable, decay
            return min(progress / 0.1, 1.0, (1 - progress) / 0.2)
        case _:
            return 1.0
