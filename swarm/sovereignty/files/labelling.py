"""Assigns each file of a data folder to a data set, and so to a label.

1. `formats.py` tells data files by their names. Hidden files and all others are never read.
2. Every data file belongs to exactly one data set, by the patterns of `patterns.py`. A file that two data sets cover is
   refused. Two names of one file must have one label.
3. Nothing outside the folder is reached: no `..`, no absolute pattern, no link that leads out (`data_folder.py`).
4. A file that no data set covers is refused if it has one of the endings in `ALWAYS_DATA`, and left out otherwise.
5. `.md` and `.json` files often only describe data, so they need a pattern that names their ending. So do
   documents and mail: whoever wrote `*` for an earlier release did not label those.
6. Cards and metadata, such as `README.md`, are left out unless a pattern spells their name (`data_folder.py`).
7. For a user's own script, files of any format are data if a pattern names their ending, such as `**/*.png`.
"""

from collections.abc import Sequence
from dataclasses import dataclass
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
from swarm.sovereignty.files.formats import DATA_SUFFIXES, pattern_for
from swarm.sovereignty.files.patterns import Patterns, normalise_name
from swarm.sovereignty.lattice import restrictions_of
from swarm.sovereignty.policy import Dataset, Policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Use

ALWAYS_DATA = (".txt", ".jsonl", ".parquet")
"""Endings of files that are refused without a label. Others are left out, as folders for older releases have some."""
_POLICY = "policy.toml"
_OFTEN_ABOUT_DATA = (".md", ".json")


@dataclass(frozen=True, slots=True)
class LabelledFile:
    path: Path
    dataset: Dataset
    size_bytes: int = 0


@dataclass(frozen=True, slots=True)
class Survey:
    """A data folder under a policy."""

    labelled: tuple[LabelledFile, ...]
    left_out: tuple[LeftOut, ...]
    hints: tuple[str, ...]
    """A sentence for each pattern that matches nothing."""


def label_folder(folder: Path, policy: Policy) -> tuple[LabelledFile, ...]:
    """The labelled files of `survey`, which raises the same errors."""
    return survey(folder, policy).labelled


def survey(folder: Path, policy: Policy, *, script_sees_folder: bool = False) -> Survey:
    """Every data file below the folder with the one data set it belongs to, and all files left out; sorted by path.

    Args:
        shows_all: whether a script sees the whole folder. It may read `LICENSE.txt`, so that file needs a label too.

    Raises:
        UsageError: the folder does not exist.
        DataError: it is no folder, not readable, holds no data files, or a link in it leads out.
        UnlabelledDataError: a data file that no data set covers, or that more than one does (and which).
    """
    patterns = [dataset.files for dataset in policy.datasets]
    endings = {Path(pattern).suffix.lower() for each in patterns for pattern in each if script_sees_folder} - {""}
    listing = list_folder(folder, enter_hidden=names_hidden_paths(policy), endings=endings)
    assigned = Patterns(patterns).assign(file.name for file in listing.files)
    hints = assigned.hints()
    labelled: list[LabelledFile] = []
    own_policy = folder / _POLICY
    left_out = [each for each in listing.left_out if each.path != own_policy]
    for file in listing.files:
        matching = assigned.matching[file.name]
        owners = sorted({owner for owner, _ in matching})
        ending = normalise_name(file.path.suffix)
        is_seen = script_sees_folder and ending in ALWAYS_DATA
        if not is_seen and _is_unnamed_card(file, [pattern for _, pattern in matching]):
            left_out.append(LeftOut(file.path, ABOUT_DATA))
            continue
        if file.format is not None and file.format.is_document and not (script_sees_folder and ending in endings):
            wanted = pattern_for(file.path.name)
            is_named = any(normalise_name(pattern).endswith(wanted.removeprefix("**/*")) for _, pattern in matching)
            if not is_named:
                why = f'its text is extracted only if a pattern names its ending, as "{wanted}"'
                left_out.append(LeftOut(file.path, why, file.size_bytes))
                continue
        if len(owners) > 1:
            both = " and ".join(policy.datasets[owner].name for owner in owners[:2])
            raise UnlabelledDataError(f"{file.path} has no clear label: data sets {both} both cover it")
        if not owners:
            if ending in ALWAYS_DATA:
                said = "".join(f"; {hint}" for hint in hints[:1])
                raise UnlabelledDataError(f"{file.path} has no label: no data set in {policy.origin} covers it{said}")
            left_out.append(LeftOut(file.path, "no data set of the policy covers it", file.size_bytes))
        elif ending in _OFTEN_ABOUT_DATA and not any(
            normalise_name(pattern).endswith(ending) for _, pattern in matching
        ):
            # Notes and settings with these endings lie in many folders.
            why = f'no pattern names its ending, such as "*{file.path.suffix.lower()}"'
            left_out.append(LeftOut(file.path, why, 0 if metadata_keyword(file.path.name) else file.size_bytes))
        else:
            labelled.append(LabelledFile(file.path, policy.datasets[owners[0]], file.size_bytes))
    _require_one_label_each(listing.files, labelled)
    left_out.sort(key=lambda each: each.path.parts)
    if not labelled:
        said = "".join(f"; {each}" for each in (*describe_left_out(left_out), *hints))
        if left_out and all(each.why == ABOUT_DATA for each in left_out):
            said += "; to train on such a file, spell its name in the policy's `files`"
        elif script_sees_folder:
            said += '; for another format, name its ending in the policy, as in files = ["**/*.png"]'
        raise DataError(f"{folder} holds no data: no labelled {' or '.join('*' + s for s in DATA_SUFFIXES)} file{said}")
    return Survey(tuple(labelled), tuple(left_out), tuple(hints))


