"""Finds and reads the text of `tapestry eval`. The text needs no policy, but a policy that covers it decides."""

import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from peers.data.accounting import Accounting
from peers.data.formats.fields import FieldError
from peers.data.formats.remarks import Remarks
from peers.data.formats.rows import TEXT_FIELD, documents
from peers.data.gather import DataFile
from swarm.charter.countries import code_of, named
from swarm.errors import DataError, PolicyError, UsageError
from swarm.sandbox.levels import NONE
from swarm.sovereignty.data_folder import list_folder
from swarm.sovereignty.formats import DATA_SUFFIXES, format_of
from swarm.sovereignty.labelling import LabelledFile, survey
from swarm.sovereignty.lattice import restrictions_of
from swarm.sovereignty.left_out import ABOUT_DATA, LeftOut, card_word, causes, unknown_format
from swarm.sovereignty.patterns import Patterns
from swarm.sovereignty.policy import POLICY_NAME, Quoting, read_policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Use


@dataclass(frozen=True)
class TextFile:
    """A data file, and how to read it."""

    path: Path
    field: str
    encoding: str = ""
    quoting: Quoting = "auto"
    remarks: Remarks | None = None

    def documents(self, most_characters: int) -> Iterator[str]:
        """The documents in order, each cut at a length, with the line ends of Unix. Raises DataError or OSError."""
        form = format_of(self.path.name)
        with self.path.open("rb") as file:
            parts = self._parts(file)
            for text in parts if form is not None and form.has_rows else [_joined(parts, most_characters)]:
                whole = text[:most_characters].encode("utf-8", "replace").decode()  # JSON can hold half a character
                yield whole.replace("\r\n", "\n").replace("\r", "\n")

    @property
    def source(self) -> DataFile:
        return DataFile(path=os.fsencode(self.path), field=self.field, encoding=self.encoding, quoting=self.quoting)

    def _parts(self, file: BinaryIO) -> Iterator[str]:
        try:
            yield from documents(
                file,
                str(self.path),
                field=self.field,
                encoding=self.encoding,
                quoting=self.quoting,
                remarks=self.remarks,
            )
        except FieldError as error:
            raise DataError(f"{error.lack} (--field names another, such as {error.likely!r})") from None


def find_text(
    text: Path, field: str | None, jurisdiction: str | None, warn: Callable[[str], None]
) -> tuple[list[TextFile], Accounting]:
    """The files of a folder, or the one file, that may be scored; and the others.

    Raises:
        UsageError, DataError: there is no text.
        PolicyError: a policy is broken, or allows none of the text here.
    """
    if not text.exists():
        raise UsageError(f"--text: {text} does not exist")
    root = text.resolve()
    paths, left_out = _listed(root)
    remarks = Remarks()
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
        if not ruled:
            continue
        surveyed = survey(folder, policy)
        left_out += [each for each in surveyed.left_out if each.path in ruled]
        for file in (each for each in surveyed.labelled if each.path in ruled):
            dataset, refusal = file.dataset, _refusal(file, policy.isolation, jurisdiction)
            if refusal is None:
                found.append(TextFile(file.path, field or dataset.field, dataset.encoding, dataset.quoting, remarks))
            else:
                refusals.append(refusal)
                left_out.append(LeftOut(file.path, f"the policy does not allow its data set {dataset.name} here"))
        paths = [path for path in paths if path not in ruled]
    found += [TextFile(path, field or TEXT_FIELD, remarks=remarks) for path in paths]
    if not found:
        lack = "; ".join(
            (f"{text} holds no text: give files that end in {', '.join(DATA_SUFFIXES)}", *causes(left_out))
        )
        raise refusals[0] if refusals else DataError(lack)
    if refusals:
        warn(f"the policy leaves out {len(refusals):,} of {len(refusals) + len(found):,} files; {refusals[0]}")
    read_bytes = sum(file.path.stat().st_size for file in found)
    return sorted(found, key=lambda file: file.path), Accounting(root, read_bytes, left_out, remarks=remarks)


def _listed(root: Path) -> tuple[list[Path], list[LeftOut]]:
    """The data files of a folder, or the one file; and the others. A card counts only if it is the one file."""
    if not root.is_dir():
        return ([root], []) if format_of(root.name) else ([], [unknown_format(root, root.stat().st_size)])
    listing = list_folder(root, enter_hidden=False)
    cards = [LeftOut(file.path, ABOUT_DATA) for file in listing.files if card_word(file.path.name)]
    others = [each for each in listing.left_out if each.path.name != POLICY_NAME]
    return [file.path for file in listing.files if not card_word(file.path.name)], [*cards, *others]


def _refusal(file: LabelledFile, isolation: str, jurisdiction: str | None) -> PolicyError | None:
    dataset = file.dataset
    if Use.EVALUATION not in dataset.uses:
        remedy = f'add "{Use.EVALUATION}" to the `uses` of data set {dataset.name}, or give other text'
        return PolicyError(f"{file.path} is not for evaluation: {remedy}", Reason.PURPOSE_MISMATCH)
    here = "" if jurisdiction is None else code_of(jurisdiction, "--jurisdiction", [dataset.residency])
    if not restrictions_of(dataset, isolation).may_be_used_in(here):
        remedy = f"if this machine is there, give --jurisdiction {dataset.residency}"
        return PolicyError(f"{file.path} stays in {named(dataset.residency)}: {remedy}", Reason.OUTSIDE_RESIDENCY)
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
