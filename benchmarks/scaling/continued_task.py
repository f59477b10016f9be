"""The open model and the texts of `tapestry bench scaling --adopt`.

    new       a language of the demo's text; held out is the installation guide in it
    replay    English fortunes, mixed in at the share of `found --replay`
    old       Python's manual, which no peer sees: the rise of its loss measures forgetting

Embeddings and head are most of a small model. So a processor trains and predicts only the most frequent tokens. The
others keep their embeddings, frozen. The model thus reads the text as the original does, and has nothing to unlearn.

Shapes: W words of the vocabulary, D the width; B sequences of L tokens, plus the token to predict; T tokens of a text.
"""

import hashlib
import math
import random
import re
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
import safetensors.numpy
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.harness import ProgressLog
from benchmarks.python_reference import reference_pages
from benchmarks.scaling.jobs import Task
from benchmarks.scaling.setting import cache_folder, corpus_with
from benchmarks.scaling.training import Batch
from peers.data.batches import own_seed
from peers.data.tokens import TextTokenizer, boundary_of, read_tokenizer
from peers.demo.text.debian import unpack
from peers.founding.corpora import REPLAY_SHARE
from peers.models.weights import flatten_parameters, load_model
from swarm.errors import DataError, UsageError

_HELD_OUT_FORTUNES = 600
_WINDOWS_AT_ONCE = 16
_IGNORED = -100


class Losses(NamedTuple):
    """On held-out text, in nats a token. Infinite if the training has diverged."""

    old: float
    replay: float
    new: float


class Work(msgspec.Struct, frozen=True, kw_only=True):
    """Of one peer."""

    vocabulary: int | None
    """The number of tokens that are trained and predicted; None for all."""
    batch_size: int
    sequence_length: int
    steps: int
    held_out_windows: int
    """Of each text."""


class AdoptedTask(Task, frozen=True, kw_only=True):
    """An open model on the tokens of new and replayed text."""

    folder: str
    weights_digest: str
    tokens: str
    """A file of `write_tokens`."""
    work: Work

    def loss(self, model: Any, tokens_BL: Tensor) -> Tensor:
        return loss_of_kept(model, tokens_BL)

    def model(self) -> Any:
        model = load_model(Path(self.folder))
        if self.work.vocabulary is not None:
            keep_frequent(model, torch.from_numpy(self._read("order")), self.work.vocabulary)
        return model.to(self.device)

    def batches(self, peer: int) -> Iterator[Batch]:
        new_T, replay_T, length = self._read("new"), self._read("replay"), self.work.sequence_length
        random = np.random.default_rng(own_seed(self.seed, str(peer)))
        while True:
            texts = [replay_T if draw < REPLAY_SHARE else new_T for draw in random.random(self.work.batch_size)]
            yield np.stack([text_T[random.integers(len(text_T) - length) :][: length + 1] for text_T in texts])

    @torch.no_grad()
    def score(self, model: Any) -> Losses:
        """On windows that are spread evenly over each text."""
        length, found = self.work.sequence_length, list[float]()
        model.eval()
        for name in Losses._fields:
            text_T = torch.from_numpy(self._read(f"held_out_{name}")).to(self.device)
            starts = np.linspace(0, len(text_T) - length - 1, self.work.held_out_windows, dtype=int)
            windows = torch.stack([text_T[start : start + length + 1] for start in starts]).split(_WINDOWS_AT_ONCE)
            nats = sum(loss_of_kept(model, tokens_BL).item() for tokens_BL in windows) / len(windows)
            found.append(math.inf if math.isnan(nats) else nats)
        return Losses(*found)

    def _read(self, name: str) -> Batch:
        return safetensors.numpy.load_file(self.tokens)[name].astype(np.int64)


def adopted_task(folder: Path, language: str, work: Work, device: str, say: ProgressLog) -> tuple[AdoptedTask, str]:
    """The task of the model in a folder, and the source of its new text. Raises TapestryError."""
    words, whole = read_tokenizer(folder), load_model(folder)
    if getattr(whole.config, "max_position_embeddings", math.inf) < work.sequence_length:
        raise UsageError(f"--adopt: this size needs a model with a context of {work.sequence_length} tokens or more")
    try:
        documents, corpus = load_documents(language, cache_folder(), say)
        tokens = write_tokens(documents, words, boundary_of(whole.config), work, cache_folder())
    except OSError as error:
        raise DataError(f"the cache {cache_folder()} cannot be used: {error.strerror or error}") from None
    digest = hashlib.sha256(flatten_parameters(whole).data).hexdigest()
    return AdoptedTask(folder=str(folder), weights_digest=digest, tokens=str(tokens), work=work, device=device), corpus


