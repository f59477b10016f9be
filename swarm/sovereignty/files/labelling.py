"""Assigns each file in a data folder to one of the policy's data sets, and thereby gives it a label.

A label says how far anything derived from the data may travel. No file is trained on without exactly one. An *ending*
is a file name's extension, and a *card* is a file that describes a data set. The rules are:

1. `formats.py` recognises data files by their names. Hidden files and all other files are never read.
2. Every data file belongs to exactly one data set, according to the patterns of `patterns.py`. A file that two data
   sets cover is refused, also if they cover it under two different names. No data set covers what it excludes.
3. Nothing outside the folder is reached, whether by `..`, an absolute pattern or a link (`data_folder.py`).
4. A file that no data set covers is refused if it has one of the endings in `ALWAYS_DATA`, and is left out otherwise.
   One that the policy excludes is refused only if a user's script could still read it.
5. `.md` and `.json` files often only describe data, so they need a pattern that names their ending. So do documents and
   mail, because someone who wrote `*` for an earlier release did not mean to label those.
6. Cards and metadata, such as `README.md`, are left out unless a pattern spells out their name.
7. For a user's own script, files of any format are data if a pattern names their ending, such as `**/*.png`.
8. An exclusion such as `a.mbox#7` leaves the mailbox in its data set, without its seventh mail.
9. A command may read further endings, as packing does Megatron's `.bin`. They are data only if a pattern names them.
10. Files that LibreOffice would have to convert are left out if it is not installed.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from swarm.errors import DataError, PolicyError, UnlabelledDataError
from swarm.sandbox.levels import NONE
from swarm.sovereignty.files.data_folder import (
    ABOUT_DATA,
    DataFile,
    LeftOut,
    describe_left_out,
    list_folder,
    metadata_keyword,
)
from swarm.sovereignty.files.exclusions import Exclusions
from swarm.sovereignty.files.formats import DATA_SUFFIXES, missing_converter, pattern_for
from swarm.sovereignty.files.patterns import DatasetPattern, Patterns, normalise_name
from swarm.sovereignty.lattice import restrictions_of
from swarm.sovereignty.policy import POLICY_NAME, Dataset, Policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Use

ALWAYS_DATA = (".txt", ".jsonl", ".parquet")
"""The endings of files that are refused without a label.

Other unlabelled files are only left out, because folders that were prepared for older releases contain some.
"""
_OFTEN_METADATA = (".md", ".json")


@dataclass(frozen=True, slots=True)
class LabelledFile:
    """A data file, and the data set that it belongs to."""

    path: Path
    dataset: Dataset
    size_bytes: int = 0
    excluded_mails: tuple[int, ...] = ()
    """The numbers of the mails that the data set excludes, if the file is a mailbox."""
    depth: int = 0
    """How many parts of the path are within the data folder: 1 for a file directly in it."""


@dataclass(frozen=True, slots=True)
class Survey:
    """The result of applying a policy to a data folder, with files sorted by path."""

    labelled: tuple[LabelledFile, ...]
    left_out: tuple[LeftOut, ...]
    hints: tuple[str, ...]
    """A sentence for each pattern that matches nothing, and each exclusion that has no effect."""


def label_folder(folder: Path, policy: Policy) -> tuple[LabelledFile, ...]:
    """Return only the labelled files of `survey`, and raise the same errors."""
    return survey(folder, policy).labelled


def survey(
    folder: Path, policy: Policy, *, script_sees_folder: bool = False, further_endings: Collection[str] = ()
) -> Survey:
    """Assign every data file below a folder to its data set, and list the files that are left out.

    Args:
        script_sees_folder: Whether a user's script can see the whole folder. It could then read a file such as
            `LICENSE.txt`, so that file needs a label too.
        further_endings: Lower-case endings that the caller can read besides the usual formats (rule 9).

    Raises:
        UsageError: The folder does not exist.
        DataError: It is not a folder, is unreadable, contains no data files, or has a link that leads out.
        UnlabelledDataError: A data file is covered by no data set, or by more than one.
    """
    script_endings = _named_endings(policy) if script_sees_folder else set[str]()
    endings = script_endings | _named_endings(policy).intersection(further_endings)
    listing = list_folder(folder, enter_hidden=names_hidden_paths(policy), endings=endings)
    patterns = Patterns([dataset.files for dataset in policy.datasets])
    matches = patterns.assign(file.name for file in listing.files)
    hints = matches.hints()
    exclusions = Exclusions(policy, listing.files)

    labelled: list[LabelledFile] = []
    trained: dict[str, int] = {}
    policy_path = folder / POLICY_NAME
    left_out = [file for file in listing.left_out if file.path != policy_path]
    for file in listing.files:
        excluding = exclusions.datasets_excluding(file.name)
        matching = [pattern for pattern in matches.matching[file.name] if pattern.dataset not in excluding]
        if excluding and not matching:
            left_out.append(_leave_out_excluded(file, script_sees_folder))
            continue

        outcome = _skip_unless_named(file, matching, script_sees_folder, script_endings)
        if outcome is None:
            outcome = _label_file(file, matching, policy, hints)
        if isinstance(outcome, LeftOut):
            left_out.append(outcome)
            continue

        index = matching[0].dataset  # All patterns of a labelled file are of one data set.
        mails = exclusions.mails(index, file.name)
        labelled.append(replace(outcome, excluded_mails=mails) if mails else outcome)
        if not is_for_evaluation_alone(outcome.dataset):
            trained[file.name] = index

    hints += exclusions.warnings(matches, trained)
    _require_one_label_each(listing.files, labelled)
    left_out.sort(key=lambda file: file.path.parts)
    if not labelled:
        raise DataError(_explain_no_data(folder, left_out, hints, script_sees_folder))
    return Survey(tuple(labelled), tuple(left_out), tuple(hints))


def _named_endings(policy: Policy) -> set[str]:
    """Return the lower-case endings that the policy's patterns name."""
    endings: set[str] = set()
    for dataset in policy.datasets:
        endings.update(Path(pattern).suffix.lower() for pattern in dataset.files)
    return endings - {""}


