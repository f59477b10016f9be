"""Reads a user's own text for `tapestry demo --data DIR`.

DIR has one folder for each of the demo's three regions, and each must contain text. Names decide the language:

    DIR/eu/de.txt                 a file named after its language, or
    DIR/eu/de/...                 a folder of text files named after their language
    DIR/eu/anything-else.txt      all other text counts as one language, which is named after the region

Files are read as a peer reads them, in any format. One paragraph (a line) in ten, chosen by its hash, is held out.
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

_LANGUAGE_CODE = re.compile(r"[a-z]{2,3}")
_MIN_CHARS = 20


@dataclass(frozen=True)
class FolderText:
    """The corpus made from a user's folder, and the demo's regions with the languages found in each."""

    corpus: Corpus
    regions: tuple[PilotRegion, ...]
    accountings: Mapping[str, Accounting]
    """For each region, a summary of the files in its folder."""


def read_folder(folder: Path, cache: Path) -> FolderText:
    """Read the text in `folder/<region>/`, and store the selected paragraphs under `cache`.

    Raises:
        UsageError: The folder does not exist.
        DataError: A region's folder is missing, unreadable or short of text, or two regions share a language.
        PolicyError: A region's policy is missing or broken, or a file has no label.
    """
    if not folder.is_dir():
        raise UsageError(f"--data {folder} is not a folder")

    lines_by_language: dict[str, list[str]] = {}
    regions: list[PilotRegion] = []
    accountings: dict[str, Accounting] = {}
    for region in REGIONS:
        region_folder = folder / region.name
        region_survey = _survey_region(region_folder)
        accounting = accounting_of(folder, region_survey, region_survey.labelled)
        accountings[region.name] = accounting

        files_by_language = _group_by_language(region_folder, region, region_survey.labelled)
        duplicates = sorted(lines_by_language.keys() & files_by_language.keys())
        if duplicates:
            raise DataError(f"{region_folder}: {duplicates[0]!r} is a language of another region already")

        # A language that the demo does not know in this region gets the region's first jurisdiction.
        fallback = next(iter(region.jurisdictions.values()))
        jurisdictions = {language: region.jurisdictions.get(language, fallback) for language in files_by_language}
        regions.append(PilotRegion(region.name, jurisdictions))
        for language, files in files_by_language.items():
            lines_by_language[language] = _read_lines(files, accounting)

    raw = _split_off_held_out(folder, lines_by_language)
    try:
        corpus = store.load(cache, raw.source, raw.version)
        if corpus is None:
            corpus = store.save(cache, raw)
    except OSError as error:
        raise DataError(f"{cache} cannot be written: {error.strerror or error}") from error

    _require_enough_text(folder, corpus, regions)
    return FolderText(corpus=corpus, regions=tuple(regions), accountings=accountings)


def _survey_region(region_folder: Path) -> Survey:
    """List a region's files with the labels that its policy gives them."""
    if not region_folder.is_dir():
        names = ", ".join(region.name for region in REGIONS)
        raise DataError(f"{region_folder} is missing; --data needs one folder per region: {names}")
    return survey(region_folder, read_policy(find_policy(region_folder, None)))


def _group_by_language(
    region_folder: Path, region: PilotRegion, files: Sequence[LabelledFile]
) -> dict[str, list[LabelledFile]]:
    """Return a region's files by language, following the naming rules in the module's docstring."""
    files_by_language: dict[str, list[LabelledFile]] = {}
    for file in files:
        top_level_name = file.path.relative_to(region_folder).parts[0]
        stem = top_level_name.partition(".")[0]
        language = stem if _LANGUAGE_CODE.fullmatch(stem) else region.name
        files_by_language.setdefault(language, []).append(file)
    return files_by_language


def _read_lines(files: Sequence[LabelledFile], accounting: Accounting) -> list[str]:
    """Return the lines of all files, and add the readers' remarks to `accounting`."""
    lines: list[str] = []
    for file in files:
        parts = parts_of(DataFile.of(file), remarks=accounting.remarks)
        text = b"".join(part for part, _ in parts).decode()
        lines += text.splitlines()
    return lines


def _split_off_held_out(folder: Path, lines_by_language: Mapping[str, Sequence[str]]) -> RawText:
    """Divide the lines into training and held-out text. The result's version is a hash of all lines."""
    content_hash = hashlib.sha256()
    train: dict[str, list[str]] = {}
    held_out: dict[str, list[str]] = {}
    for language, lines in lines_by_language.items():
        content_hash.update("\n".join((language, *lines, "")).encode())
        train[language] = [line for line in lines if not in_held_out_tenth(line)]
        held_out[language] = [line for line in lines if in_held_out_tenth(line)]

    return RawText(
        source="folder",
        version=content_hash.hexdigest()[:16],
        train=train,
        held_out=held_out,
        licences=dict.fromkeys(lines_by_language, "as stated by the owner of the folder"),
        min_chars=dict.fromkeys(lines_by_language, _MIN_CHARS),
        may_hold_english=False,
        notes=(f"Text from the folder {folder.name}; held out: one line in ten by its hash.",),
    )


def _require_enough_text(folder: Path, corpus: Corpus, regions: Sequence[PilotRegion]) -> None:
    """Check that every language still has both training and held-out text after cleaning."""
    for region in regions:
        for language in region.jurisdictions:
            if corpus.train[language].stat().st_size == 0 or corpus.held_out[language].stat().st_size == 0:
                raise DataError(
                    f"{folder / region.name}: too little text in {language!r} to train on and to hold out "
                    f"(lines of at least {_MIN_CHARS} characters count)"
                )
