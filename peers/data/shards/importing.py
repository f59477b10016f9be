"""Imports Megatron's shards (`megatron.py`) into a corpus, whose tokenizer must be the one that made them.

Their documents are read in *pieces*, as text is (`pieces.py`), and lose the special tokens around them. Packing then
adds those as it does for text, so the corpus is the same whether or not the shards had end-of-document tokens.

Shapes: T tokens.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise, product
from pathlib import Path
from typing import BinaryIO, NamedTuple

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from peers.data.duplicates import Duplicates
from peers.data.gather import DataFile
from peers.data.shards.encoding import TokenizerEncoding
from peers.data.shards.manifest import MANIFEST_NAME
from peers.data.shards.megatron import MegatronShard
from peers.data.shards.pieces import OnProgress, TextFile
from peers.data.shards.vocabulary import KNOWN_END_TOKENS
from peers.data.text import read_errors
from peers.documents.remarks import Remark, Remarks
from swarm.errors import DataError
from swarm.sovereignty.files.data_folder import format_file_count
from swarm.sovereignty.files.formats import MEGATRON_SUFFIX, TOKENS_SUFFIX

PIECE_TOKENS = 2**18
_PROGRESS_TOKENS = 2**20
"""Progress is reported after this many tokens, because a report costs more than a short document does."""
_END_ADDED = Remark("imported documents that had no end-of-document token, and were given one")
_END_REPLACED = Remark("imported documents whose end-of-document token was replaced by the tokenizer's own")

_SAMPLE_WINDOWS = 64
_WINDOW_TOKENS = 64
_EDGE_TOKENS = 3
"""The number of tokens that are ignored at each end of a sample, where the cut may have split a word or character."""
_MAX_CHARACTER_BYTES = 4
_MIN_COMPARED_PAIRS = 100
_MIN_AGREEMENT = 0.97
"""The right tokenizer gives nearly 1, and a wrong one often 0.9, so this leaves room only for a few oddities."""
_QUOTED_CHARACTERS = 80
_GIVE_TOKENIZER = "name the model whose tokenizer made the shards"
_PARTITION_NAME = re.compile(r"(.+)_[0-9]+(_.+)")
"""`preprocess_data.py --partitions` writes P_0_text_document.bin, ..., and merges them into P_text_document.bin."""


@dataclass(frozen=True)
class ImportedFile(TextFile):
    """A data file of Megatron's tokens."""

    shard: MegatronShard


class TokenPart(NamedTuple):
    """One piece: a whole imported document or a part of one, without the special tokens around the document."""

    tokens_T: NDArray[np.integer]
    begins: bool
    """Whether a document begins with this piece."""
    ends: bool
    """Whether a document ends with this piece."""
    end_token: int | None = None
    """The end-of-document token that followed the piece in its file, if any."""


class Sample(NamedTuple):
    """The result of decoding some of a shard's tokens and encoding them again."""

    agreement: float
    """The share of the pairs of neighbouring tokens that have returned."""
    text: str
    """A few words of the decoded text."""


def is_importable(path: Path) -> bool:
    """Return whether a labelled file holds Megatron's tokens, as opposed to text or a shard of a packed corpus."""
    name = path.name.lower()
    is_in_corpus = name.endswith(TOKENS_SUFFIX) and path.with_name(MANIFEST_NAME).exists()
    return name.endswith(MEGATRON_SUFFIX) and not is_in_corpus


def imported_file(file: DataFile) -> ImportedFile:
    """Describe a .bin file on this machine. Raises DataError if it or its index is missing or incomplete."""
    shard = MegatronShard(Path(file.name))
    tokens = TextFile.on_disk(file)
    index = TextFile.on_disk(DataFile(path=bytes(shard.index_path)))
    return ImportedFile(file, tokens.size_bytes, f"{tokens.stamp} {index.stamp}", tokens.parts, shard)


