"""Decides by the member's policy which data a build may train on and is scored on, and records each decision.

A stage names data sets of the policy. Four rules are checked in this order. The data set has a label. Its `uses` name
`sovereign-build`. It needs no attested enclave. It may be used in the machine's jurisdiction. The data of all earlier
stages must meet the same rules, by the policy as it is now. The first broken rule gives the refusal's reason code.

`plan_scoring` chooses all that a build is scored on: held-out text, tasks, and the canaries of all stages.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from peers.data.accounting import Accounting, accounting_of
from peers.data.gather import DataFile
from peers.privacy.extraction import Canary, read_canaries
from peers.provenance.mark import BASE_FOLDER
from peers.tools.build.folder import BuildError
from peers.tools.build.jobs import CheckTask, Scoring
from peers.tools.build.manifest import DECISIONS_NAME, BuildManifest, Stage, StageName, TaskLimits, read_manifest
from peers.tools.build.quality_check import missing_held_out
from peers.tools.eval_tasks.task_files import require_harness, tasks_at
from peers.tools.lineage.base import read_context_length
from swarm.clock import unix_s
from swarm.errors import DataError, PolicyError, StateError, UnlabelledDataError
from swarm.sovereignty.files.formats import format_of
from swarm.sovereignty.files.labelling import LabelledFile, label_folder, survey
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import restrictions_of
from swarm.sovereignty.permit import Decision, read_decision
from swarm.sovereignty.policy import Dataset, Policy, read_policy
from swarm.sovereignty.reasons import Reason
from swarm.sovereignty.uses import Privacy, Use
from swarm.storage.disk import read_file, replace_file
from swarm.storage.policies import keep_policy

_OWNER_ONLY = 0o600
SUBJECT = "build"
"""The subject of these decisions; the gate's decisions are about updates."""
CANARIES_NAME = "canaries.json"
"""In a stage's folder; `tapestry audit extraction` reads it."""
_WINDOW = 256


class _Noted(msgspec.Struct, frozen=True, kw_only=True):
    """One line."""

    at: float
    """Unix seconds."""
    stage: str
    data: tuple[str, ...]
    decision: str
    """The text of `Decision.line`."""
    reason: str


def log_decision(build: Path, policy: Policy, what: str, names: Sequence[str], decision: Decision) -> None:
    """Keeps the policy, and adds its decision to the build's file.

    Each line of BUILD/decisions.jsonl names its policy by digest. BUILD/policies/DIGEST.toml has that policy as it was,
    because the member's own file may change later.

    Args:
        what: the action: a stage by its name, "rebase" or "sign".
        names: the data sets that the decision is about.

    Raises:
        StateError: the disk refuses.
    """
    keep_policy(build, policy)
    path = build / DECISIONS_NAME
    line = _Noted(at=unix_s(), stage=what, data=tuple(names), decision=decision.line, reason=decision.reason)
    replace_file(path, [read_file(path) or b"", msgspec.json.encode(line) + b"\n"], mode=_OWNER_ONLY)


def policy_digests(build: Path) -> frozenset[str]:
    """Digests of the policy under which a build began, and of all policies that decided later.

    Raises:
        StateError: the build's record or its decisions cannot be read.
    """
    path, named = build / DECISIONS_NAME, {read_manifest(build).policy_digest}
    for number, line in enumerate((read_file(path) or b"").splitlines(), 1):
        try:
            decision = read_decision(msgspec.json.decode(line, type=_Noted).decision)
        except (msgspec.DecodeError, UnicodeDecodeError):
            decision = None
        if decision is None:
            raise StateError(f"{path} is damaged: line {number} is no decision")
        named.add(decision.policy)
    return frozenset(named)


@dataclass(frozen=True)
class LabelledFolder:
    """A data folder with its policy."""

    folder: Path
    policy: Policy
    labelled: tuple[LabelledFile, ...]

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(sorted({file.dataset.name for file in self.labelled}))


def read_labelled_folder(folder: Path, policy: Path) -> LabelledFolder:
    """Reads the policy and labels every file. Raises UsageError, PolicyError, UnlabelledDataError or DataError."""
    rules = read_policy(policy)
    return LabelledFolder(folder, rules, label_folder(folder, rules))


def accounting_for(record: BuildManifest) -> Accounting:
    """The files of a build's data folder that no stage may train on or score with. Raises as `read_labelled_folder`."""
    folder = Path(record.data_folder)
    found = survey(folder, read_policy(Path(record.policy)))
    uses = {Use.SOVEREIGN_BUILD, Use.EVALUATION}
    return accounting_of(folder, found, [file for file in found.labelled if not uses.isdisjoint(file.dataset.uses)])