def _leave_out_excluded(file: DataFile, script_sees_folder: bool) -> LeftOut:
    """Leave out an excluded file that no other data set covers, or refuse it (rule 4)."""
    if script_sees_folder and normalise_name(file.path.suffix) in ALWAYS_DATA:
        raise UnlabelledDataError(f"{file.path} is excluded, but your script sees it: move it out of the folder")
    data_bytes = 0 if metadata_keyword(file.path.name) else file.size_bytes
    return LeftOut(file.path, "the policy excludes it", data_bytes)


def _skip_unless_named(
    file: DataFile, matching: Collection[DatasetPattern], script_sees_folder: bool, script_endings: Collection[str]
) -> LeftOut | None:
    """Leave out a card or a document that no pattern names explicitly (rules 5, 6 and 10), or else return None.

    Args:
        matching: The patterns that match the file, each with the index of its data set.
        script_endings: The endings that count as data only because a user's script reads them (rule 7).
    """
    patterns = [pattern.text for pattern in matching]
    ending = normalise_name(file.path.suffix)

    always_needs_label = script_sees_folder and ending in ALWAYS_DATA
    if not always_needs_label and _is_unnamed_card(file, patterns):
        return LeftOut(file.path, ABOUT_DATA)

    if file.format is not None and file.format.is_document and ending not in script_endings:
        if why := missing_converter(file.format.kind):
            return LeftOut(file.path, why, file.size_bytes)
        needed_pattern = pattern_for(file.path.name)
        if not _names_ending(patterns, needed_pattern.removeprefix("**/*")):
            why = f'its text is extracted only if a pattern names its ending, as "{needed_pattern}"'
            return LeftOut(file.path, why, file.size_bytes)
    return None


def _label_file(
    file: DataFile, matching: Collection[DatasetPattern], policy: Policy, hints: Sequence[str]
) -> LabelledFile | LeftOut:
    """Assign a file to the one data set that covers it, leave it out, or refuse it (rules 2, 4 and 5)."""
    indices = sorted({pattern.dataset for pattern in matching})
    datasets = [policy.datasets[index] for index in indices]
    if len(datasets) > 1:
        both = f"{datasets[0].name} and {datasets[1].name}"
        raise UnlabelledDataError(f"{file.path} has no clear label: data sets {both} both cover it")

    ending = normalise_name(file.path.suffix)
    if not datasets:
        if ending in ALWAYS_DATA:
            hint = f"; {hints[0]}" if hints else ""
            raise UnlabelledDataError(f"{file.path} has no label: no data set in {policy.origin} covers it{hint}")
        return LeftOut(file.path, "no data set of the policy covers it", file.size_bytes)

    if ending in _OFTEN_METADATA and not _names_ending([pattern.text for pattern in matching], ending):
        why = f'no pattern names its ending, such as "*{file.path.suffix.lower()}"'
        data_bytes = 0 if metadata_keyword(file.path.name) else file.size_bytes
        return LeftOut(file.path, why, data_bytes)
    return LabelledFile(file.path, datasets[0], file.size_bytes, depth=len(Path(file.name).parts))