def refuse_merged_partitions(files: Sequence[TextFile]) -> None:
    """Raise DataError if one shard is the merged copy of others, since every document would be imported twice."""
    sizes_bytes = {file.shard.path: file.size_bytes for file in files if isinstance(file, ImportedFile)}
    partitions_by_merged: dict[Path, list[Path]] = defaultdict(list)
    for path in sizes_bytes:
        match = _PARTITION_NAME.fullmatch(path.name)
        if match is not None:
            partitions_by_merged[path.with_name(match[1] + match[2])].append(path)

    for merged, partitions in partitions_by_merged.items():
        if sizes_bytes.get(merged) == sum(sizes_bytes[path] for path in partitions):
            raise DataError(
                f"{merged} is the merged copy of {format_file_count(partitions)}, so every document would be packed "
                "twice: move it and its index out of the folder"
            )


class Importer:
    """Reads imported files for a corpus with this encoding. All methods may raise DataError."""

    def __init__(self, encoding: TokenizerEncoding) -> None:
        self._encoding = encoding
        self._vocabulary = encoding.size
        tokenizer = encoding.tokenizer.tokenizer
        added = tokenizer.get_added_tokens_decoder()
        self._special_tokens = [encoding.boundary, *(token for token in added if added[token].special)]
        # A chat model ends texts with another token than its base model, for which the shards were probably made.
        usual_ends = {token for token in added if added[token].content in KNOWN_END_TOKENS}
        self._end_tokens = {encoding.boundary, *usual_ends}

    def pieces(
        self, imported: ImportedFile, progress: OnProgress, remarks: Remarks, duplicates: Duplicates
    ) -> Iterator[TokenPart]:
        """Yield a file's pieces, without empty documents and without the duplicates that must be dropped."""
        shard = imported.shard
        name = imported.file.name
        # Comparing a document means decoding it, which takes far longer than copying it.
        must_compare = duplicates.may_drop(imported.file)
        count_remarks = remarks.counter(name)
        empty_documents = 0
        with read_errors(name), shard.path.open("rb") as file:
            for start, end in _report_progress(imported, progress):
                read_document = partial(self._read_document, shard, file, start, end)
                is_compared = must_compare and start < end
                if is_compared and not duplicates.should_keep(imported.file, self._hash_text(read_document())):
                    continue

                last_piece: TokenPart | None = None
                for last_piece in read_document():
                    yield last_piece
                if last_piece is None:
                    empty_documents += 1
                    remarks.note_skipped(name, empty_documents)
                elif last_piece.end_token != self._encoding.boundary:
                    count_remarks([_END_ADDED if last_piece.end_token is None else _END_REPLACED])

    def digests(self, shard: MegatronShard) -> Iterator[blake3]:
        """Yield the digest of each document's text, as `Duplicates` compares them."""
        with read_errors(shard.path), shard.path.open("rb") as file:
            for start, end in shard.documents():
                yield self._hash_text(self._read_document(shard, file, start, end))

    def check_tokenizer(self, shard: MegatronShard) -> Sample | None:
        """Refuse a shard that another tokenizer has made. Return its sample, or None if that is too short to judge.

        The files do not name their tokenizer, and another one's tokens may all be in range. But they then decode to
        random fragments of words, which this tokenizer would cut differently. So we decode a sample, encode it again,
        and count the pairs of neighbouring tokens that return.
        """
        passages = self._sample_passages(shard)
        if shard.tokens >= _WINDOW_TOKENS and not passages:
            raise DataError(
                f"{shard.path} seems to hold only special tokens, as a download that was left full of zeros does: "
                f"copy it again, or {_GIVE_TOKENIZER}"
            )

        texts = [self._encoding.decode(passage) for passage in passages]
        compared = 0
        returned = 0
        for passage, encoded_again in zip(passages, self._encoding.tokenizer.encode_all(texts), strict=True):
            new_pairs = set(pairwise(encoded_again))
            pairs = list(pairwise(passage[_EDGE_TOKENS:-_EDGE_TOKENS].tolist()))
            compared += len(pairs)
            returned += sum(pair in new_pairs for pair in pairs)
        if compared < _MIN_COMPARED_PAIRS:
            return None

        sample = Sample(returned / compared, max(texts, key=len)[:_QUOTED_CHARACTERS])
        if sample.agreement < _MIN_AGREEMENT:
            raise DataError(
                f"{shard.path} was made with another tokenizer, or is damaged: this one reads it as {sample.text!r}, "
                f"and gives only {sample.agreement:.1%} of such samples the same tokens again: {_GIVE_TOKENIZER}"
            )
        return sample

    def _sample_passages(self, shard: MegatronShard) -> list[NDArray[np.integer]]:
        """Return passages from all parts of a shard. Each was encoded in one go, and has no special tokens."""
        stride = max(_WINDOW_TOKENS, shard.tokens // _SAMPLE_WINDOWS)
        passages: list[NDArray[np.integer]] = []
        with read_errors(shard.path), shard.path.open("rb") as file:
            for window_start in range(0, shard.tokens, stride):
                window_end = min(window_start + _WINDOW_TOKENS, shard.tokens)
                borders = sorted({window_start, *shard.sequence_starts(window_start, window_end), window_end})
                for start, end in pairwise(borders):
                    passages += self._split_at_special_tokens(self._read_tokens(shard, file, start, end))
        return [self._without_cut_characters(passage) for passage in passages]

    def _without_cut_characters(self, tokens_T: NDArray[np.integer]) -> NDArray[np.integer]:
        """Drop the bytes of a character that is cut at either end. With them, Llama 2's decoder loses a whole word."""
        for dropped_first, dropped_last in product(range(_MAX_CHARACTER_BYTES), repeat=2):
            trimmed_T = tokens_T[dropped_first : len(tokens_T) - dropped_last]
            if len(trimmed_T) and "\N{REPLACEMENT CHARACTER}" not in self._encoding.decode(trimmed_T):
                return trimmed_T
        return tokens_T

    def _split_at_special_tokens(self, tokens_T: NDArray[np.integer]) -> list[NDArray[np.integer]]:
        special_offsets = np.flatnonzero(np.isin(tokens_T, self._special_tokens)).tolist()
        parts = (tokens_T[before + 1 : after] for before, after in pairwise([-1, *special_offsets, len(tokens_T)]))
        return [part for part in parts if len(part)]

    def _read_document(self, shard: MegatronShard, file: BinaryIO, start: int, end: int) -> Iterator[TokenPart]:
        """Yield the pieces of one document, or none if it is empty."""
        for piece_start in range(start, end, PIECE_TOKENS):
            piece_end = min(piece_start + PIECE_TOKENS, end)
            begins = piece_start == start
            ends = piece_end == end
            tokens_T = self._read_tokens(shard, file, piece_start, piece_end)

            end_token = None
            if ends and int(tokens_T[-1]) in self._end_tokens:
                end_token = int(tokens_T[-1])
                tokens_T = tokens_T[:-1]
            if begins and len(tokens_T) and int(tokens_T[0]) == self._encoding.bos:
                tokens_T = tokens_T[1:]
            is_empty_document = begins and ends and not len(tokens_T)
            if not is_empty_document:
                yield TokenPart(tokens_T, begins, ends, end_token)

    def _read_tokens(self, shard: MegatronShard, file: BinaryIO, start: int, end: int) -> NDArray[np.integer]:
        """Return at least one token, after checking that the tokenizer knows all of them."""
        tokens_T = shard.read(file, start, end)
        for token in (int(tokens_T.max()), int(tokens_T.min())):
            if not 0 <= token < self._vocabulary:
                raise DataError(
                    f"{shard.path} was made with another tokenizer, or is damaged: it holds token {token:,}, and this "
                    f"tokenizer has only 0 to {self._vocabulary - 1:,}: {_GIVE_TOKENIZER}"
                )
        return tokens_T

    def _hash_text(self, pieces: Iterable[TokenPart]) -> blake3:
        """Hash a document as the readers of text yield it, so that its copies are also found in files of text."""
        hasher = blake3()
        text = ""
        for piece in pieces:
            text = self._encoding.decode(piece.tokens_T)
            hasher.update(text.encode())
        if not text.endswith("\n"):
            hasher.update(b"\n")
        return hasher


def _report_progress(imported: ImportedFile, progress: OnProgress) -> Iterator[tuple[int, int]]:
    """Yield the places of a file's documents, and call `progress` with numbers of bytes that add up to its size."""
    token_bytes = imported.size_bytes // max(1, imported.shard.tokens)
    reported = 0
    for start, end in imported.shard.documents():
        yield start, end
        if end - reported >= _PROGRESS_TOKENS:
            progress((end - reported) * token_bytes)
            reported = end
    progress(imported.size_bytes - reported * token_bytes)
