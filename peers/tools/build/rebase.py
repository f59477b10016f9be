"""Implements `tapestry build evaluate`, which scores a finished build again, and `tapestry build rebase`.

A build is a member's own model, fine-tuned from the Shared Base in stages. A rebase applies the stages' LoRA adapters
to a newer Shared Base, in order, and writes the result as another build. An adapter is a change that can be added to
any weights, so a rebase is possible only if every stage trained one. The scores show whether the result is as good as
training again.
"""

import shutil
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from peers.data.digests import require_digest
from peers.machine.accelerator import Device, cpu
from peers.machine.sandbox_level import HIGHEST, SandboxChoice
from peers.provenance.mark import BASE_FOLDER, MODEL_FOLDER
from peers.tools.build.begin import write_build_base
from peers.tools.build.folder import (
    BuildError,
    lock_build,
    new_folder,
    place_model,
    recover_manifest,
    remove_folder,
    work_folder,
)
from peers.tools.build.jobs import WEIGHTS_FOLDER, FromWorker, Rebase, Score, Scoring
from peers.tools.build.manifest import DECISIONS_NAME, WORK_FOLDER, Base, BuildManifest, Rebased, Result, write_manifest
from peers.tools.build.quality_check import refusal_reasons
from peers.tools.build.sandboxed import run_sandboxed
from peers.tools.build.scores import Evaluation, LanguageScore
from peers.tools.build.scoring_plan import explicitly_requires_held_out, plan_scoring, scoring_files
from peers.tools.build.sources import LabelledFolder, read_labelled_folder, require_allowed
from peers.tools.build.withdrawals import log_build, with_current_withdrawals
from peers.tools.lineage.base import VerifiedBase, verify_base
from peers.tools.lineage.history import find_round
from swarm.clock import unix_s
from swarm.storage.disk import read_file, replace_file
from swarm.storage.policies import POLICIES_NAME
from swarm.sync.folder import last_record, verify_folder
from swarm.version import running_version

_OWNER_ONLY = 0o600


@dataclass(frozen=True)
class CheckResult:
    """A model's scores, with the quality check's reasons for refusing it. An accepted model has no reasons."""

    manifest: BuildManifest
    evaluation: Evaluation
    reasons: tuple[str, ...]
    isolation: str


def evaluate_build(
    build: Path, show: Callable[[FromWorker], None], sandbox: SandboxChoice = HIGHEST, device: Device | None = None
) -> CheckResult:
    """Score the build's model on the policy's current evaluation data, without changing the manifest.

    Raises:
        BuildError: the build has no model yet, or the scoring failed.
        KeyboardInterrupt: the scoring was interrupted.
        TapestryError: the model is not the one in the manifest, the data cannot be used, or the disk refuses.
    """
    with lock_build(build):
        manifest, _ = _read_finished(build)
        data = read_labelled_folder(Path(manifest.data_folder), Path(manifest.policy), manifest.state)
        scoring = _plan_scoring_again(build, manifest, data)

        base = build / BASE_FOLDER
        model = build / MODEL_FOLDER
        work = build / WORK_FOLDER / "evaluate"
        job = Score(
            base=str(base.absolute()),
            model=str(model.absolute()),
            scoring=scoring,
            out=str(work_folder(work).absolute()),
            device=(device or cpu()).kind,
        )
        try:
            return _run_and_check(manifest, job, work, [base, model], data, show, sandbox)
        finally:
            remove_folder(work)


