"""Helps to write a policy: suggests one for a folder, and names all keys that a written one lacks."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, cast

import msgspec

from swarm.errors import DataError, PolicyError, TapestryError, UnlabelledDataError, UsageError
from swarm.sovereignty.files.data_folder import (
    ABOUT_DATA,
    NO_DATA_FORMAT,
    LeftOut,
    describe_left_out,
    list_folder,
    metadata_keyword,
)
from swarm.sovereignty.files.formats import DATA_SUFFIXES, pattern_for
from swarm.sovereignty.files.patterns import normalise_name
from swarm.sovereignty.policy import POLICY_NAME, POLICY_VERSION, Dataset, read_policy
from swarm.sovereignty.reasons import Reason
from swarm.text.decoding import NotTextError, decode_document

_COMMENTS = {
    "label": "  # open | controlled | sovereign | private",
    "residency": "  # whose law applies: a two-letter ISO 3166 code such as DE",
    "licence": "  # such as CC0-1.0",
    "language": "  # such as de",
    "uses": "  # shared-base | sovereign-build | evaluation",
}


def suggested_policy(folder: Path, jurisdiction: str | None, *, shows_all: bool = False) -> str:
    """A policy that labels all data files of a folder, as strictly as rounds allow. Raises as `data_patterns`."""
    return policy_text(data_patterns(folder, shows_all=shows_all), jurisdiction)


def data_patterns(folder: Path, *, shows_all: bool = False) -> tuple[str, ...]:
    """A pattern for each ending of a folder's data. Cards and metadata add none. `shows_all` is as in `choose`.

    Raises:
        DataError: the folder cannot be listed, or holds no data; the message names the files that it does hold.
    """
    listing = list_folder(folder, enter_hidden=False)
    patterns = {pattern_for(file.path.name) for file in listing.files if not metadata_keyword(file.path.name)}
    if shows_all:
        others = (each.path.name for each in listing.left_out if each.why == NO_DATA_FORMAT)
        patterns |= {f"**/*{normalise_name(ending)}" for name in others if (ending := Path(name).suffix)[1:].isalnum()}
    if not patterns:
        left_out = (*listing.left_out, *(LeftOut(file.path, ABOUT_DATA) for file in listing.files))
        known, said = (
            " or ".join(f"*{each}" for each in DATA_SUFFIXES),
            "".join(f"; {e}" for e in describe_left_out(left_out)),
        )
        raise DataError(f"{folder} holds neither a {POLICY_NAME} nor data: no {known} file with text in it{said}")
    return tuple(sorted(patterns))


def policy_text(globs: Sequence[str], jurisdiction: str | None) -> str:
    values = _examples(globs, jurisdiction or "??")
    table = "\n".join(f"{key} = {value}{_COMMENTS.get(key, '')}" for key, value in values.items())
    return f"version = {POLICY_VERSION}\n\n[[dataset]]\n{table}"


def _examples(globs: Sequence[str], residency: str) -> dict[str, str]:
    return {
        "name": '"my texts"',
        "files": "[" + ", ".join(f'"{glob}"' for glob in globs) + "]",
        "label": '"sovereign"',
        "residency": f'"{residency}"',
        "licence": '"unknown"',
        "language": '"und"',
        "uses": '["shared-base"]',
    }


def unlabelled_error(folder: Path, jurisdiction: str | None, *, shows_all: bool = False) -> TapestryError:
    """The refusal of a data folder without a policy file, with a policy to save in its notes."""
    try:
        return missing_policy_error(folder, suggested_policy(folder, jurisdiction, shows_all=shows_all))
    except DataError as no_data:
        return no_data


def missing_policy_error(folder: Path, text: str) -> TapestryError:
    error = UnlabelledDataError(
        f"{folder} has no {POLICY_NAME}: data without a label is refused; save the text above there, once it is true"
    )
    error.add_note(text)
    return error


def policy_errors(path: Path, jurisdiction: str | None) -> Iterator[TapestryError]:
    """All keys that a policy file lacks, or the first other error in it."""
    missing = _missing_keys(path, jurisdiction)
    if any("label = " in each for each in missing):
        yield UnlabelledDataError(f"{path} lacks {'; '.join(missing)}: data without a label is refused")
    elif missing:
        yield PolicyError(f"{path} lacks {'; '.join(missing)}", Reason.MISSING_FIELD)
    else:
        try:
            read_policy(path)
        except (PolicyError, UsageError) as error:
            yield error


def _missing_keys(path: Path, jurisdiction: str | None) -> list[str]:
    """Missing keys by table, as they could be written; none if the file is too broken to tell."""
    try:
        found: dict[str, Any] = msgspec.toml.decode(decode_document(path.read_bytes()))
    except (OSError, NotTextError, msgspec.DecodeError, ValueError, RecursionError):
        return []
    if found.get("version", POLICY_VERSION) != POLICY_VERSION:
        return []  # another version has other keys
    missing = [] if "version" in found else [f"version = {POLICY_VERSION}"]
    tables = found.get("dataset", [])
    if not isinstance(tables, list) or not all(isinstance(each, dict) for each in cast(list[object], tables)):
        return []
    examples = _examples(["**/*.txt"], jurisdiction or "??")
    needed = [each.name for each in msgspec.structs.fields(Dataset) if each.required]
    for number, table in enumerate(cast(list[dict[str, object]], tables), 1):
        lacking = [f"{key} = {examples.get(key, '...')}" for key in needed if key not in table]
        if lacking:
            missing.append(f"in [[dataset]] {number} {', '.join(lacking)}")
    return missing
