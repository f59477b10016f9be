"""Applies the member's data policy to a build: decides what it may train on and be scored on, and logs each decision.

A build fine-tunes the Shared Base in stages, and each stage names the policy's data sets that it trains on. Each of
those must meet four rules, and the first broken one is the reason for a refusal:

1. The data set has a label.
2. Its `uses` include `sovereign-build`.
3. It needs no attested enclave.
4. It may be used in the machine's jurisdiction.

The data of all earlier stages must still meet the same rules under today's policy. Data for scoring needs the use
`evaluation` instead, and no stage may train on it. The part of the training text that the member's peer holds out may
be scored under either use.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from peers.data.accounting import Accounting, accounting_of
from peers.data.figures import without_figures
from peers.data.withdrawn import without_withdrawn
from peers.tools.build.manifest import DECISIONS_NAME, BuildManifest, Stage, read_manifest
from peers.tools.build.settings import StageName
from swarm.clock import unix_s
from swarm.errors import DataError, PolicyError, StateError, UnlabelledDataError
from swarm.sovereignty.files.formats import format_of
from swarm.sovereignty.files.labelling import LabelledFile, survey
from swarm.sovereignty.lattice import restrictions_of
from swarm.sovereignty.permit import Decision, read_decision
from swarm.sovereignty.policy import Dataset, Policy, read_policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Privacy, Use
from swarm.storage.disk import read_file, replace_file
from swarm.storage.policies import keep_policy

_OWNER_ONLY = 0o600
_BUILD_USES = frozenset({Use.SOVEREIGN_BUILD, Use.EVALUATION})
SUBJECT = "build"
"""The subject of a build's decisions. Those of the policy gate in a peer are about updates instead."""

_Violation = tuple[Reason, str]
"""A broken rule: its code, and a sentence for the user."""


class _LoggedDecision(msgspec.Struct, frozen=True, kw_only=True):
    """One line of BUILD/decisions.jsonl."""

    at: float
    """Unix seconds."""
    stage: str
    data: tuple[str, ...]
    decision: str
    """The text of `Decision.line`."""
    reason: str


def log_decision(build: Path, policy: Policy, action: str, names: Sequence[str], decision: Decision) -> None:
    """Append a decision to BUILD/decisions.jsonl, and keep a copy of the policy that made it.

    Each line names its policy by digest. The copy is BUILD/policies/DIGEST.toml, and is needed because the member's own
    file may change later.

    Args:
        action: the name of a stage, "rebase" or "sign".
        names: the data sets that the decision is about.

    Raises:
        StateError: the disk refuses.
    """
    keep_policy(build, policy)
    path = build / DECISIONS_NAME
    line = _LoggedDecision(at=unix_s(), stage=action, data=tuple(names), decision=decision.line, reason=decision.reason)
    replace_file(path, [read_file(path) or b"", msgspec.json.encode(line) + b"\n"], mode=_OWNER_ONLY)


def policy_digests(build: Path) -> frozenset[str]:
    """Return the digests of the policy under which a build began, and of all policies that decided later.

    Raises:
        StateError: the build's manifest or its decisions cannot be read.
    """
    digests = {read_manifest(build).policy_digest}
    path = build / DECISIONS_NAME
    log = read_file(path) or b""
    for number, line in enumerate(log.splitlines(), 1):
        try:
            decision = read_decision(msgspec.json.decode(line, type=_LoggedDecision).decision)
        except msgspec.DecodeError, UnicodeDecodeError:
            decision = None
        if decision is None:
            raise StateError(f"{path} is damaged: line {number} is no decision")
        digests.add(decision.policy)
    return frozenset(digests)


@dataclass(frozen=True)
class LabelledFolder:
    """A data folder with its policy, and with the label that the policy gives each file."""

    folder: Path
    policy: Policy
    labelled: tuple[LabelledFile, ...]

    @property
    def names(self) -> tuple[str, ...]:
        """The sorted names of the data sets that have files."""
        return tuple(sorted({file.dataset.name for file in self.labelled}))


def read_labelled_folder(folder: Path, policy_path: Path, state: str = "") -> LabelledFolder:
    """Read the policy and label every file. Raises UsageError, PolicyError, UnlabelledDataError or DataError.

    Files that were withdrawn in the peer's folder `state` are left out.
    """
    policy = read_policy(policy_path)
    files = without_figures(survey(folder, policy)).labelled
    if state:
        files = without_withdrawn(files, folder, Path(state))
    if not files:
        raise DataError(f"all of the text in {folder} is withdrawn, so a build has nothing to train on")
    return LabelledFolder(folder, policy, files)


def accounting_for(manifest: BuildManifest) -> Accounting:
    """List the data files that no stage may train on or be scored on. Raises as `read_labelled_folder`."""
    folder = Path(manifest.data_folder)
    files = without_figures(survey(folder, read_policy(Path(manifest.policy))))
    usable = [file for file in files.labelled if not _BUILD_USES.isdisjoint(file.dataset.uses)]
    return accounting_of(folder, files, usable)


def decide(data: LabelledFolder, names: Sequence[str], manifest: BuildManifest) -> Decision:
    """Decide whether a stage may train on the named data sets, and whether earlier stages' data is still allowed."""
    violation = _first_violation(data, names, manifest)
    if violation is None:
        return Decision("permit", SUBJECT, manifest.base.round, Reason.ALLOWED, data.policy.digest)
    code, reason = violation
    return Decision("denied", SUBJECT, manifest.base.round, code, data.policy.digest, reason=reason)


