"""Passes news of shards between node and trainer, in files of the trainer's scratch folder.

    shards-offered.json   by the node: shards that are here, whole, in the order in which to train on them
    shards-trained.json   by the trainer: how far it is
    mixture.json          by the node: the share of each corpus, if the charter has shares
    model-files.json      by the node: whether the model's files are whole
    frozen.json           by the node: the same of the frozen weights

With shares, each corpus has the first two files in a folder of its own.
Each file has one writer. In the state folder a trainer sees only its scratch folder and, read-only, the corpora and
the model's files. It must not look for a file there before the node names it: the sandbox's overlay remembers for good
that a file was missing.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import TypeVar

import msgspec

from swarm.charter.manifest import Corpus
from swarm.errors import StateError
from swarm.storage.disk import disk_errors, read_file, replace_file

_OFFERED, _TRAINED = "shards-offered.json", "shards-trained.json"
_MIXTURE, _MODEL_FILES, _FROZEN = "mixture.json", "model-files.json", "frozen.json"
_OWNER_ONLY = 0o600

T = TypeVar("T")
ShardId = tuple[str, int]
"""A corpus by its digest, and the shard's place in its contents."""


class Portion(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Text that only one peer reads in an epoch: a stretch of some shards' sequences, which all peers shuffle alike."""

    epoch: int
    shards: tuple[ShardId, ...]
    tokens: int
    """Of these shards together. `start` and `stop` lie between 0 and this."""
    start: int
    stop: int

    @property
    def size(self) -> int:
        return self.stop - self.start


class Turn(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One shard in one epoch."""

    epoch: int
    shard: ShardId
    path: str = ""
    """Of its tokens."""
    portion: Portion | None = None
    """None for a spare shard, which a peer reads only while it has no portion. `epoch` is then the peer's own count."""


class ShardOffer(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    turns: tuple[Turn, ...] = ()
    at_once: int = 1
    """Shards to draw from at the same time. Others still have room on the disk then."""
    is_withdrawn: bool = False
    """Whether no shard will come, since the charter no longer names the text."""
    held_out: str = ""
    """The tokens of the shard whose held-out sequences all peers score, if it is here."""


class TrainerProgress(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    epoch: int = 0
    done: tuple[ShardId, ...] = ()
    """Spare shards of this epoch that the trainer has finished."""
    now: tuple[ShardId, ...] = ()
    """Shards that the trainer draws from now."""
    portions: tuple[tuple[Portion, ShardId], ...] = ()
    """The last shards of portions that it has finished."""

    def has_read(self, turn: Turn) -> bool:
        if turn.portion is not None:
            return (turn.portion, turn.shard) in self.portions
        return turn.epoch < self.epoch or (turn.epoch == self.epoch and turn.shard in self.done)


class _Mixture(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    shares: dict[str, float] = {}
    """By the digests of the corpora."""


def write_mixture(scratch: Path, corpora: Sequence[Corpus]) -> None:
    """Writes the shares of the corpora, and takes back the offers of an earlier node. Raises StateError."""
    _write(scratch / _MIXTURE, _Mixture(shares={corpus.digest: corpus.share for corpus in corpora if corpus.share}))
    for folder in read_mixture(scratch):
        write_offer(folder, ShardOffer())


def read_mixture(scratch: Path) -> dict[Path, float]:
    """The folders in which the node offers shards, each with its share."""
    shares = _read(scratch / _MIXTURE, _Mixture()).shares
    return {folder_of(scratch, digest): share for digest, share in shares.items()} or {scratch: 1.0}


def folder_of(scratch: Path, digest: str) -> Path:
    """The folder for the news of one corpus that has a share."""
    return scratch / f"corpus-{digest[:16]}"


def offer_model_files(scratch: Path, *, are_whole: bool) -> None:
    """Tells the trainer whether it may read the model's files. Raises StateError."""
    _write(scratch / _MODEL_FILES, are_whole)


def has_model_files(scratch: Path) -> bool:
    return _read(scratch / _MODEL_FILES, False)


def offer_frozen(scratch: Path, *, are_whole: bool) -> None:
    """Tells the trainer whether it may read the frozen weights. Raises StateError."""
    _write(scratch / _FROZEN, are_whole)


def has_frozen(scratch: Path) -> bool:
    return _read(scratch / _FROZEN, False)


def write_offer(scratch: Path, offered: ShardOffer) -> None:
    """Writes the node's offer. Raises StateError."""
    _write(scratch / _OFFERED, offered)


def read_offer(scratch: Path) -> ShardOffer:
    """Reads the offer for the trainer; empty if there is none."""
    return _read(scratch / _OFFERED, ShardOffer())


def write_progress(scratch: Path, trained: TrainerProgress) -> None:
    """Writes the trainer's progress. Raises StateError."""
    _write(scratch / _TRAINED, trained)


def read_progress(scratch: Path) -> TrainerProgress:
    """The trainer's progress, also after its end; at the beginning without a readable file."""
    return _read(scratch / _TRAINED, TrainerProgress())


def _write(path: Path, news: msgspec.Struct | bool) -> None:
    with disk_errors(path.parent):
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    replace_file(path, [msgspec.json.encode(news)], mode=_OWNER_ONLY)


def _read(path: Path, otherwise: T) -> T:
    try:
        return msgspec.json.decode(read_file(path) or b"", type=type(otherwise))
    except (StateError, msgspec.DecodeError, UnicodeDecodeError):
        return otherwise
