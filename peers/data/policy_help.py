"""Helps the user to write a data policy: suggests one for a folder, and names all keys that a written one lacks."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, cast

import msgspec

from peers.data.new_policy import datasets_for_peer, format_key, format_policy
from swarm.errors import DataError, PolicyError, TapestryError, UnlabelledDataError, UsageError
from swarm.sovereignty.files.data_folder import (
    ABOUT_DATA,
    MEGATRON_PAIR,
    NO_DATA_FORMAT,
    NO_PARTNER,
    SCAN,
    STYLE_SHEET,
    LeftOut,
    describe_left_out,
    list_folder,
    metadata_keyword,
)
from swarm.sovereignty.files.formats import DATA_SUFFIXES, MEGATRON_SUFFIX, pattern_for
from swarm.sovereignty.files.patterns import normalise_name
from swarm.sovereignty.labels import Label
from swarm.sovereignty.policy import POLICY_NAME, POLICY_VERSION, Dataset, read_policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Use
from swarm.text.decoding import NotTextError, decode_document

UNKNOWN_RESIDENCY = "??"
"""Stands in a suggested policy for a country that the user has yet to name. A saved policy with it is refused."""


def suggested_policy(folder: Path, jurisdiction: str | None, *, script_sees_folder: bool = False) -> str:
    """Return the text of a policy for a folder's data files, with the strictest label that still lets updates out.

    Raises:
        DataError: see `data_patterns`.
    """
    return format_policy(suggested_datasets(folder, jurisdiction, script_sees_folder=script_sees_folder)).rstrip()


def suggested_datasets(folder: Path, jurisdiction: str | None, *, script_sees_folder: bool = False) -> list[Dataset]:
    """Return the data sets of `suggested_policy`, and raise the same errors."""
    labels = _example_dataset(data_patterns(folder, script_sees_folder=script_sees_folder), jurisdiction)
    return datasets_for_peer(folder, labels, script_sees_folder=script_sees_folder)


def data_patterns(folder: Path, *, script_sees_folder: bool = False) -> tuple[str, ...]:
    """Return a glob pattern for each suffix among a folder's data files. Data set cards and metadata add none.

    Args:
        script_sees_folder: whether the user's own script trains, which may read formats that Tapestry cannot.

    Raises:
        DataError: the folder cannot be listed, or holds no data. The message names the files that it does hold.
    """
    listing = list_folder(folder, enter_hidden=False)
    patterns = {pattern_for(file.path.name) for file in listing.files if not metadata_keyword(file.path.name)}
    if script_sees_folder:
        causes = (NO_DATA_FORMAT, MEGATRON_PAIR, NO_PARTNER, SCAN, STYLE_SHEET)
        unknown = (entry for entry in listing.left_out if entry.why in causes)
        suffixes = (entry.path.suffix for entry in unknown)
        patterns |= {f"**/*{normalise_name(suffix)}" for suffix in suffixes if suffix[1:].isalnum()}
    if patterns:
        return tuple(sorted(patterns))
    # Tokens beside text were probably made from it, so they get a pattern only if they are alone.
    if any(entry.why == MEGATRON_PAIR for entry in listing.left_out):
        return (f"**/*{MEGATRON_SUFFIX}",)

    left_out = (*listing.left_out, *(LeftOut(file.path, ABOUT_DATA) for file in listing.files))
    known = " or ".join(f"*{suffix}" for suffix in DATA_SUFFIXES)
    details = "".join(f"; {cause}" for cause in describe_left_out(left_out))
    raise DataError(f"{folder} holds neither a {POLICY_NAME} nor data: no {known} file with text in it{details}")


def policy_text(globs: Sequence[str], jurisdiction: str | None) -> str:
    """Return the TOML of a policy with one data set, which covers the files that match `globs`."""
    return format_policy([_example_dataset(globs, jurisdiction)]).rstrip()


def _example_dataset(globs: Sequence[str], jurisdiction: str | None) -> Dataset:
    return Dataset(
        name="my texts",
        files=tuple(globs),
        label=Label.SOVEREIGN,
        residency=jurisdiction or UNKNOWN_RESIDENCY,
        licence="unknown",
        language="und",
        uses=(Use.SHARED_BASE,),
    )


def unlabelled_error(folder: Path, jurisdiction: str | None, *, script_sees_folder: bool = False) -> TapestryError:
    """Return the error for a data folder without a policy file. If the folder has data, it suggests a policy."""
    try:
        return missing_policy_error(
            folder, suggested_policy(folder, jurisdiction, script_sees_folder=script_sees_folder)
        )
    except DataError as no_data:
        return no_data


def missing_policy_error(folder: Path, text: str) -> TapestryError:
    """Return an error that asks the user to save `text`, which is attached as a note, as the folder's policy."""
    error = UnlabelledDataError(
        f"{folder} has no {POLICY_NAME}: data without a label is refused; save the text above there, once it is true"
    )
    error.add_note(text)
    return error


def policy_errors(path: Path, jurisdiction: str | None) -> Iterator[TapestryError]:
    """Yield one error that names all keys that a policy file lacks, or else the first other error in it, if any."""
    missing = _missing_keys(path, jurisdiction)
    if any("label = " in entry for entry in missing):
        yield UnlabelledDataError(f"{path} lacks {'; '.join(missing)}: data without a label is refused")
    elif missing:
        yield PolicyError(f"{path} lacks {'; '.join(missing)}", Reason.MISSING_FIELD)
    else:
        try:
            read_policy(path)
        except (PolicyError, UsageError) as error:
            yield error


def _missing_keys(path: Path, jurisdiction: str | None) -> list[str]:
    """Return each table's missing keys with example values, or nothing if the file is too broken to tell."""
    try:
        document: dict[str, Any] = msgspec.toml.decode(decode_document(path.read_bytes()))
    except OSError, NotTextError, msgspec.DecodeError, ValueError, RecursionError:
        return []
    if document.get("version", POLICY_VERSION) != POLICY_VERSION:
        return []  # another version has other keys
    tables = document.get("dataset", [])
    if not isinstance(tables, list) or not all(isinstance(table, dict) for table in cast(list[object], tables)):
        return []

    missing: list[str] = []
    if "version" not in document:
        missing.append(f"version = {POLICY_VERSION}")

    example = _example_dataset(["**/*.txt"], jurisdiction)
    required = [field.name for field in msgspec.structs.fields(Dataset) if field.required]
    for number, table in enumerate(cast(list[dict[str, object]], tables), 1):
        lacking = [format_key(example, key) for key in required if key not in table]
        if lacking:
            missing.append(f"in [[dataset]] {number} {', '.join(lacking)}")
    return missing
