"""Packed text for the built-in trainer, and attention that stays inside documents."""

import inspect
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from peers.data.gather import DataFile
from peers.data.masks import begins_document
from peers.data.shards.layout import Shard
from peers.data.shards.manifest import TOKENIZER_FOLDER, read_manifest
from peers.data.shards.text import shard_path
from peers.models.loss import Loss
from swarm.sovereignty.files.formats import FileKind, Format, format_of

_NO_TOKEN = -1


class PackedText:
    """Some shards of one corpus."""

    def __init__(self, folder: Path, shards: Sequence[Path] | None = None) -> None:
        """Takes all shards of the folder, or those with these paths. Raises UsageError or DataError for no corpus."""
        corpus = read_manifest(folder)
        self.shards = [folder / shard.name for shard in corpus.shards] if shards is None else list(shards)
        self.tokenizer = folder / TOKENIZER_FOLDER
        self.tokenizer_digest = corpus.tokenizer
        self.boundary = corpus.boundary if corpus.tokenizer else _NO_TOKEN if corpus.conversations else None
        """For `within_documents`; None if attention is not limited. Where tokens are bytes, line ends limit nothing."""
        self.digest = corpus.digest

    def begins_with(self, token: int | None) -> bool | None:
        """Whether this is the first token of the plain text; None if there are only conversations. Raises DataError."""
        first = next((shard for shard in map(Shard, sorted(self.shards)) if not shard.has_conversations), None)
        return None if first is None else first.tokens_T[:1].tolist() == [token]


def packed_among(files: Sequence[DataFile]) -> PackedText | None:
    """The packed text, if the files are all shards of one corpus; None otherwise.

    Raises:
        UsageError: the shards lie in no corpus.
        DataError: the manifest cannot be read.
    """
    folders = {Path(file.name).parent for file in files}
    if len(folders) != 1 or any(format_of(file.name) != Format(FileKind.TOKENS) for file in files):
        return None
    return PackedText(folders.pop(), [shard_path(Path(file.name)) for file in files])


def within_documents(model: Any, loss: Loss, boundary: int, bos: int | None = None) -> Loss:
    """Limits the loss's attention to documents, if the model takes `position_ids`."""
    if "position_ids" not in inspect.signature(model.forward).parameters:
        return loss

    def within(model: Any, tokens_BL: Tensor) -> Any:
        return loss(model, tokens_BL, positions(tokens_BL[:, :-1], boundary, bos))

    return within


def after_bos(loss: Loss, bos: int) -> Loss:
    """Begins every sequence with BOS, also inside a document: models that were trained with it fail without it.

    Conversations stay as their chat template wrote them.
    """

    def begun(model: Any, tokens_BL: Tensor) -> Any:
        tokens_BL, first_B = tokens_BL.clone(), tokens_BL[:, 0]
        # No target is lost: the sequence before this one predicts that token.
        tokens_BL[:, 0] = first_B.masked_fill(~begins_document(first_B), bos)
        return loss(model, tokens_BL)

    return begun


def positions(tokens_BL: Tensor, boundary: int, bos: int | None = None) -> Tensor:
    """The place of each token in its document. With these places, `transformers` keeps attention inside documents."""
    places_BL = torch.arange(tokens_BL.shape[1], device=tokens_BL.device).expand_as(tokens_BL)
    begins_BL = torch.zeros_like(places_BL)
    # Where one token is both BOS and boundary, a document begins at it instead of after it.
    in_text_BL = (tokens_BL[:, 1:] if bos == boundary else tokens_BL[:, :-1]) == boundary
    marked_BL = begins_document(tokens_BL)
    begins_BL[:, 1:] = places_BL[:, 1:] * torch.where(marked_BL[:, :1], marked_BL[:, 1:], in_text_BL)
    return places_BL - begins_BL.cummax(1).values
