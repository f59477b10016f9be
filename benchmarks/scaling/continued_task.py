"""Provides the open model and the three texts that `tapestry bench scaling --adopt` trains and scores.

    new       one language of the demo's text; its held-out part is the installation guide in that language
    replay    English fortunes (the quotes of the `fortune` program), mixed in at the share of `found --replay`
    old       Python's manual, which no peer sees, so that the rise of its loss measures forgetting

The embeddings and the head make up most of a small model. To be fast enough on a CPU, the smaller sizes train and
predict only the most frequent tokens. The other tokens keep their embeddings, frozen, so the model still reads the text
as the original does and has nothing to unlearn.

Shapes: W tokens in the vocabulary, D the width, B sequences, L tokens of a sequence (plus the one to predict), T tokens
of a text.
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
_IGNORED_TARGET = -100
# Fortunes are kept if their length lies between these, and count as copies if they begin with the same characters.
_MIN_FORTUNE_CHARS = 100
_MAX_FORTUNE_CHARS = 1500
_DUPLICATE_PREFIX_CHARS = 40


class Losses(NamedTuple):
    """The held-out loss on each text, in nats per token. It is infinite if the training diverged."""

    old: float
    replay: float
    new: float


class Workload(msgspec.Struct, frozen=True, kw_only=True):
    """How much one peer trains, and how much text is scored."""

    vocabulary: int | None
    """The number of tokens that are trained and predicted, or None for all."""
    batch_size: int
    sequence_length: int
    steps: int
    held_out_windows: int
    """The number of sequences that are scored in each held-out text."""


class AdoptedTask(Task, frozen=True, kw_only=True):
    """The task of continuing an open model on a mix of new and replayed text."""

    folder: str
    weights_digest: str
    tokens: str
    """The path of a file from `write_tokens`."""
    work: Workload

    def loss(self, model: Any, tokens_BL: Tensor) -> Tensor:
        return loss_of_kept(model, tokens_BL)

    def model(self) -> Any:
        """Load the original model, with its trained vocabulary reduced if the work asks for that."""
        model = load_model(Path(self.folder))
        if self.work.vocabulary is not None:
            keep_frequent(model, torch.from_numpy(self._read("order")), self.work.vocabulary)
        return model.to(self.device)

    def batches(self, peer: int) -> Iterator[Batch]:
        """Yield a peer's batches forever. Each sequence is a random window of the new or the replayed text."""
        new_T = self._read("new")
        replay_T = self._read("replay")
        length = self.work.sequence_length
        random = np.random.default_rng(own_seed(self.seed, str(peer)))
        while True:
            sequences: list[Batch] = []
            for draw in random.random(self.work.batch_size):
                text_T = replay_T if draw < REPLAY_SHARE else new_T
                start = random.integers(len(text_T) - length)
                sequences.append(text_T[start : start + length + 1])
            yield np.stack(sequences)

    @torch.no_grad()
    def score(self, model: Any) -> Losses:
        """Return the model's losses on windows that are spread evenly over each held-out text."""
        length = self.work.sequence_length
        losses: list[float] = []
        model.eval()
        for name in Losses._fields:
            text_T = torch.from_numpy(self._read(f"held_out_{name}")).to(self.device)
            starts = np.linspace(0, len(text_T) - length - 1, self.work.held_out_windows, dtype=int)
            windows = [text_T[start : start + length + 1] for start in starts]
            batches = torch.stack(windows).split(_WINDOWS_AT_ONCE)
            nats = sum(loss_of_kept(model, tokens_BL).item() for tokens_BL in batches) / len(batches)
            losses.append(math.inf if math.isnan(nats) else nats)
        return Losses(*losses)

    def _read(self, name: str) -> Batch:
        return safetensors.numpy.load_file(self.tokens)[name].astype(np.int64)


def adopted_task(
    folder: Path, language: str, work: Workload, device: str, notify: ProgressLog
) -> tuple[AdoptedTask, str]:
    """Tokenize the texts for the model in a folder. Return its task, and the source of the new text.

    Raises:
        TapestryError: The model, the texts or the cache cannot be used.
    """
    tokenizer = read_tokenizer(folder)
    model = load_model(folder)
    if getattr(model.config, "max_position_embeddings", math.inf) < work.sequence_length:
        raise UsageError(f"--adopt: this size needs a model with a context of {work.sequence_length} tokens or more")

    try:
        documents, corpus = load_documents(language, cache_folder(), notify)
        tokens = write_tokens(documents, tokenizer, boundary_of(model.config), work, cache_folder())
    except OSError as error:
        raise DataError(f"the cache {cache_folder()} cannot be used: {error.strerror or error}") from None

    digest = hashlib.sha256(flatten_parameters(model).data).hexdigest()
    task = AdoptedTask(folder=str(folder), weights_digest=digest, tokens=str(tokens), work=work, device=device)
    return task, corpus


def load_documents(language: str, cache: Path, notify: ProgressLog) -> tuple[dict[str, list[str]], str]:
    """Return the documents of every text by its name, and the source of the new text.

    Raises:
        DataError: A text is not available.
        OSError: The cache cannot be used.
        UsageError: The language is unknown.
    """
    corpus = corpus_with([language], notify)
    fortunes_file = cache / "fortunes.json"
    if not fortunes_file.exists():
        with tempfile.TemporaryDirectory() as scratch:
            fortunes = fetch_fortunes(Path(scratch), notify)
            _write_atomically(fortunes_file, msgspec.json.encode(fortunes["english"]))
    english = msgspec.json.decode(fortunes_file.read_bytes(), type=list[str])

    documents = {
        "new": corpus.train[language].read_text("utf-8").splitlines(),
        "replay": english[_HELD_OUT_FORTUNES:],
        "held_out_new": corpus.held_out[language].read_text("utf-8").splitlines(),
        "held_out_replay": english[:_HELD_OUT_FORTUNES],
        # No trained text has line breaks or indents, and forgetting those would hide all other forgetting.
        "held_out_old": [" ".join(text.split()) for text in dict.fromkeys(reference_pages())],
    }
    return documents, corpus.source


