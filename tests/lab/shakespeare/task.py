"""Defines what all arms have in common: the model, the text, the number of tokens and the score.

The model is transformers' GPT-2 in the shape of nanoGPT's recipe for CPUs. Its tokens are bytes, which for an ASCII
text are characters. Every arm begins from the same weights, because `tapestry found` has no seed. So a seed changes
only the batches, and the keys and timing of real peers.

Shapes: B sequences of L tokens, plus the token to predict; V tokens in the vocabulary.
"""

import json
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional
from transformers import AutoConfig, AutoModelForCausalLM

PEERS = 4
LENGTH = 64
CONFIG = {
    "model_type": "gpt2",
    "vocab_size": 256,
    "n_positions": LENGTH,
    "n_embd": 128,
    "n_layer": 4,
    "n_head": 4,
    "activation_function": "gelu",
    "attn_pdrop": 0.0,
    "embd_pdrop": 0.0,
    "resid_pdrop": 0.0,
    "bos_token_id": None,
    "eos_token_id": None,
}
_SCORED_AT_ONCE = 64


class Task(msgspec.Struct, frozen=True, kw_only=True):
    """The text and length of one training."""

    text: str
    """The path of the text. It contains the text's digest, so that kept results belong to one text."""
    tokens: int
    """The tokens of all peers together."""
    seed: int = 1
    is_trial: bool = False
    """Whether the training serves to choose settings. It then never reads the last tenth of the text."""

    def split(self) -> tuple[bytes, bytes]:
        """Return the text to train on, and the tenth after it, which is scored."""
        text = Path(self.text).read_bytes()
        if self.is_trial:
            text = text[: len(text) * 9 // 10]
        boundary = len(text) * 9 // 10
        return text[:boundary], text[boundary:]

    def steps(self, sequences_per_step: int) -> int:
        """Return the number of steps, if all peers together take this many sequences in each."""
        return max(1, self.tokens // (sequences_per_step * LENGTH))

    def batches(self, peer: int, batch_size: int, peers: int = PEERS) -> Iterator[NDArray[np.int64]]:
        """Yield a peer's batches [B, L+1] without end. All peers together read the text once in each epoch.

        nanoGPT draws with replacement instead, which would put the rivals behind Tapestry's trainers.
        """
        sequences = islice(self._shuffled_sequences(), peer, None, peers)
        while True:
            yield np.stack(list(islice(sequences, batch_size))).astype(np.int64)

    def _shuffled_sequences(self) -> Iterator[NDArray[np.uint8]]:
        """Yield the training text's sequences, which each epoch cuts at other places and puts in another order."""
        text, _ = self.split()
        windows = np.lib.stride_tricks.sliding_window_view(np.frombuffer(text, np.uint8), LENGTH + 1)
        generator = np.random.default_rng(self.seed)
        while True:
            first_cut = generator.integers(LENGTH)
            yield from generator.permutation(windows[first_cut::LENGTH])

    @torch.no_grad()
    def score(self, model: Any) -> float:
        """Return the model's loss on the scored text, in nats per token. Only a last incomplete window is left out."""
        _, text = self.split()
        windows_BL = torch.tensor(list(text)).unfold(0, LENGTH + 1, LENGTH)
        model.eval()
        nats = sum(mean_loss(model, some_bL).item() * len(some_bL) for some_bL in windows_BL.split(_SCORED_AT_ONCE))
        return nats / len(windows_BL)


def new_model() -> Any:
    """Return the model with its initial weights."""
    torch.manual_seed(0)
    return AutoModelForCausalLM.from_config(AutoConfig.for_model(**CONFIG)).train()


def write_config(path: Path) -> Path:
    path.write_text(json.dumps(CONFIG), encoding="utf-8")
    return path


def mean_loss(model: Any, tokens_BL: Tensor) -> Tensor:
    logits_BLV = model(input_ids=tokens_BL[:, :-1], use_cache=False).logits
    return functional.cross_entropy(logits_BLV.flatten(0, 1), tokens_BL[:, 1:].flatten())