def decide(ground: LabelledFolder, names: Sequence[str], record: BuildManifest) -> Decision:
    """Whether the policy allows a stage to train on these data sets, and the build to go on.

    The data of earlier stages is checked as well, by the policy as it is now.
    """

    def denied(code: Reason, reason: str) -> Decision:
        return Decision("denied", SUBJECT, record.base.round, code, ground.policy.digest, reason=reason)

    asked = {file.dataset.name: file.dataset for file in ground.labelled}
    in_force = {dataset.name: dataset for dataset in ground.policy.datasets}
    for name in names:
        dataset = asked.get(name)
        if dataset is None:
            known = ", ".join(ground.names)
            return denied(Reason.UNLABELLED, f"{name!r} is no data set of {ground.policy.origin}, which has: {known}")
        if broken := _broken_rule(dataset, name, ground, record):
            return denied(*broken)
    for stage, name in _trained_on(record):
        dataset = in_force.get(name)
        said = f"{name}, which stage {stage.n}-{stage.name} was trained on,"
        if dataset is None:
            return denied(Reason.UNLABELLED, f"{said} is no data set of {ground.policy.origin} any more")
        if broken := _broken_rule(dataset, said, ground, record):
            return denied(*broken)
    return Decision("permit", SUBJECT, record.base.round, Reason.ALLOWED, ground.policy.digest)


def require_allowed(
    build: Path, ground: LabelledFolder, names: Sequence[str], record: BuildManifest, what: str
) -> Decision:
    """Decides, and adds the decision to the build's file.

    Args:
        what: the action: a stage by its name, "rebase" or "sign".

    Raises:
        PolicyError: the policy denies the action.
        StateError: the disk refuses.
    """
    decision = decide(ground, names, record)
    log_decision(build, ground.policy, what, names or [name for _, name in _trained_on(record)], decision)
    if decision.verdict == "denied":
        raise refusal(decision)
    return decision


def _trained_on(record: BuildManifest) -> list[tuple[Stage, str]]:
    """The data sets of all stages by name, each with the first stage that was trained on it."""
    found = {used.name: stage for stage in reversed(record.accepted) for used in stage.data}
    return [(stage, name) for name, stage in sorted(found.items())]


def _broken_rule(
    dataset: Dataset, said: str, ground: LabelledFolder, record: BuildManifest
) -> tuple[Reason, str] | None:
    """The first rule that a data set breaks, with a sentence that calls the data set `said`."""
    if Use.SOVEREIGN_BUILD not in dataset.uses:
        uses = ", ".join(dataset.uses)
        return Reason.PURPOSE_MISMATCH, f"{said} may be used for {uses}, not for {Use.SOVEREIGN_BUILD}"
    return _not_here(dataset, said, ground, record)


def _not_here(dataset: Dataset, said: str, ground: LabelledFolder, record: BuildManifest) -> tuple[Reason, str] | None:
    if dataset.privacy is Privacy.ENCLAVE:
        return Reason.PRIVACY_MISSING, f"{said} may be used in an attested enclave only; there is none here"
    bound = restrictions_of(dataset, ground.policy.isolation)
    if bound.residency is not None and not bound.may_be_used_in(record.jurisdiction):
        where = record.jurisdiction or "unknown: say it with `tapestry build new --jurisdiction`"
        return (
            Reason.OUTSIDE_RESIDENCY,
            f"{said} is {dataset.label} data of {dataset.residency}; the jurisdiction of this machine is {where}",
        )
    return None


def refusal(decision: Decision) -> PolicyError:
    """A denial as the error that ends a command."""
    if decision.code is Reason.UNLABELLED:
        return UnlabelledDataError(f"{decision.reason}: data without a label is refused")
    return PolicyError(decision.reason, decision.code)


def training_files(ground: LabelledFolder, stage: StageName, names: Sequence[str]) -> tuple[LabelledFile, ...]:
    """The files of these data sets, sorted by path. Raises DataError for a file that the stage cannot read."""
    found = tuple(file for file in ground.labelled if file.dataset.name in names)
    for file in found:
        form = format_of(file.path.name)
        if stage != "cpt" and (form is None or not form.has_rows):
            raise DataError(f"{file.path}: the stage {stage} takes rows, JSON, CSV, Parquet or Arrow, not plain text")
    return found


def held_out_files(
    ground: LabelledFolder, names: Sequence[str], record: BuildManifest, of_tasks: Collection[Path] = ()
) -> dict[str, tuple[DataFile, ...]]:
    """Text to score the build on, by language: evaluation data sets that no stage trains on, this one included.

    Data sets that may not be read here are left out. The gate then finds their languages missing. The files in
    `of_tasks` hold questions, and are left out too.
    """
    found: dict[str, list[DataFile]] = {}
    for file in ground.labelled:
        if not_held_out(file.dataset, ground, names, record) is None and file.path.resolve() not in of_tasks:
            found.setdefault(file.dataset.language, []).append(DataFile.of(file))
    return {language: tuple(files) for language, files in sorted(found.items())}


