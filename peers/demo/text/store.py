"""Keeps a prepared corpus on disk: complete or absent, never half.

    <cache>/<source>/<version>/train/<language>.txt       one paragraph per line, UTF-8
    <cache>/<source>/<version>/held_out/<language>.txt    the same, never trained on
    <cache>/<source>/<version>/corpus.json                written with them; holds the digest of every file

A corpus is built beside its place and moved there in one step. A damaged corpus is not loaded. `version` changes with
the recipe here or the selection in a source, so that an older cache is not taken for the present recipe's.
"""

import hashlib
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from peers.demo.text import cleaning

TRAIN_LIMIT_BYTES = 3_000_000
HELD_OUT_LIMIT_BYTES = 200_000
_INDEX = "corpus.json"


@dataclass(frozen=True)
class Corpus:
    """Text per language code (ISO 639-1), ready to train on and to score with."""

    source: str
    train: Mapping[str, Path]
    held_out: Mapping[str, Path]
    notes: tuple[str, ...]
    """Sentences for the report: what was fetched, what was removed."""
    licences: Mapping[str, str]
    """Per language, the licence of the training text."""


@dataclass(frozen=True)
class RawText:
    """A source's paragraphs per language, unchanged."""

    source: str
    version: str
    train: Mapping[str, Sequence[str]]
    held_out: Mapping[str, Sequence[str]]
    licences: Mapping[str, str]
    min_chars: Mapping[str, int]
    """The least length of a paragraph, per language."""
    may_hold_english: bool
    """Whether untranslated paragraphs must be found and left out."""
    notes: tuple[str, ...]


class _Index(msgspec.Struct, frozen=True):
    source: str
    notes: tuple[str, ...]
    licences: dict[str, str]
    sha256: dict[str, str]
    """Hex digests by path below the folder."""


def load(cache: Path, source: str, version: str) -> Corpus | None:
    """The corpus in the cache, or None when it is absent, incomplete or damaged."""
    folder = cache / source / version
    try:
        index = msgspec.json.decode((folder / _INDEX).read_bytes(), type=_Index)
        intact = all(_digest(folder / name) == digest for name, digest in index.sha256.items())
    except (FileNotFoundError, msgspec.DecodeError):
        return None
    if not intact:
        return None
    paths = [folder / name for name in sorted(index.sha256)]
    train = {path.stem: path for path in paths if path.parent.name == "train"}
    held_out = {path.stem: path for path in paths if path.parent.name == "held_out"}
    return Corpus(source=index.source, train=train, held_out=held_out, notes=index.notes, licences=index.licences)


def save(cache: Path, raw: RawText) -> Corpus:
    """Selects paragraphs, writes the corpus and returns it."""
    home = cache / raw.source
    home.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".new-", dir=home) as scratch:
        built = Path(scratch) / raw.version
        notes = (*raw.notes, _write(built, raw))
        names = sorted(path.relative_to(built).as_posix() for path in built.rglob("*.txt"))
        index = _Index(raw.source, notes, dict(raw.licences), {name: _digest(built / name) for name in names})
        (built / _INDEX).write_bytes(msgspec.json.format(msgspec.json.encode(index)))
        # Another process may have saved the same corpus meanwhile. A damaged one is replaced.
        if load(cache, raw.source, raw.version) is None:
            shutil.rmtree(home / raw.version, ignore_errors=True)
            built.rename(home / raw.version)
    corpus = load(cache, raw.source, raw.version)
    assert corpus is not None
    return corpus


def _write(folder: Path, raw: RawText) -> str:
    """Writes the text files; returns a note on what was removed."""
    removed: list[str] = []
    for kind in ("train", "held_out"):
        (folder / kind).mkdir(parents=True)
    for language in sorted(raw.train):
        held_out = _select(language, raw, raw.held_out[language])
        train = _select(language, raw, raw.train[language])
        # Training text is compared with the whole held-out source, not only with the part kept for scoring.
        unseen = cleaning.without_copies(train, held_out, cleaning.shared_run_chars(language))
        removed.append(f"{language} {len(train) - len(unseen)} of {len(train)}")
        for kind, lines, limit in (("train", unseen, TRAIN_LIMIT_BYTES), ("held_out", held_out, HELD_OUT_LIMIT_BYTES)):
            kept = "".join(f"{line}\n" for line in cleaning.take_within_limit(lines, limit))
            (folder / kind / f"{language}.txt").write_bytes(kept.encode())
    return f"Training paragraphs removed because they also stand in the held-out text: {', '.join(removed)}."


def _select(language: str, raw: RawText, paragraphs: Sequence[str]) -> list[str]:
    selected = cleaning.select(paragraphs, min_chars=raw.min_chars[language])
    return [
        paragraph for paragraph in selected if not raw.may_hold_english or cleaning.is_in_language(language, paragraph)
    ]


def _digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()