def names_hidden_paths(policy: Policy) -> bool:
    """Whether a pattern names something hidden. Only then are hidden folders listed."""
    return any("/." in f"/{pattern}".replace("/./", "/") for dataset in policy.datasets for pattern in dataset.files)


def _is_unnamed_card(file: DataFile, patterns: Sequence[str]) -> bool:
    """Whether a file describes data, and only wildcards or folders cover it."""
    word = metadata_keyword(file.path.name)
    if not word:
        return False
    last_parts = (pattern.rpartition("/")[2] for pattern in patterns)
    folders = file.name.split("/")[:-1]
    return not any(word in last.lower() and last not in folders for last in last_parts)


def _require_one_label_each(files: Sequence[DataFile], labelled: Sequence[LabelledFile]) -> None:
    """Raises UnlabelledDataError for a file that has two names and two labels."""
    inodes = {file.path: file.inode for file in files}
    first: dict[tuple[int, int], LabelledFile] = {}
    for file in labelled:
        other = first.setdefault(inodes[file.path], file)
        if other.dataset is not file.dataset:
            both = f"{other.dataset.name} and {file.dataset.name}"
            raise UnlabelledDataError(f"{file.path} is the same file as {other.path}: it has two labels, {both}")


def is_held_out(dataset: Dataset) -> bool:
    """Whether this peer may score candidate bases on this data: it is for evaluation, and not trained on.

    The gate decides how much a vote may say (`Gate.check_verdict`). Data that allows no vote stays unread.
    """
    return _is_for_evaluation_alone(dataset) and restrictions_of(dataset, NONE).votes


def is_held_out_without_votes(dataset: Dataset) -> bool:
    """Whether this data is for evaluation alone and allows no vote."""
    return _is_for_evaluation_alone(dataset) and not restrictions_of(dataset, NONE).votes


def _is_for_evaluation_alone(dataset: Dataset) -> bool:
    return Use.EVALUATION in dataset.uses and Use.SHARED_BASE not in dataset.uses


def files_for(labelled: Sequence[LabelledFile], use: Use, *, require_all: bool = False) -> tuple[LabelledFile, ...]:
    """Files whose data set allows a use; with `all_of_them`, every file must allow it.

    Raises:
        PolicyError: no file allows the use, or one does not and all must.
    """
    allowed = tuple(file for file in labelled if use in file.dataset.uses)
    refused = [file for file in labelled if use not in file.dataset.uses]
    if not allowed or (require_all and refused):
        raise PolicyError(
            f"{refused[0].path}: its data set {refused[0].dataset.name} may be used for "
            f"{', '.join(refused[0].dataset.uses)}, not for {use}",
            Reason.PURPOSE_MISMATCH,
        )
    return allowed