def not_held_out(
    dataset: Dataset, ground: LabelledFolder, names: Sequence[str], record: BuildManifest
) -> tuple[Reason, str] | None:
    """The first rule that keeps the gate from scoring on a data set, before a stage trains on those in `names`."""
    if Use.EVALUATION not in dataset.uses:
        return Reason.PURPOSE_MISMATCH, f'{dataset.name} is not for evaluation: add "{Use.EVALUATION}" to its `uses`'
    if dataset.name in {*names, *(name for _, name in _trained_on(record))}:
        return Reason.PURPOSE_MISMATCH, f"a stage trains on {dataset.name}: give held-out data a data set of its own"
    return _not_here(dataset, dataset.name, ground, record)


def own_languages(ground: LabelledFolder, names: Sequence[str], record: BuildManifest) -> frozenset[str]:
    """The languages that some stage trains on, including those of the data sets in `names`."""
    before = {score.language for stage in record.accepted for score in stage.evaluation.languages if score.is_own}
    return frozenset(before | {file.dataset.language for file in ground.labelled if file.dataset.name in names})


def plan_scoring(
    build: Path, record: BuildManifest, ground: LabelledFolder, tasks: Sequence[TaskLimits], names: Sequence[str] = ()
) -> Scoring:
    """The text, canaries and tasks for scoring a build, before a stage is trained on the data sets in `names`.

    Raises:
        BuildError: the policy lacks text that the gate needs.
        StateError: the canaries of a stage are missing.
        PolicyError: the policy does not allow a task's data.
        UsageError, DataError: a task cannot run in the gate.
    """
    allowed = tuple(_allowed(task, record, ground, names) for task in tasks)
    held_out = held_out_files(ground, names, record, {path for task in allowed for path in _data_of(task)})
    own = own_languages(ground, names, record)
    before = {score.language for stage in record.accepted for score in stage.evaluation.languages}
    if lacking := missing_held_out(own, held_out, before):
        raise BuildError("; ".join(lacking))
    longest = read_context_length(build / BASE_FOLDER)
    return Scoring(
        held_out=held_out,
        own=own,
        window=_WINDOW if longest is None else min(longest, _WINDOW),
        canaries=tuple(canary for stage in record.accepted for canary in _canaries(build / stage.folder)),
        alternatives=max((stage.canaries.alternatives for stage in record.accepted), default=1),
        tasks=allowed,
    )


def scoring_files(scoring: Scoring) -> list[Path]:
    """The files a worker needs for scoring."""
    of_tasks = (path for task in scoring.tasks for path in (*map(Path, task.described_in), *_data_of(task)))
    return [*(Path(file.name) for files in scoring.held_out.values() for file in files), *of_tasks]


def _allowed(limits: TaskLimits, record: BuildManifest, ground: LabelledFolder, names: Sequence[str]) -> CheckTask:
    require_harness()
    task = tasks_at(Path(limits.task))[0]
    if task.has_code:
        raise DataError(f"{task.path} names Python functions, and the gate runs no code of a task: use templates")
    if not task.splits:
        raise DataError(f"{task.path} takes its data from the hub, and the gate has no network: give it `data_files`")
    labelled = {file.path.resolve(): file.dataset for file in ground.labelled}
    for path in task.files:
        if path not in labelled:
            remedy = f"put it into {ground.folder}, in a data set for evaluation"
            raise UnlabelledDataError(f"{path}, the data of the task {task.name}, has no label: {remedy}")
        if broken := not_held_out(labelled[path], ground, names, record):
            raise PolicyError(f"the gate cannot use the task {task.name}: {broken[1]}", broken[0])
    return CheckTask(
        limits=limits,
        name=task.name,
        described_in=tuple(map(str, task.described_in)),
        splits={split: tuple(map(str, paths)) for split, paths in task.splits.items()},
        encoding=labelled[task.files[0]].encoding,
        quoting=labelled[task.files[0]].quoting,
        is_open=all(labelled[path].label is Label.OPEN for path in task.files),
    )


def _data_of(task: CheckTask) -> list[Path]:
    return [Path(path) for paths in task.splits.values() for path in paths]


def _canaries(folder: Path) -> tuple[Canary, ...]:
    path = folder / CANARIES_NAME
    if not path.is_file():
        raise StateError(f"{path} is missing: without it nobody can tell what the stage has memorised")
    return read_canaries(path)
