"""Opens packed text for the built-in trainer, and wraps losses so that attention stays inside documents.

*Packed* text is tokenized and stored in files called shards, with one document after the other, so a sequence may hold
several. In plain text, the *boundary* token ends a document. In conversations, a mark in a token's high bits begins one
(`peers.data.masks`). BOS is the token with which some models expect every sequence to begin.

Shapes: B sequences of L tokens.
"""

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
    """Some shards of one tokenized corpus."""

    def __init__(self, folder: Path, shards: Sequence[Path] | None = None) -> None:
        """Open all shards of a corpus folder, or only those given. Raises UsageError or DataError if it is none."""
        corpus = read_manifest(folder)
        self.folder = folder
        self.shards = [folder / shard.name for shard in corpus.shards] if shards is None else list(shards)
        self.tokenizer = folder / TOKENIZER_FOLDER
        self.tokenizer_digest = corpus.tokenizer
        self.digest = corpus.digest

        self.boundary: int | None = None
        """The argument for `within_documents`, or None if attention is not limited."""
        if corpus.tokenizer:
            self.boundary = corpus.boundary
        elif corpus.conversations:
            # Where tokens are bytes, line ends limit nothing. Only the marked beginnings of conversations do.
            self.boundary = _NO_TOKEN

    def begins_with(self, token: int | None) -> bool | None:
        """Return whether the plain text begins with this token, or None if there is none. Raises DataError."""
        for path in sorted(self.shards):
            shard = Shard(path)
            if not shard.has_conversations:
                return shard.tokens_T[:1].tolist() == [token]
        return None


def packed_among(files: Sequence[DataFile]) -> PackedText | None:
    """Return the files as packed text if they are all shards of one corpus, and otherwise None.

    Raises:
        UsageError: The shards belong to no corpus.
        DataError: The manifest cannot be read.
    """
    folders = {Path(file.name).parent for file in files}
    if len(folders) != 1 or any(format_of(file.name) != Format(FileKind.TOKENS) for file in files):
        return None
    return PackedText(folders.pop(), [shard_path(Path(file.name)) for file in files])


def within_documents(model: Any, loss: Loss, boundary: int, bos: int | None = None) -> Loss:
    """Return a loss whose attention stays inside documents, or `loss` itself if the model takes no `position_ids`."""
    if "position_ids" not in inspect.signature(model.forward).parameters:
        return loss

    def loss_within_documents(model: Any, tokens_BL: Tensor) -> Any:
        return loss(model, tokens_BL, positions(tokens_BL[:, :-1], boundary, bos))

    return loss_within_documents


def after_bos(loss: Loss, bos: int) -> Loss:
    """Return a loss that replaces each sequence's first token by BOS, since models trained with it fail without it.

    That includes sequences which begin inside a document. Conversations stay as their chat template wrote them.
    """

    def loss_after_bos(model: Any, tokens_BL: Tensor) -> Any:
        first_B = tokens_BL[:, 0]
        tokens_BL = tokens_BL.clone()
        # No target is lost, because the sequence before this one predicts the replaced token.
        tokens_BL[:, 0] = first_B.masked_fill(~begins_document(first_B), bos)
        return loss(model, tokens_BL)

    return loss_after_bos


def positions(tokens_BL: Tensor, boundary: int, bos: int | None = None) -> Tensor:
    """Return each token's position in its document. Given these, `transformers` keeps attention inside documents.

    For example, the tokens `a b | c d`, where `|` is the boundary, have the positions 0 1 2 0 1.
    """
    indices_BL = torch.arange(tokens_BL.shape[1], device=tokens_BL.device).expand_as(tokens_BL)
    starts_BL = torch.zeros_like(indices_BL)

    # In plain text, a document begins after a boundary, or at it where one token is both BOS and boundary.
    deciding_tokens_BL = tokens_BL[:, 1:] if bos == boundary else tokens_BL[:, :-1]
    begins_in_text_BL = deciding_tokens_BL == boundary
    # A sequence of conversations begins with a marked token, and only such marks begin its documents.
    is_marked_BL = begins_document(tokens_BL)
    begins_BL = torch.where(is_marked_BL[:, :1], is_marked_BL[:, 1:], begins_in_text_BL)

    starts_BL[:, 1:] = indices_BL[:, 1:] * begins_BL
    return indices_BL - starts_BL.cummax(1).values
