"""Finds the settings with which `tapestry data show` prints one file, and what a peer does with that file.

Any file of a known format can be printed, even without a policy, because its text helps to decide on its label.
"""

import os
from dataclasses import dataclass
from pathlib import Path

from peers.data.accounting import Accounting, relative_name
from peers.data.choice import select_data
from peers.data.gather import DataFile
from swarm.errors import DataError, PolicyError, UsageError
from swarm.sovereignty.files import labelling
from swarm.sovereignty.files.data_folder import unknown_format
from swarm.sovereignty.files.formats import FileKind, format_of
from swarm.sovereignty.policy import POLICY_NAME


@dataclass(frozen=True)
class Preview:
    """One file to print."""

    file: DataFile
    path: str
    """The path within the data folder."""
    use: str
    """A sentence that says whether a peer trains on the file."""
    accounting: Accounting
    """Collects the remarks on this file alone."""


def find_preview(argument: Path, file: Path | None, policy: Path | None) -> Preview:
    """Return the preview of `file` in the data folder `argument`, or else of the file `argument` itself.

    Raises:
        UsageError: a path does not exist, or the file is outside the folder.
        DataError: the file has no known format.
    """
    folder, path = _find_in_folder(argument, file) if file is not None else _find_folder_of(argument, policy)
    file_format = format_of(path.name)
    if file_format is None:
        raise DataError(f"{path}: {unknown_format(path, 0).why}")
    data_file, use = _find_settings(folder, path, policy)

    hints: list[str] = []
    is_folder_guessed = file is None and not (folder / POLICY_NAME).is_file()
    if is_folder_guessed and file_format.kind is FileKind.HTML:
        hints.append(
            f"warning: no policy marks the data folder, so style sheets outside {folder} are not applied: "
            "to see what would be learnt, name the data folder, and give the page with --file"
        )
    return Preview(data_file, relative_name(folder, path), use, Accounting(folder, 0, (), hints))


def _find_in_folder(folder: Path, file: Path) -> tuple[Path, Path]:
    """Return the folder and the file as absolute paths. The file may be relative to the folder or to the shell's."""
    if not folder.is_dir():
        raise UsageError(f"data folder {folder} does not exist")
    folder = folder.resolve()
    for path in map(_resolve_folders, (folder / file, file)):
        if path.is_file() and path.is_relative_to(folder):
            return folder, path
    raise UsageError(f"{folder} has no file {file}")


def _find_folder_of(file: Path, policy: Path | None) -> tuple[Path, Path]:
    """Return the nearest folder above a file that has a policy, or else its own, and the file as absolute paths."""
    if policy is not None:
        raise UsageError("a policy's patterns begin at the data folder: name that, and give the file with --file")
    path = _resolve_folders(file)
    folders_with_policy = (folder for folder in path.parents if (folder / POLICY_NAME).is_file())
    return next(folders_with_policy, path.parent), path


def _resolve_folders(path: Path) -> Path:
    """Return an absolute path with the same last name, since a link is labelled by its own name."""
    return path.parent.resolve() / path.name


def _find_settings(folder: Path, path: Path, policy: Path | None) -> tuple[DataFile, str]:
    """Return how a file is read, and what a peer does with it."""
    with_defaults = DataFile(path=os.fsencode(path), depth=len(path.relative_to(folder).parts))
    try:
        selection = select_data(folder, policy)
        survey = labelling.survey(folder, selection.rules)
    except (PolicyError, DataError) as error:
        return with_defaults, f"read with the default settings, because a peer would refuse the folder: {error}"

    labelled = next((file for file in survey.labelled if file.path == path), None)
    data_file = with_defaults if labelled is None else DataFile.of(labelled)
    if labelled in selection.trained:
        return data_file, f"a peer trains on it, in the data set {data_file.dataset}"
    if labelled in selection.evaluation_text:
        return data_file, f"a peer scores on it, in the data set {data_file.dataset}"
    causes = (file.why for file in selection.left_out if path.is_relative_to(file.path))
    return data_file, f"a peer leaves it out: {next(causes, 'it is no data')}"
