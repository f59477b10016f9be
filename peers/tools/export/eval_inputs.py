"""Finds the files that `tapestry eval --text` may score a model on.

Evaluation data needs no policy. But if a policy.toml *covers* a file, the nearest such policy decides whether the file
may be used. A policy inside the folder that the user gave covers all files below it. One further up covers only those
that the patterns of its data sets match.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from peers.data.accounting import Accounting
from peers.data.formats.rows import TEXT_FIELD
from peers.documents.remarks import Remarks
from peers.tools.export.text_file import TextFile
from swarm.charter.countries import code_of, format_country
from swarm.errors import DataError, PolicyError, UsageError
from swarm.sandbox.levels import NONE
from swarm.sovereignty.files.data_folder import (
    ABOUT_DATA,
    LeftOut,
    describe_left_out,
    list_folder,
    metadata_keyword,
    unknown_format,
)
from swarm.sovereignty.files.formats import DATA_SUFFIXES, format_of
from swarm.sovereignty.files.labelling import LabelledFile, survey
from swarm.sovereignty.files.patterns import Patterns
from swarm.sovereignty.lattice import restrictions_of
from swarm.sovereignty.policy import POLICY_NAME, Policy, read_policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Use


@dataclass
class _Selection:
    """The decisions about the files so far."""

    allowed: list[TextFile]
    left_out: list[LeftOut]
    """Every file that is not scored, with the reason."""
    refusals: list[PolicyError]
    """An error for each of those that a policy has refused."""
    remarks: Remarks
    """Collects the readers' notes for the user, once the allowed files are read."""


def find_text(
    location: Path, field: str | None, jurisdiction: str | None, warn: Callable[[str], None]
) -> tuple[list[TextFile], Accounting]:
    """Return the files that may be scored, and a report for the user on those that are left out and why.

    Args:
        location: a file or folder.
        field: the column or key with the text, or None for the one in the policy, or else the default.
        jurisdiction: the country that this machine is in, or None if the user has not said.

    Raises:
        UsageError, DataError: there is no text.
        PolicyError: a policy is broken, or allows none of the text here.
    """
    if not location.exists():
        raise UsageError(f"--text: {location} does not exist")
    root = location.resolve()
    uncovered, other_files = _list_data_files(root)
    selection = _Selection(allowed=[], left_out=other_files, refusals=[], remarks=Remarks())

    # Deeper folders come first, so the policy nearest to a file decides.
    folders = {folder for path in uncovered for folder in path.parents}
    for folder in sorted(folders, reverse=True):
        paths_below = [path for path in uncovered if path.is_relative_to(folder)]
        if not paths_below or not (folder / POLICY_NAME).is_file():
            continue
        policy = read_policy(folder / POLICY_NAME)
        covered = _covered_paths(policy, folder, paths_below, root)
        if covered:
            _apply_policy(selection, policy, folder, covered, field=field, jurisdiction=jurisdiction)
            uncovered = [path for path in uncovered if path not in covered]
    selection.allowed += [TextFile(path, field or TEXT_FIELD, remarks=selection.remarks) for path in uncovered]

    _report_refusals(selection, location, warn)
    size_bytes = sum(file.path.stat().st_size for file in selection.allowed)
    files = sorted(selection.allowed, key=lambda file: file.path)
    return files, Accounting(root, size_bytes, selection.left_out, remarks=selection.remarks)


def _covered_paths(policy: Policy, folder: Path, paths: Sequence[Path], root: Path) -> set[Path]:
    """Return those of the paths that the policy in `folder` covers. `root` is what the user gave."""
    name_of = {path: path.relative_to(folder).as_posix() for path in paths}
    patterns = Patterns([dataset.files for dataset in policy.datasets])
    matches_by_name = patterns.assign(name_of.values()).matching
    if folder.is_relative_to(root):
        return set(paths)
    return {path for path in paths if matches_by_name[name_of[path]]}


