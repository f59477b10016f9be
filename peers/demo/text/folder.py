"""Reads a user's own text for the pilot: one folder per region.

    DIR/eu/de.txt                 a file named by its language, or
    DIR/eu/de/...                 a folder of text files named by its language
    DIR/eu/anything-else.txt      all other text counts as one language named like the region

The regions are the pilot's three, and each must hold text. One paragraph (a line) in ten, by its hash, is held out.
Files are read as a peer reads them, in any format.
"""

import hashlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from peers.data.accounting import Accounting, accounting_of
from peers.data.gather import DataFile, parts_of
from peers.demo.text import store
from peers.demo.text.cleaning import in_held_out_tenth
from peers.demo.text.regions import REGIONS, PilotRegion
from peers.demo.text.store import Corpus, RawText
from swarm.errors import DataError, UsageError
from swarm.sovereignty.files.labelling import LabelledFile, Survey, survey
from swarm.sovereignty.policy import find_policy, read_policy

_LANGUAGE = re.compile(r"[a-z]{2,3}")
_MIN_CHARS = 20


@dataclass(frozen=True)
class FolderText:
    """The folder's corpus, and the pilot's regions with the languages found in each."""

    corpus: Corpus
    regions: tuple[PilotRegion, ...]
    accountings: Mapping[str, Accounting]
    """By region."""


def read_folder(folder: Path, cache: Path) -> FolderText:
    """Reads DIR/<region>/... and keeps the selection under `cache`.

    Raises:
        UsageError: the folder does not exist.
        DataError: a region's folder is missing, unreadable or short of text, or two regions share a language.
        PolicyError: a region's policy is missing or broken, or a file has no label.
    """
    if not folder.is_dir():
        raise UsageError(f"--data {folder} is not a folder")
    lines: dict[str, list[str]] = {}
    regions: list[PilotRegion] = []
    accountings: dict[str, Accounting] = {}
    content = hashlib.sha256()
    for region in REGIONS:
        surveyed = _survey(folder / region.name)
        accounting = accountings[region.name] = accounting_of(folder, surveyed, surveyed.labelled)
        found = _languages(folder, region, surveyed.labelled)
        if shared := sorted(lines.keys() & found.keys()):
            raise DataError(f"{folder / region.name}: {shared[0]!r} is a language of another region already")
        home = next(iter(region.jurisdictions.values()))
        regions.append(PilotRegion(region.name, {name: region.jurisdictions.get(name, home) for name in found}))
        for language, files in found.items():
            read = (parts_of(DataFile.of(file), remarks=accounting.remarks) for file in files)
            texts = (b"".join(part for part, _ in parts).decode() for parts in read)
            lines[language] = [line for text in texts for line in text.splitlines()]
            content.update("\n".join((language, *lines[language], "")).encode())
    raw = RawText(
        source="folder",
        version=content.hexdigest()[:16],
        train={name: [line for line in text if not in_held_out_tenth(line)] for name, text in lines.items()},
        held_out={name: [line for line in text if in_held_out_tenth(line)] for name, text in lines.items()},
        licences=dict.fromkeys(lines, "as stated by the owner of the folder"),
        min_chars=dict.fromkeys(lines, _MIN_CHARS),
        may_hold_english=False,
        notes=(f"Text from the folder {folder.name}; held out: one line in ten by its hash.",),
    )
    try:
        corpus = store.load(cache, raw.source, raw.version) or store.save(cache, raw)
    except OSError as error:
        raise DataError(f"{cache} cannot be written: {error.strerror or error}") from error
    for region in regions:
        for language in region.jurisdictions:
            if not (corpus.train[language].stat().st_size and corpus.held_out[language].stat().st_size):
                raise DataError(
                    f"{folder / region.name}: too little text in {language!r} to train on and to hold out "
                    f"(lines of at least {_MIN_CHARS} characters count)"
                )
    return FolderText(corpus=corpus, regions=tuple(regions), accountings=accountings)


def _survey(home: Path) -> Survey:
    if not home.is_dir():
        names = ", ".join(known.name for known in REGIONS)
        raise DataError(f"{home} is missing; --data needs one folder per region: {names}")
    return survey(home, read_policy(find_policy(home, None)))


def _languages(folder: Path, region: PilotRegion, files: Sequence[LabelledFile]) -> dict[str, list[LabelledFile]]:
    """The region's files by language."""
    found: dict[str, list[LabelledFile]] = {}
    for file in files:
        name = file.path.relative_to(folder / region.name).parts[0].partition(".")[0]
        found.setdefault(name if _LANGUAGE.fullmatch(name) else region.name, []).append(file)
    return found