def write_tokens(
    documents: Mapping[str, Sequence[str]], tokenizer: TextTokenizer, boundary: int, work: Workload, cache: Path
) -> Path:
    """Tokenize the texts into one file in the cache, which is named after its hash, and return its path.

    If the work reduces the vocabulary, tokens are renumbered from the most frequent to the rarest. The file's array
    `order` then holds the original number of each.

    Raises:
        DataError: A text is shorter than a sequence.
        OSError: The cache cannot be written.
    """
    arrays = {name: _tokenize(text, tokenizer, boundary) for name, text in documents.items()}
    for name, text_T in arrays.items():
        if len(text_T) <= work.sequence_length:
            raise DataError(f"the text {name} is shorter than a sequence: take another --language")

    if work.vocabulary is not None:
        # Shares rather than counts give the three texts equal weight, whatever their lengths.
        counted = [arrays[name] for name in ("new", "replay", "held_out_old")]
        shares_W = np.sum([np.bincount(text_T, minlength=tokenizer.size) / len(text_T) for text_T in counted], axis=0)
        order_W = np.argsort(-shares_W, kind="stable")
        ranks_W = np.argsort(order_W).astype(np.int32)
        arrays = {name: ranks_W[text_T] for name, text_T in arrays.items()} | {"order": order_W}

    digest = hashlib.sha256(b"".join(array.tobytes() for array in arrays.values())).hexdigest()
    path = cache / f"{digest}.safetensors"
    _write_atomically(path, safetensors.numpy.save(arrays))
    return path


def _tokenize(documents: Sequence[str], tokenizer: TextTokenizer, boundary: int) -> np.ndarray:
    """Return the tokens of all documents in one array, with `boundary` after each document."""
    bos = [] if tokenizer.bos is None else [tokenizer.bos]
    tokens: list[int] = []
    for document_tokens in tokenizer.encode_all(documents):
        tokens.extend((*bos, *document_tokens, boundary))
    return np.array(tokens, np.int32)


@torch.no_grad()
def keep_frequent(model: Any, order_W: Tensor, count: int) -> None:
    """Renumber a model's tokens by their position in `order_W`, and train and predict only the first `count`."""
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    kept = order_W[:count]
    original_WD = embedding(order_W)
    is_tied = head.weight is embedding.weight

    embedding.weight = nn.Parameter(embedding.weight[kept])
    embedding.padding_idx = None
    head.weight = embedding.weight if is_tied else nn.Parameter(head.weight[kept])
    head.bias = None if head.bias is None else nn.Parameter(head.bias[kept])
    model.set_input_embeddings(_PartlyFrozen(embedding, original_WD))


def loss_of_kept(model: Any, tokens_BL: Tensor) -> Tensor:
    """Return the mean cross-entropy over those targets that the model's head can predict."""
    logits_BLW = model(input_ids=tokens_BL[:, :-1], use_cache=False).logits
    targets_BL = tokens_BL[:, 1:]
    targets_BL = targets_BL.where(targets_BL < logits_BLW.shape[-1], _IGNORED_TARGET)
    return functional.cross_entropy(logits_BLW.flatten(0, 1), targets_BL.flatten(), ignore_index=_IGNORED_TARGET)


class _PartlyFrozen(nn.Module):
    """An embedding that is trainable for the first tokens, and keeps the original model's vectors for all others."""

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
        # Frozen tokens are looked up as token 0 to stay in range, and `where` then discards that result.
        trained_BLD = self.trained(tokens_BL * is_kept_BL)
        return trained_BLD.where(is_kept_BL.unsqueeze(-1), self.original_WD[tokens_BL])


def _write_atomically(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile(dir=path.parent, delete=False) as file:
        file.write(content)
    Path(file.name).replace(path)


def fetch_fortunes(folder: Path, notify: ProgressLog) -> dict[str, list[str]]:
    """Download Debian's fortunes into an empty folder, and return them under the keys `german` and `english`.

    Raises:
        DataError: The packages are not available.
    """
    unpack(("fortunes", "fortunes-de"), folder, notify)
    fortunes = folder / "unpacked/usr/share/games/fortunes"
    return {"german": _read_fortunes(fortunes / "de"), "english": _read_fortunes(fortunes)}


def _read_fortunes(folder: Path) -> list[str]:
    """Return the fortunes in a folder, shuffled and without duplicates.

    Only one fortune is kept for each beginning, so that no held-out fortune is a copy of a trained one. Line breaks and
    indents are removed, because learning those would lower the loss without learning any of the language.
    """
    files = [path for path in sorted(folder.glob("*.u8")) if path.exists() and "ascii" not in path.name]
    by_beginning: dict[str, str] = {}
    for path in files:
        for raw_text in path.read_text("utf-8", "ignore").split("\n%\n"):
            text = " ".join(raw_text.split())
            if _MIN_FORTUNE_CHARS < len(text) < _MAX_FORTUNE_CHARS:
                beginning = re.sub(r"\W", "", text.lower())[:_DUPLICATE_PREFIX_CHARS]
                by_beginning[beginning] = text

    fortunes = list(by_beginning.values())
    random.Random(0).shuffle(fortunes)
    return fortunes