def rebase(
    build: Path,
    source: Path,
    round_number: int | None,
    out: Path,
    show: Callable[[FromWorker], None],
    sandbox: SandboxChoice = HIGHEST,
    device: Device | None = None,
) -> CheckResult:
    """Create the build `out` from the adapters of `build` and the Shared Base of `source`, and check its quality.

    `build` itself does not change.

    Raises:
        UsageError: `out` already exists, or `source` does not.
        PolicyError: the policy does not allow a stage's data for builds any more.
        BuildError: a stage changed all weights, the base is not a newer one of the build's run, or the build has no
            model.
        KeyboardInterrupt: the command was interrupted, and there is no `out`.
        TapestryError: the base is not verified, or has another shape.
    """
    with lock_build(build):
        manifest, old_result = _read_finished(build)
        _require_adapters(build, manifest)
        data = read_labelled_folder(Path(manifest.data_folder), Path(manifest.policy), manifest.state)
        require_allowed(build, data, (), manifest, "rebase")
        scoring = _plan_scoring_again(build, manifest, data)
        verified = verify_base(source, round_number)
        _require_newer(build, manifest, source, verified)

        with new_folder(out, data.folder):
            new_base = write_build_base(verified, out)
            _copy_stages(build, manifest, out)

            adapters = [out / stage.folder for stage in manifest.accepted_stages]
            work = out / WORK_FOLDER / "rebase"
            job = Rebase(
                base=str((out / BASE_FOLDER).absolute()),
                before=str((build / MODEL_FOLDER).absolute()),
                adapters=tuple(str(adapter.absolute()) for adapter in adapters),
                scoring=scoring,
                out=str(work_folder(work).absolute()),
                device=(device or cpu()).kind,
            )
            models = [out / BASE_FOLDER, build / MODEL_FOLDER, *adapters]
            check = _run_and_check(manifest, job, work, models, data, show, sandbox)

            new_manifest = with_current_withdrawals(_rebased_manifest(check, old_result, new_base))
            if check.reasons:
                write_manifest(out, new_manifest)
            else:
                new_manifest = place_model(out, Path(job.out) / WEIGHTS_FOLDER, new_manifest)
            remove_folder(out / WORK_FOLDER)
        log_build(out, new_manifest)
        return replace(check, manifest=new_manifest)


def _plan_scoring_again(build: Path, manifest: BuildManifest, data: LabelledFolder) -> Scoring:
    """Select what a finished model is scored on, with the tasks of its last stage. Raises as `plan_scoring`."""
    tasks = manifest.accepted_stages[-1].limits.tasks
    is_required = explicitly_requires_held_out(data, (), manifest)
    return plan_scoring(build, manifest, data, tasks, is_held_out_required=is_required)


def _require_adapters(build: Path, manifest: BuildManifest) -> None:
    """Check that every stage is an intact adapter. Raises BuildError or ModelError."""
    for stage in manifest.accepted_stages:
        if stage.method == "full":
            raise BuildError(
                f"stage {stage.number}-{stage.name} of {build} changed all weights: only adapters carry over to "
                "another base. Run its recipe on a new build"
            )
        require_digest(build / stage.folder, stage.result)


def _copy_stages(build: Path, manifest: BuildManifest, out: Path) -> None:
    """Copy the accepted stages to a new build, with the decisions and policies that allowed them."""
    for stage in manifest.accepted_stages:
        shutil.copytree(build / stage.folder, out / stage.folder)
    replace_file(out / DECISIONS_NAME, [read_file(build / DECISIONS_NAME) or b""], mode=_OWNER_ONLY)
    if (build / POLICIES_NAME).is_dir():  # builds from earlier versions have no policies
        shutil.copytree(build / POLICIES_NAME, out / POLICIES_NAME)


def _run_and_check(
    manifest: BuildManifest,
    job: Score | Rebase,
    work: Path,
    models: list[Path],
    data: LabelledFolder,
    show: Callable[[FromWorker], None],
    sandbox: SandboxChoice,
) -> CheckResult:
    """Run a job in the sandbox, and apply the limits of the build's last stage to its scores."""
    scoring = job.scoring
    inputs = [*models, *scoring_files(scoring)]
    outcome = run_sandboxed(job, work, read=inputs, required=data.policy.isolation, show=show, sandbox=sandbox)
    evaluation = outcome.done.evaluation
    reasons = refusal_reasons(evaluation, scoring.held_out, len(scoring.canaries), manifest.accepted_stages[-1].limits)
    return CheckResult(manifest, evaluation, reasons, outcome.isolation)


