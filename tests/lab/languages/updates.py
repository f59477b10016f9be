"""Real updates of a pretrained model, by six peers that train on Debian's fortunes in four languages.

The base moves by the plain mean of all six. So the same updates serve every group and codec, and are computed once.

Shape letters: R rounds, P peers, N elements of the vector, S inner steps, B sequences of a batch, T tokens.
"""

import random
import subprocess
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from peers.models.model import load_vector
from swarm.vector.flatten import gather, named_parameters
from swarm.vector.grid import Vector
from swarm.vector.outer import NesterovRule

MODEL = "EleutherAI/pythia-14m"
LANGUAGES = ("de", "de", "de", "ru", "zh", "en")
ROUNDS = 3
INNER_STEPS = 10
BATCH_SIZE = 2
SEQUENCE_LENGTH = 128
_TEXTS = 600
"""Fortunes for each peer."""


@dataclass(frozen=True)
class Training:
    inner_lr: float
    is_tied: bool = False
    """Whether the model's head serves as its input embedding too. The model was not pretrained that way."""


def updates(training: Training, cache: Path) -> Vector:
    """Return the updates (R, P, N), mapped from a file of 1 GB in `cache`. The first call trains them."""
    path = cache / f"{training.inner_lr:g}-{'tied' if training.is_tied else 'untied'}.npy"
    if not path.exists():
        np.save(cache / "unfinished.npy", _train(training, cache))
        (cache / "unfinished.npy").rename(path)
    return np.asarray(np.load(path, mmap_mode="r"))


def _train(training: Training, cache: Path) -> Vector:
    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    if training.is_tied:
        model.get_input_embeddings().weight = model.get_output_embeddings().weight
    named = named_parameters(model)
    base_N = np.empty(model.num_parameters(), np.float32)
    gather(named, base_N)
    outer = NesterovRule(lr=0.7, momentum=0.9)
    momentum_N = np.zeros_like(base_N)
    inners = [torch.optim.AdamW(model.parameters(), training.inner_lr, weight_decay=0.1, fused=True) for _ in LANGUAGES]
    tokens_PRSBT = [_tokens(peer, cache) for peer in range(len(LANGUAGES))]
    x_RPN = np.empty((ROUNDS, len(LANGUAGES), base_N.size), np.float32)
    for number, x_PN in enumerate(x_RPN):
        for inner, tokens_RSBT, x_N in zip(inners, tokens_PRSBT, x_PN, strict=True):
            load_vector(model, base_N)
            for tokens_BT in tokens_RSBT[number]:
                model(tokens_BT, labels=tokens_BT).loss.backward()
                inner.step()
                inner.zero_grad()
            gather(named, x_N)
            np.subtract(base_N, x_N, out=x_N)
        outer.step(base_N, (momentum_N,), x_PN.mean(axis=0), number + 1)
    return x_RPN


def _tokens(peer: int, cache: Path) -> torch.Tensor:
    """Shape (R, S, B, T). Peers of one language have different texts."""
    language = LANGUAGES[peer]
    texts = fortunes(language, cache)[LANGUAGES[:peer].count(language) * _TEXTS :][:_TEXTS]
    tokens = AutoTokenizer.from_pretrained(MODEL)("\n".join(texts)).input_ids
    shape = torch.Size((ROUNDS, INNER_STEPS, BATCH_SIZE, SEQUENCE_LENGTH))
    return torch.tensor(tokens[: shape.numel()]).view(shape)


def fortunes(language: str, cache: Path) -> list[str]:
    """Return Debian's fortunes of medium length in a language, shuffled. The package is kept in `cache`."""
    package = "fortunes" if language == "en" else f"fortunes-{language}"
    if not (cache / package).exists():
        subprocess.run(["apt-get", "download", package], cwd=cache, check=True)
        subprocess.run(["dpkg", "-x", next(cache.glob(f"{package}_*.deb")), cache / package], check=True)
    files = sorted(file for file in (cache / package / "usr/share/games/fortunes").rglob("*.u8") if file.exists())
    texts = [
        text for file in files for text in file.read_text("utf-8", "ignore").split("\n%\n") if 100 < len(text) < 1500
    ]
    random.Random(0).shuffle(texts)
    return texts
