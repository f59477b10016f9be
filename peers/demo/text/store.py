"""Stores a prepared corpus in a cache folder, where it is either complete or absent.

    <cache>/<source>/<version>/train/<language>.txt       one paragraph per line, in UTF-8
    <cache>/<source>/<version>/held_out/<language>.txt    the same, but never trained on
    <cache>/<source>/<version>/corpus.json                the index, with the digest of every file

A corpus is written to a temporary folder and then renamed into place, and a damaged corpus is not loaded. A source's
`version` must change whenever the processing here or the source's own selection changes, so that an outdated cache is
not mistaken for a current one.
"""

import hashlib
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from peers.demo.text import cleaning
from swarm.platform.files import remove_tree, rename_path

TRAIN_LIMIT_BYTES = 3_000_000
HELD_OUT_LIMIT_BYTES = 200_000
_INDEX_FILE = "corpus.json"


@dataclass(frozen=True)
class Corpus:
    """Text files that are ready for training and scoring, by language code (ISO 639-1)."""

    source: str
    train: Mapping[str, Path]
    held_out: Mapping[str, Path]
    notes: tuple[str, ...]
    """Sentences for the report about what was fetched and what was removed."""
    licences: Mapping[str, str]
    """The licence of each language's training text."""


@dataclass(frozen=True)
class RawText:
    """The paragraphs that a source delivers for each language, before any cleaning."""

    source: str
    version: str
    train: Mapping[str, Sequence[str]]
    held_out: Mapping[str, Sequence[str]]
    licences: Mapping[str, str]
    min_chars: Mapping[str, int]
    """The minimum length of a paragraph in each language."""
    may_hold_english: bool
    """Whether the text may contain untranslated paragraphs, which must be detected and left out."""
    notes: tuple[str, ...]


class _Index(msgspec.Struct, frozen=True):
    """The content of `corpus.json`."""

    source: str
    notes: tuple[str, ...]
    licences: dict[str, str]
    sha256: dict[str, str]
    """The hex digest of each text file, by its path relative to the corpus folder."""


def load(cache: Path, source: str, version: str) -> Corpus | None:
    """Return the cached corpus, or None if it is absent, incomplete or damaged."""
    folder = cache / source / version
    try:
        index = msgspec.json.decode((folder / _INDEX_FILE).read_bytes(), type=_Index)
        is_intact = all(_hash_file(folder / name) == digest for name, digest in index.sha256.items())
    except FileNotFoundError, msgspec.DecodeError:
        return None
    if not is_intact:
        return None

    paths = [folder / name for name in sorted(index.sha256)]
    train = {path.stem: path for path in paths if path.parent.name == "train"}
    held_out = {path.stem: path for path in paths if path.parent.name == "held_out"}
    return Corpus(source=index.source, train=train, held_out=held_out, notes=index.notes, licences=index.licences)


def save(cache: Path, raw: RawText) -> Corpus:
    """Clean and select a source's paragraphs, write them to the cache, and return the resulting corpus."""
    source_folder = cache / raw.source
    source_folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".new-", dir=source_folder) as scratch:
        staging = Path(scratch) / raw.version
        removal_note = _write_text_files(staging, raw)

        names = sorted(path.relative_to(staging).as_posix() for path in staging.rglob("*.txt"))
        digests = {name: _hash_file(staging / name) for name in names}
        index = _Index(raw.source, (*raw.notes, removal_note), dict(raw.licences), digests)
        (staging / _INDEX_FILE).write_bytes(msgspec.json.format(msgspec.json.encode(index)))

        # Another process may have saved the same corpus meanwhile. Keep that one unless it is damaged.
        if load(cache, raw.source, raw.version) is None:
            remove_tree(source_folder / raw.version, ignore_errors=True)
            rename_path(staging, source_folder / raw.version)

    corpus = load(cache, raw.source, raw.version)
    assert corpus is not None
    return corpus


def _write_text_files(folder: Path, raw: RawText) -> str:
    """Write every language's training and held-out text, and return a note on how many paragraphs were removed."""
    (folder / "train").mkdir(parents=True)
    (folder / "held_out").mkdir(parents=True)

    removal_counts: list[str] = []
    for language in sorted(raw.train):
        held_out = _select_paragraphs(language, raw, raw.held_out[language])
        candidates = _select_paragraphs(language, raw, raw.train[language])
        # Training text is compared with the whole held-out source, not only with the part kept for scoring.
        train = cleaning.without_copies(candidates, held_out, cleaning.shared_run_chars(language))
        removal_counts.append(f"{language} {len(candidates) - len(train)} of {len(candidates)}")

        _write_paragraphs(folder / "train" / f"{language}.txt", train, TRAIN_LIMIT_BYTES)
        _write_paragraphs(folder / "held_out" / f"{language}.txt", held_out, HELD_OUT_LIMIT_BYTES)
    return f"Training paragraphs removed because they also stand in the held-out text: {', '.join(removal_counts)}."


def _select_paragraphs(language: str, raw: RawText, paragraphs: Sequence[str]) -> list[str]:
    """Return the cleaned paragraphs that are long enough, unique, and in the right language."""
    selected = cleaning.select(paragraphs, min_chars=raw.min_chars[language])
    if not raw.may_hold_english:
        return selected
    return [paragraph for paragraph in selected if cleaning.is_in_language(language, paragraph)]


def _write_paragraphs(path: Path, paragraphs: Sequence[str], limit_bytes: int) -> None:
    """Write one paragraph per line, and stop before the file would exceed `limit_bytes`."""
    content = "".join(f"{paragraph}\n" for paragraph in cleaning.take_within_limit(paragraphs, limit_bytes))
    path.write_bytes(content.encode())


def _hash_file(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()