def _read_finished(build: Path) -> tuple[BuildManifest, Result]:
    """Return the manifest and result of a build, after checking its weights. Raises BuildError or ModelError."""
    manifest = recover_manifest(build)
    if manifest.result is None:
        raise BuildError(f"{build} has no model yet: run a stage first")
    require_digest(build / BASE_FOLDER, manifest.base.weights)
    require_digest(build / MODEL_FOLDER, manifest.result.digest)
    return manifest, manifest.result


def _require_newer(build: Path, manifest: BuildManifest, source: Path, verified: VerifiedBase) -> None:
    """Refuse a new base on which the build's lineage could never be signed.

    The build's own base may be missing from the chain, after founders restarted the run or a partition healed. That is
    no reason to refuse, because a rebase is the remedy for it.

    Raises:
        BuildError: the base is of another run or older, or the records end before the build's own base.
        LineageError: a record is not the one that its quorum signed.
    """
    run = verified.run
    base = manifest.base
    if run.id != base.run_id:
        raise BuildError(
            f"{source} holds a base of run {run.id}, and {build} stands on one of run {base.run_id}: "
            "run its recipe on a new build"
        )
    if verified.position.state_digest.hex() == base.state:
        raise BuildError(f"{build} stands on that Shared Base already (round {base.round})")

    old_bases = [base, *(rebased.base for rebased, _ in manifest.earlier_bases)]
    last_round = min(last_record(verified.state), max(old_base.round for old_base in old_bases))
    verified_rounds = verify_folder(run, verified.state, last_round)
    for old_base in old_bases:
        old_round = find_round(run, verified_rounds, old_base.state)
        if old_round is None and old_base.round > last_round:
            raise BuildError(
                f"the records in {source} end at round {last_round}, before round {old_base.round} that {build} was "
                "made on: give --base a state folder that has come so far"
            )
        if old_round is not None and verified.position.round < old_round:
            raise BuildError(
                f"round {verified.position.round} is older than round {old_round}, on which {build} was made: "
                "take the base of a later one"
            )


def _rebased_manifest(check: CheckResult, old_result: Result, new_base: Base) -> BuildManifest:
    """Return the manifest of the new build, still without a result.

    Its first stage starts from the new base, and its last stage has the new scores and verdict.
    """
    stages = list(check.manifest.accepted_stages)
    verdict = "refused" if check.reasons else "accepted"
    stages[0] = msgspec.structs.replace(stages[0], parent=new_base.weights)
    stages[-1] = msgspec.structs.replace(
        stages[-1], evaluation=check.evaluation, reasons=check.reasons, verdict=verdict
    )
    return msgspec.structs.replace(
        check.manifest,
        code=running_version(),
        created=unix_s(),
        base=new_base,
        stages=tuple(stages),
        result=None,
        withdrawals=(),
        rebased=_rebase_history(check.manifest, old_result, check.evaluation.languages),
    )


def _rebase_history(manifest: BuildManifest, old_result: Result, scores: tuple[LanguageScore, ...]) -> Rebased:
    """Return the new build's list of the bases on which its stages were trained.

    A stage is listed only under the base that it was trained on, however often its build is rebased afterwards.
    """
    stage_count = len(manifest.accepted_stages)
    rebased_count = sum(len(stages) for _, stages in manifest.earlier_bases)
    # An entry of an earlier version has no count of stages, so the count is always written anew.
    earlier = None
    if rebased_count and manifest.rebased is not None:
        if rebased_count == stage_count:
            # No stage was trained on the base that the build now leaves, so that base gets no entry.
            return msgspec.structs.replace(manifest.rebased, scores=scores, stages=stage_count)
        earlier = msgspec.structs.replace(manifest.rebased, stages=rebased_count)
    return Rebased(base=manifest.base, build=old_result.digest, scores=scores, stages=stage_count, earlier=earlier)