def _names_ending(patterns: Sequence[str], ending: str) -> bool:
    return any(normalise_name(pattern).endswith(ending) for pattern in patterns)


def _explain_no_data(folder: Path, left_out: Sequence[LeftOut], hints: Sequence[str], script_sees_folder: bool) -> str:
    """Return the error message for a folder in which no file got a label."""
    known_patterns = " or ".join(f"*{suffix}" for suffix in DATA_SUFFIXES)
    parts = [f"{folder} holds no data: no labelled {known_patterns} file", *describe_left_out(left_out), *hints]
    if left_out and all(file.why == ABOUT_DATA for file in left_out):
        parts.append("to train on such a file, spell its name in the policy's `files`")
    elif script_sees_folder:
        parts.append('for another format, name its ending in the policy, as in files = ["**/*.png"]')
    return "; ".join(parts)


def names_hidden_paths(policy: Policy) -> bool:
    """Return whether any pattern names a hidden file or folder. Only then are hidden folders listed."""
    for dataset in policy.datasets:
        for pattern in dataset.files:
            # "./" refers to the current folder, which is not hidden.
            if "/." in f"/{pattern}".replace("/./", "/"):
                return True
    return False


def _is_unnamed_card(file: DataFile, patterns: Sequence[str]) -> bool:
    """Return whether a file is a card or metadata that the patterns cover only through wildcards or its folder."""
    keyword = metadata_keyword(file.path.name)
    if not keyword:
        return False

    parent_folders = file.name.split("/")[:-1]
    for pattern in patterns:
        last_part = pattern.rpartition("/")[2]
        if keyword in last_part.lower() and last_part not in parent_folders:
            return False
    return True


def _require_one_label_each(files: Sequence[DataFile], labelled: Sequence[LabelledFile]) -> None:
    """Raise `UnlabelledDataError` if links give one file two names that belong to different data sets."""
    inodes = {file.path: file.inode for file in files}
    first_by_inode: dict[tuple[int, int], LabelledFile] = {}
    for file in labelled:
        first = first_by_inode.setdefault(inodes[file.path], file)
        if first.dataset is not file.dataset:
            both = f"{first.dataset.name} and {file.dataset.name}"
            raise UnlabelledDataError(f"{file.path} is the same file as {first.path}: it has two labels, {both}")


def is_held_out(dataset: Dataset) -> bool:
    """Return whether this peer may score a round's proposed model on a data set, in order to vote on its quality.

    The data set must be for evaluation and not for training. The data policy's gate decides how much a vote may reveal
    (`Gate.check_verdict`).
    """
    return is_for_evaluation_alone(dataset) and restrictions_of(dataset, NONE).votes


def is_held_out_without_votes(dataset: Dataset) -> bool:
    """Return whether a data set is for evaluation and not training, but allows no quality vote."""
    return is_for_evaluation_alone(dataset) and not restrictions_of(dataset, NONE).votes


def allows_held_out_votes(dataset: Dataset) -> bool:
    """Return whether quality votes may rest on the part of this training data that the peer holds out."""
    return dataset.held_out_votes and restrictions_of(dataset, NONE).votes


def is_for_evaluation_alone(dataset: Dataset) -> bool:
    """Return whether a data set is for evaluation, and the Shared Base is never trained on it."""
    return Use.EVALUATION in dataset.uses and Use.SHARED_BASE not in dataset.uses


def files_for(labelled: Sequence[LabelledFile], use: Use, *, require_all: bool = False) -> tuple[LabelledFile, ...]:
    """Return the files whose data set allows a use.

    Raises:
        PolicyError: No file allows the use, or `require_all` is set and some file does not.
    """
    allowed = tuple(file for file in labelled if use in file.dataset.uses)
    refused = [file for file in labelled if use not in file.dataset.uses]
    if not allowed or (require_all and refused):
        file = refused[0]
        remedy = ". This trainer sees the whole folder, so move the file out or allow that use" if allowed else ""
        raise PolicyError(
            f"{file.path}: its data set {file.dataset.name} may be used for "
            f"{', '.join(file.dataset.uses)}, not for {use}{remedy}",
            Reason.PURPOSE_MISMATCH,
        )
    return allowed
