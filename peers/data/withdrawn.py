"""Leaves withdrawn data out of a data folder's files, even if the folder and its policy still have it.

A file is withdrawn if it belongs to a withdrawn data set or folder, has the path of a withdrawn file, or has the same
content as one. Text that was both changed and moved cannot be recognised, and neither can a passage in another file.
"""

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from peers.data.fingerprint import Fingerprint, fingerprint_files, list_contents, path_text
from swarm.sovereignty.files.data_folder import LeftOut
from swarm.sovereignty.files.labelling import LabelledFile
from swarm.sovereignty.withdrawn import WithdrawnData, read_withdrawn

_IN_DATASET = "its data set was withdrawn, so new text needs a data set with another name"
_IN_FOLDER = "its folder was withdrawn, so new text needs another folder"
_WITHDRAWN = "it was withdrawn, under this name or another"


@dataclass(frozen=True)
class RemainingFiles:
    """The files of a folder that have not been withdrawn."""

    fingerprints: dict[LabelledFile, Fingerprint]
    """The remaining files in their original order, each with its fingerprint."""
    left_out: list[LeftOut]


def sort_out_withdrawn(
    folder: Path,
    files: Sequence[LabelledFile],
    withdrawn: Sequence[WithdrawnData],
    cache: Path | None,
    progress: Callable[[int], None] = lambda _: None,
) -> RemainingFiles:
    """Hash a data folder's files as `fingerprint_files` does with its `cache`, and separate the withdrawn ones."""
    names = {data.name for data in withdrawn if data.kind == "dataset"}
    folder_prefixes = tuple(data.name + os.sep for data in withdrawn if data.kind == "folder")
    paths = {path for data in withdrawn for path in data.paths}
    digests = {digest for data in withdrawn for digest in data.digests}
    versions = {version for data in withdrawn for version in data.versions}

    # Names come first, so that a file which is known to be withdrawn is not even opened.
    reasons: dict[LabelledFile, str] = {}
    resolved_folder = folder.resolve()
    for file in files if withdrawn else ():
        path = path_text(resolved_folder / file.path.relative_to(folder))
        if file.dataset.name in names:
            reasons[file] = _IN_DATASET
        elif path.startswith(folder_prefixes):
            reasons[file] = _IN_FOLDER
        elif path in paths:
            reasons[file] = _WITHDRAWN

    hashed = fingerprint_files([file for file in files if file not in reasons], cache, progress)
    remaining = {file: fingerprint for file, fingerprint in hashed.items() if fingerprint.digest not in digests}
    if versions:
        # Earlier releases kept no digests of single files, but a renamed data set still has its version.
        renamed = {listed.source for listed in list_contents(folder, remaining) if listed.version in versions}
        remaining = {file: remaining[file] for file in remaining if file.dataset.name not in renamed}

    left_out = [LeftOut(file.path, reasons.get(file, _WITHDRAWN)) for file in files if file not in remaining]
    return RemainingFiles(remaining, left_out)


def without_withdrawn(files: Sequence[LabelledFile], folder: Path, state: Path) -> tuple[LabelledFile, ...]:
    """Return those of a data folder's files that have not been withdrawn in a state folder, which is only read."""
    withdrawn = read_withdrawn(state)
    if not withdrawn:
        return tuple(files)
    return tuple(sort_out_withdrawn(folder, files, withdrawn, cache=None).fingerprints)
