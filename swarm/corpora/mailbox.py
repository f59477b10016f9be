"""Lets a node and its trainer tell each other about shards and model files, through files in the scratch folder.

    file                  writer    contents
    shards-offered.json   node      the complete shards on disk, in the order in which to train on them
    shards-trained.json   trainer   how far it has read
    mixture.json          node      each corpus's share (mixing weight) in the training, if the charter sets shares
    named-corpora.json    node      the corpora that the charter in force names, and that alone may be trained on
    model-files.json      node      whether the model's files are complete
    frozen.json           node      whether the frozen weights, on top of which a run trains an adapter, are complete

If the charter sets shares, each corpus has the first two files in a folder of its own.

Within the state folder, a trainer sees only its scratch folder and, read-only, the corpora and the model's files. It
must not look for a file there before the node has named it, because the sandbox's overlay file system permanently
remembers that a file was missing. Functions that write raise StateError if the disk fails.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec

from swarm.charter.manifest import Corpus
from swarm.errors import StateError
from swarm.storage.disk import disk_errors, read_file, replace_file

_OFFER_FILE = "shards-offered.json"
_PROGRESS_FILE = "shards-trained.json"
_MIXTURE_FILE = "mixture.json"
_NAMED_FILE = "named-corpora.json"
_MODEL_FILES_FILE = "model-files.json"
_FROZEN_FILE = "frozen.json"
_OWNER_ONLY = 0o600

ShardId = tuple[str, int]
"""A corpus's digest, and a shard's index within that corpus."""


class Portion(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The text that one peer alone reads in an epoch (`portions.py`).

    All peers shuffle the sequences of `shards` in the same way, and the portion is the stretch from `start` to `stop`.
    """

    epoch: int
    shards: tuple[ShardId, ...]
    tokens: int
    """The tokens of these shards together. `start` and `stop` are between 0 and this."""
    start: int
    stop: int

    @property
    def size(self) -> int:
        """The number of tokens in the portion."""
        return self.stop - self.start


class Turn(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An instruction to the trainer to read one shard in one epoch."""

    epoch: int
    shard: ShardId
    path: str = ""
    """The path of the shard's file of tokens."""
    portion: Portion | None = None
    """The portion to read, or None for a spare shard. A peer reads spare shards only while it has no portion, and
    counts their epochs by itself."""


class ScoredShard(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The shard whose held-out sequences stand for a corpus."""

    corpus: str
    """The corpus's name."""
    digest: str
    path: str


class ShardOffer(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The shards that the node has ready for the trainer."""

    turns: tuple[Turn, ...] = ()
    at_once: int = 1
    """The number of shards to draw from at the same time, which leaves disk space for downloading the next ones."""
    is_withdrawn: bool = False
    """Whether no more shards will come, because the charter no longer names the corpus."""
    held_out: str = ""
    """The path of the shard whose held-out loss goes into the records, if it is on disk."""
    scored: tuple[ScoredShard, ...] = ()


class TrainerProgress(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The trainer's report of what it has read, from which the node knows what to fetch and what to delete."""

    epoch: int = 0
    done: tuple[ShardId, ...] = ()
    """The spare shards that the trainer has finished in this epoch."""
    now: tuple[ShardId, ...] = ()
    """The shards that the trainer is drawing from now."""
    portions: tuple[tuple[Portion, ShardId], ...] = ()
    """The shards of portions that it has finished most recently."""

    def has_read(self, turn: Turn) -> bool:
        """Return whether the trainer has finished a turn."""
        if turn.portion is not None:
            return (turn.portion, turn.shard) in self.portions
        return turn.epoch < self.epoch or (turn.epoch == self.epoch and turn.shard in self.done)


class _Mixture(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    shares: dict[str, float] = {}
    """Each corpus's share, by its digest."""


class NamedCorpora(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The corpora of the charter in force. This overrules the offers, which may wait for a long download."""

    digests: frozenset[str] | None = None
    """None until the node has said."""

    def include(self, digests: Iterable[str]) -> bool:
        """Return whether the trainer may train on all these corpora."""
        return self.digests is None or self.digests.issuperset(digests)


def write_named_corpora(scratch: Path, digests: Iterable[str]) -> None:
    """Tell the trainer which corpora the charter in force names."""
    _write(scratch / _NAMED_FILE, NamedCorpora(digests=frozenset(digests)))


def read_named_corpora(scratch: Path) -> NamedCorpora:
    """Return the corpora that the charter in force names."""
    return _read(scratch / _NAMED_FILE, NamedCorpora())


def write_mixture(scratch: Path, corpora: Sequence[Corpus]) -> None:
    """Write the shares of the corpora, and clear the offers that an earlier node has left."""
    shares = {corpus.digest: corpus.share for corpus in corpora if corpus.share}
    _write(scratch / _MIXTURE_FILE, _Mixture(shares=shares))
    for folder in read_mixture(scratch):
        write_offer(folder, ShardOffer())


def read_shares(scratch: Path) -> dict[str, float]:
    """Return the share of each corpus that has one, by its digest."""
    return _read(scratch / _MIXTURE_FILE, _Mixture()).shares


def read_mixture(scratch: Path) -> dict[Path, float]:
    """Return the folders in which the node offers shards, each with its share."""
    shares = read_shares(scratch)
    if not shares:
        return {scratch: 1.0}
    return {folder_of(scratch, digest): share for digest, share in shares.items()}


def folder_of(scratch: Path, digest: str) -> Path:
    """Return the folder for the offer and the progress of one corpus that has a share."""
    return scratch / f"corpus-{digest[:16]}"


def offer_model_files(scratch: Path, *, are_whole: bool) -> None:
    """Tell the trainer whether it may read the model's files."""
    _write(scratch / _MODEL_FILES_FILE, are_whole)


def has_model_files(scratch: Path) -> bool:
    """Return whether the node has reported that the model's files are complete."""
    return _read(scratch / _MODEL_FILES_FILE, False)


def offer_frozen(scratch: Path, *, are_whole: bool) -> None:
    """Tell the trainer whether it may read the frozen weights."""
    _write(scratch / _FROZEN_FILE, are_whole)


def has_frozen(scratch: Path) -> bool:
    """Return whether the node has reported that the frozen weights are complete."""
    return _read(scratch / _FROZEN_FILE, False)


def write_offer(scratch: Path, shard_offer: ShardOffer) -> None:
    """Replace the node's offer of shards."""
    _write(scratch / _OFFER_FILE, shard_offer)


def read_offer(scratch: Path) -> ShardOffer:
    """Return the node's offer of shards, which is empty if it has made none."""
    return _read(scratch / _OFFER_FILE, ShardOffer())


def write_progress(scratch: Path, progress: TrainerProgress) -> None:
    """Replace the trainer's report of its progress."""
    _write(scratch / _PROGRESS_FILE, progress)


def read_progress(scratch: Path) -> TrainerProgress:
    """Return the trainer's last report, even after it has ended. Without a readable one, it is at the beginning."""
    return _read(scratch / _PROGRESS_FILE, TrainerProgress())


def _write(path: Path, message: msgspec.Struct | bool) -> None:
    with disk_errors(path.parent):
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    replace_file(path, [msgspec.json.encode(message)], mode=_OWNER_ONLY)


def _read[T](path: Path, default: T) -> T:
    """Decode a file as the type of `default`, or return `default` if the file is missing or malformed."""
    try:
        return msgspec.json.decode(read_file(path) or b"", type=type(default))
    except StateError, msgspec.DecodeError, UnicodeDecodeError:
        return default