def _first_violation(data: LabelledFolder, names: Sequence[str], manifest: BuildManifest) -> _Violation | None:
    with_files = {file.dataset.name: file.dataset for file in data.labelled}
    for name in names:
        dataset = with_files.get(name)
        if dataset is None:
            available = ", ".join(data.names)
            return Reason.UNLABELLED, f"{name!r} is no data set of {data.policy.origin}, which has: {available}"
        violation = _training_violation(dataset, name, data, manifest)
        if violation is not None:
            return violation

    # An earlier stage's files may be gone by now, but the policy must still allow their use.
    in_policy = {dataset.name: dataset for dataset in data.policy.datasets}
    for name, stage in _earlier_datasets(manifest).items():
        dataset = in_policy.get(name)
        subject = f"{name}, which stage {stage.number}-{stage.name} was trained on,"
        if dataset is None:
            return Reason.UNLABELLED, f"{subject} is no data set of {data.policy.origin} any more"
        violation = _training_violation(dataset, subject, data, manifest)
        if violation is not None:
            return violation
    return None


def require_allowed(
    build: Path, data: LabelledFolder, names: Sequence[str], manifest: BuildManifest, action: str
) -> Decision:
    """Ask the policy, log its decision, and return the decision if it is a permit.

    Args:
        names: the data sets that a new stage trains on, if any.
        action: the name of a stage, "rebase" or "sign".

    Raises:
        PolicyError: the policy denies the action.
        StateError: the disk refuses.
    """
    decision = decide(data, names, manifest)
    log_decision(build, data.policy, action, names or list(_earlier_datasets(manifest)), decision)
    if decision.verdict == "denied":
        raise denial_error(decision)
    return decision


def _earlier_datasets(manifest: BuildManifest) -> dict[str, Stage]:
    """Map the name of each data set that the build has trained on to the first stage that used it, sorted by name."""
    first_stages: dict[str, Stage] = {}
    for stage in manifest.accepted_stages:
        for dataset in stage.data:
            first_stages.setdefault(dataset.name, stage)
    return dict(sorted(first_stages.items()))


def _training_violation(
    dataset: Dataset, subject: str, data: LabelledFolder, manifest: BuildManifest
) -> _Violation | None:
    """Return the first rule against training on a data set. `subject` names the data set in the sentence."""
    if Use.SOVEREIGN_BUILD not in dataset.uses:
        uses = ", ".join(dataset.uses)
        remedy = f'if its terms allow that, add "{Use.SOVEREIGN_BUILD}" to its `uses` in {data.policy.origin}'
        return Reason.PURPOSE_MISMATCH, f"{subject} may be used for {uses}, not for {Use.SOVEREIGN_BUILD}: {remedy}"
    return _machine_violation(dataset, subject, data, manifest)


def _machine_violation(
    dataset: Dataset, subject: str, data: LabelledFolder, manifest: BuildManifest
) -> _Violation | None:
    """Return the first rule against reading a data set on this machine, for whatever purpose."""
    if dataset.privacy is Privacy.ENCLAVE:
        return Reason.PRIVACY_MISSING, f"{subject} may be used in an attested enclave only; there is none here"
    restrictions = restrictions_of(dataset, data.policy.isolation)
    if restrictions.residency is not None and not restrictions.may_be_used_in(manifest.jurisdiction):
        remedy = "say it with `tapestry build auto --jurisdiction` or `tapestry build new --jurisdiction`"
        here = manifest.jurisdiction or f"unknown: {remedy}"
        return (
            Reason.OUTSIDE_RESIDENCY,
            f"{subject} is {dataset.label} data of {dataset.residency}; the jurisdiction of this machine is {here}",
        )
    return None


def may_read(dataset: Dataset, data: LabelledFolder, manifest: BuildManifest) -> bool:
    """Return whether a build on this machine may read a data set, be it for training or for scoring."""
    is_for_builds = not _BUILD_USES.isdisjoint(dataset.uses)
    return is_for_builds and _machine_violation(dataset, dataset.name, data, manifest) is None


def denial_error(decision: Decision) -> PolicyError:
    """Return the error with which a denied decision ends a command."""
    if decision.code is Reason.UNLABELLED:
        return UnlabelledDataError(f"{decision.reason}: data without a label is refused")
    return PolicyError(decision.reason, decision.code)


def training_files(data: LabelledFolder, stage: StageName, names: Sequence[str]) -> tuple[LabelledFile, ...]:
    """Return the files of these data sets, sorted by path. Raises DataError for a file that the stage cannot read."""
    files = tuple(file for file in data.labelled if file.dataset.name in names)
    for file in files:
        file_format = format_of(file.path.name)
        has_rows = file_format is not None and file_format.has_rows
        if stage != "cpt" and not has_rows:
            raise DataError(f"{file.path}: the stage {stage} takes rows, JSON, CSV, Parquet or Arrow, not plain text")
    return files


def scoring_violation(
    dataset: Dataset, data: LabelledFolder, names: Sequence[str], manifest: BuildManifest
) -> _Violation | None:
    """Return the first rule against scoring on a data set, if the next stage trains on those in `names`."""
    if Use.EVALUATION not in dataset.uses:
        remedy = f'add "{Use.EVALUATION}" to its `uses`'
        if Use.SHARED_BASE in dataset.uses:
            remedy = "it is training text, so give held-out data a data set of its own"
        return Reason.PURPOSE_MISMATCH, f"{dataset.name} is not for evaluation: {remedy}"
    if dataset.name in names or dataset.name in _earlier_datasets(manifest):
        return Reason.PURPOSE_MISMATCH, f"a stage trains on {dataset.name}: give held-out data a data set of its own"
    return _machine_violation(dataset, dataset.name, data, manifest)