def _apply_policy(
    selection: _Selection,
    policy: Policy,
    folder: Path,
    covered: set[Path],
    *,
    field: str | None,
    jurisdiction: str | None,
) -> None:
    """Add each covered file to the selection, as allowed or left out, by the rules of its data set."""
    assignment = survey(folder, policy)  # assigns every file in the folder to a data set
    selection.left_out += [entry for entry in assignment.left_out if entry.path in covered]
    for file in assignment.labelled:
        if file.path not in covered:
            continue
        dataset = file.dataset
        refusal = _policy_refusal(file, policy.isolation, jurisdiction)
        if refusal is None:
            text_field = field or dataset.field
            selection.allowed.append(
                TextFile(file.path, text_field, dataset.encoding, dataset.quoting, selection.remarks)
            )
        else:
            selection.refusals.append(refusal)
            selection.left_out.append(LeftOut(file.path, f"the policy does not allow its data set {dataset.name} here"))


def _report_refusals(selection: _Selection, location: Path, warn: Callable[[str], None]) -> None:
    """Raise PolicyError or DataError if no file is allowed, and warn if a policy has refused only some."""
    refusals = selection.refusals
    if not selection.allowed:
        if refusals:
            raise refusals[0]
        problem = f"{location} holds no text: give files that end in {', '.join(DATA_SUFFIXES)}"
        raise DataError("; ".join((problem, *describe_left_out(selection.left_out))))
    if refusals:
        total = len(refusals) + len(selection.allowed)
        warn(f"the policy leaves out {len(refusals):,} of {total:,} files; {refusals[0]}")


def _list_data_files(root: Path) -> tuple[list[Path], list[LeftOut]]:
    """Return the data files at `root`, and the other files with the reasons for leaving them out.

    In a folder, files that only describe the data, such as a README, are left out. If `root` itself is such a file, the
    user has asked for it, so it counts as data.
    """
    if not root.is_dir():
        if format_of(root.name):
            return [root], []
        return [], [unknown_format(root, root.stat().st_size)]
    listing = list_folder(root, enter_hidden=False)
    data_files = [file.path for file in listing.files if not metadata_keyword(file.path.name)]
    descriptions = [LeftOut(file.path, ABOUT_DATA) for file in listing.files if metadata_keyword(file.path.name)]
    others = [entry for entry in listing.left_out if entry.path.name != POLICY_NAME]
    return data_files, [*descriptions, *others]


def _policy_refusal(file: LabelledFile, isolation: str, jurisdiction: str | None) -> PolicyError | None:
    """Return the reason why a labelled file may not be scored on this machine, if there is one."""
    dataset = file.dataset
    if Use.EVALUATION not in dataset.uses and Use.SHARED_BASE in dataset.uses:
        remedy = "`tapestry eval STATE` without --text scores the part that your peer holds out; or give other text"
        return PolicyError(f"{file.path} is training text, and not for evaluation: {remedy}", Reason.PURPOSE_MISMATCH)
    if Use.EVALUATION not in dataset.uses:
        remedy = f'add "{Use.EVALUATION}" to the `uses` of data set {dataset.name}, or give other text'
        return PolicyError(f"{file.path} is not for evaluation: {remedy}", Reason.PURPOSE_MISMATCH)
    country = "" if jurisdiction is None else code_of(jurisdiction, "--jurisdiction", [dataset.residency])
    if not restrictions_of(dataset, isolation).may_be_used_in(country):
        remedy = f"if this machine is there, give --jurisdiction {dataset.residency}"
        return PolicyError(
            f"{file.path} stays in {format_country(dataset.residency)}: {remedy}", Reason.OUTSIDE_RESIDENCY
        )
    if isolation != NONE:
        cause = f"{file.path} needs isolation {isolation}, and `tapestry eval` has no sandbox"
        return PolicyError(f"{cause}: give other text", Reason.ISOLATION_TOO_LOW)
    return None