def load_documents(language: str, cache: Path, say: ProgressLog) -> tuple[dict[str, list[str]], str]:
    """All texts, and the source of the new one. Raises DataError, OSError, and UsageError for the language."""
    corpus = corpus_with([language], say)
    kept = cache / "fortunes.json"
    if not kept.exists():
        with tempfile.TemporaryDirectory() as scratch:
            _write(kept, msgspec.json.encode(fetch_fortunes(Path(scratch), say)["english"]))
    english = msgspec.json.decode(kept.read_bytes(), type=list[str])
    return {
        "new": corpus.train[language].read_text("utf-8").splitlines(),
        "replay": english[_HELD_OUT_FORTUNES:],
        "held_out_new": corpus.held_out[language].read_text("utf-8").splitlines(),
        "held_out_replay": english[:_HELD_OUT_FORTUNES],
        # No trained text has line breaks or indents: forgetting those would hide all other forgetting.
        "held_out_old": [" ".join(text.split()) for text in dict.fromkeys(reference_pages())],
    }, corpus.source


def write_tokens(
    documents: Mapping[str, Sequence[str]], words: TextTokenizer, boundary: int, work: Work, cache: Path
) -> Path:
    """Returns a file that is named by its content. With a cut vocabulary, a token's number is its place in `order`.

    Raises:
        DataError: a text is shorter than a sequence.
        OSError: the cache cannot be written.
    """
    bos = [] if words.bos is None else [words.bos]
    texts = {
        name: np.array([token for ids in words.encode_all(each) for token in (*bos, *ids, boundary)], np.int32)
        for name, each in documents.items()
    }
    if short := [name for name, text_T in texts.items() if len(text_T) <= work.sequence_length]:
        raise DataError(f"the text {short[0]} is shorter than a sequence: take another --language")
    if work.vocabulary is not None:
        counted = (texts[name] for name in ("new", "replay", "held_out_old"))
        shares_W = np.sum([np.bincount(text_T, minlength=words.size) / len(text_T) for text_T in counted], axis=0)
        order_W = np.argsort(-shares_W, kind="stable")
        places_W = np.argsort(order_W).astype(np.int32)
        texts = {name: places_W[text_T] for name, text_T in texts.items()} | {"order": order_W}
    path = cache / f"{hashlib.sha256(b''.join(each.tobytes() for each in texts.values())).hexdigest()}.safetensors"
    _write(path, safetensors.numpy.save(texts))
    return path


@torch.no_grad()
def keep_frequent(model: Any, order_W: Tensor, count: int) -> None:
    """Numbers the tokens by their place in this order. Only the first `count` keep their parameters."""
    embedding, head, kept = model.get_input_embeddings(), model.get_output_embeddings(), order_W[:count]
    original_WD, is_tied = embedding(order_W), head.weight is embedding.weight
    embedding.weight, embedding.padding_idx = nn.Parameter(embedding.weight[kept]), None
    head.weight = embedding.weight if is_tied else nn.Parameter(head.weight[kept])
    head.bias = None if head.bias is None else nn.Parameter(head.bias[kept])
    model.set_input_embeddings(_PartlyFrozen(embedding, original_WD))


def loss_of_kept(model: Any, tokens_BL: Tensor) -> Tensor:
    """The mean cross-entropy of those tokens that the head has."""
    logits_BLW, targets_BL = model(input_ids=tokens_BL[:, :-1], use_cache=False).logits, tokens_BL[:, 1:]
    targets_BL = targets_BL.where(targets_BL < logits_BLW.shape[-1], _IGNORED)
    return functional.cross_entropy(logits_BLW.flatten(0, 1), targets_BL.flatten(), ignore_index=_IGNORED)


class _PartlyFrozen(nn.Module):
    """Embeds the first tokens with parameters, and all others as the original model did."""

    original_WD: Tensor

    def __init__(self, trained: nn.Embedding, original_WD: Tensor) -> None:
        super().__init__()
        self.trained = trained
        self.register_buffer("original_WD", original_WD, persistent=False)

    @property
    def weight(self) -> Tensor:
        return self.trained.weight

    def forward(self, tokens_BL: Tensor) -> Tensor:
        is_kept_BL = tokens_BL < len(self.weight)
        return self.trained(tokens_BL * is_kept_BL).where(is_kept_BL.unsqueeze(-1), self.original_WD[tokens_BL])


def _write(path: Path, content: bytes) -> None:
    """Whole or not at all."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile(dir=path.parent, delete=False) as file:
        file.write(content)
    Path(file.name).replace(path)


def fetch_fortunes(folder: Path, say: ProgressLog) -> dict[str, list[str]]:
    """Downloads Debian's fortunes into an empty folder, as documents in `german` and `english`. Raises DataError."""
    unpack(("fortunes", "fortunes-de"), folder, say)
    fortunes = folder / "unpacked/usr/share/games/fortunes"
    return {"german": _fortunes_in(fortunes / "de"), "english": _fortunes_in(fortunes)}


def _fortunes_in(place: Path) -> list[str]:
    """Shuffled, with one document for each beginning, so that no unseen one is a copy of a trained one.

    Line breaks and indents are removed: learning those would lower the loss without any German.
    """
    files = [path for path in sorted(place.glob("*.u8")) if path.exists() and "ascii" not in path.name]
    texts = (" ".join(text.split()) for path in files for text in path.read_text("utf-8", "ignore").split("\n%\n"))
    distinct = list({re.sub(r"\W", "", text.lower())[:40]: text for text in texts if 100 < len(text) < 1500}.values())
    random.Random(0).shuffle(distinct)
    return distinct
