"""Finds and reads the text of `tapestry eval`. The text needs no policy, but a policy that covers it decides."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from peers.data.formats.rows import TEXT_FIELD, documents
from swarm.errors import DataError, PolicyError, UsageError
from swarm.sandbox.levels import NONE
from swarm.sovereignty.data_folder import list_folder
from swarm.sovereignty.formats import DATA_SUFFIXES, format_of
from swarm.sovereignty.labelling import LabelledFile, label_folder
from swarm.sovereignty.lattice import restrictions_of
from swarm.sovereignty.patterns import Patterns
from swarm.sovereignty.policy import POLICY_NAME, read_policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Use

_ABOUT_DATA = ("readme", "license", "licence", "dataset_info", "dataset_infos")
"""Stems of files that lie beside data, and are none."""


@dataclass(frozen=True)
class TextFile:
    """A data file, and how to read it."""

    path: Path
    field: str
    encoding: str = ""

    def documents(self, most_characters: int) -> Iterator[str]:
        """The documents in order, each cut at a length, with the line ends of Unix. Raises DataError or OSError."""
        form = format_of(self.path.name)
        with self.path.open("rb") as file:
            parts = self._parts(file)
            for text in parts if form is not None and form.has_rows else [_joined(parts, most_characters)]:
                whole = text[:most_characters].encode("utf-8", "replace").decode()  # JSON can hold half a character
                yield whole.replace("\r\n", "\n").replace("\r", "\n")

    def _parts(self, file: BinaryIO) -> Iterator[str]:
        try:
            yield from documents(file, str(self.path), field=self.field, encoding=self.encoding)
        except DataError as error:
            if any(f"{lack} {self.field!r}" in str(error) for lack in ("no field", "no header row with a column")):
                raise DataError(f"{error} (--field names another)") from None
            raise


def find_text(text: Path, field: str | None, jurisdiction: str | None, warn: Callable[[str], None]) -> list[TextFile]:
    """The files of a folder, or the one file, that may be scored.

    Raises:
        UsageError, DataError: there is no text.
        PolicyError: a policy is broken, or allows none of the text here.
    """
    if not text.exists():
        raise UsageError(f"--text: {text} does not exist")
    root = text.resolve()
    paths = [file.path for file in list_folder(root, enter_hidden=False).files] if root.is_dir() else [root]
    paths = [path for path in paths if path == root or path.stem.lower() not in _ABOUT_DATA]
    found: list[TextFile] = []
    refusals: list[PolicyError] = []
    # The nearest policy goes first. One above `text` counts for the files that it covers.
    for folder in sorted({folder for path in paths for folder in path.parents}, reverse=True):
        names = {path: path.relative_to(folder).as_posix() for path in paths if path.is_relative_to(folder)}
        if not names or not (folder / POLICY_NAME).is_file():
            continue
        policy = read_policy(folder / POLICY_NAME)
        matching = Patterns([dataset.files for dataset in policy.datasets]).assign(names.values()).matching
        ruled = {path for path, name in names.items() if matching[name] or folder.is_relative_to(root)}
        for file in (each for each in label_folder(folder, policy) if each.path in ruled) if ruled else ():
            refusal = _refusal(file, policy.isolation, jurisdiction)
            if refusal is None:
                found.append(TextFile(file.path, field or file.dataset.field, file.dataset.encoding))
            else:
                refusals.append(refusal)
        paths = [path for path in paths if path not in ruled]
    found += [TextFile(path, field or TEXT_FIELD) for path in paths if format_of(path.name) is not None]
    if not found:
        endings = ", ".join(DATA_SUFFIXES)
        raise refusals[0] if refusals else DataError(f"{text} holds no text: give files that end in {endings}")
    if refusals:
        warn(f"the policy leaves out {len(refusals):,} of {len(refusals) + len(found):,} files; {refusals[0]}")
    return sorted(found, key=lambda file: file.path)


def _refusal(file: LabelledFile, isolation: str, jurisdiction: str | None) -> PolicyError | None:
    dataset = file.dataset
    if Use.EVALUATION not in dataset.uses:
        remedy = f'add "{Use.EVALUATION}" to the `uses` of data set {dataset.name}, or give other text'
        return PolicyError(f"{file.path} is not for evaluation: {remedy}", Reason.PURPOSE_MISMATCH)
    if not restrictions_of(dataset, isolation).may_be_used_in(jurisdiction or ""):
        remedy = f"if this machine is there, give --jurisdiction {dataset.residency}"
        return PolicyError(f"{file.path} stays in {dataset.residency}: {remedy}", Reason.OUTSIDE_RESIDENCY)
    if isolation != NONE:
        cause = f"{file.path} needs isolation {isolation}, and `tapestry eval` has no sandbox"
        return PolicyError(f"{cause}: give other text", Reason.ISOLATION_TOO_LOW)
    return None


def _joined(parts: Iterator[str], most_characters: int) -> str:
    text = ""
    for part in parts:
        text += part
        if len(text) >= most_characters:
            break
    return text
