"""Runs one stage of a build: asks the policy, trains in the sandbox, checks the quality, and installs the result.

A stage is one training that fine-tunes the build's model further (see `manifest.py`). A sandboxed process, the
*worker*, trains and scores it. *Canaries* are random secrets planted in the data, to test whether it is memorised.

Repeating a request never repeats its training. An accepted stage is skipped, and an interrupted one resumes from its
last checkpoint. A refused stage is only scored and checked again, since the held-out text or the limits may have
changed.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from peers.data.digests import require_digest
from peers.data.fingerprint import data_used
from peers.data.gather import DataFile, extraction_version
from peers.machine.accelerator import Device, cpu, devices_for
from peers.machine.sandbox_level import HIGHEST, SandboxChoice
from peers.privacy.extraction import write_canaries
from peers.provenance.mark import BASE_FOLDER, MODEL_FOLDER
from peers.tools.build import sources
from peers.tools.build.folder import (
    BuildError,
    lock_build,
    place_model,
    place_stage,
    recover_manifest,
    remove_folder,
    with_stage,
    work_folder,
)
from peers.tools.build.jobs import KNOWN_TO_TRAINER, WEIGHTS_FOLDER, FromWorker, Scoring, TrainStage
from peers.tools.build.manifest import WORK_FOLDER, BuildManifest, Stage, write_manifest
from peers.tools.build.plan import Plan, begin_or_resume, plan_of
from peers.tools.build.quality_check import refusal_reasons
from peers.tools.build.recipe import StageRequest
from peers.tools.build.sandboxed import WorkerOutcome, run_sandboxed
from peers.tools.build.scoring_plan import CANARIES_NAME, plan_scoring, requires_held_out, scoring_files
from peers.tools.lineage.base import read_context_length
from swarm.clock import unix_s
from swarm.errors import DataError
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.files.labelling import LabelledFile
from swarm.sovereignty.permit import Decision
from swarm.storage.disk import disk_errors

_OWNER_ONLY = 0o600


@dataclass(frozen=True)
class StageOutcome:
    """An accepted or refused stage, with the build's manifest after it."""

    stage: Stage
    manifest: BuildManifest
    was_done: bool
    """Whether the stage had been accepted before, so that nothing was run."""


def run_stage(
    build: Path,
    request: StageRequest,
    show: Callable[[FromWorker], None],
    position: int | None = None,
    sandbox: SandboxChoice = HIGHEST,
    device: Device | None = None,
) -> StageOutcome:
    """Run a stage, unless the build has it already.

    Args:
        show: called with every message of the worker.
        position: the stage's index in its recipe. Without one, the stage is appended unless it equals the last one.
        sandbox: the sandbox and the number of devices, of which as many train as can share a batch evenly.
        device: the kind of device, by default the CPU.

    Raises:
        PolicyError: the policy does not allow the data.
        BuildError: the stage failed, a result is missing, or the build has another stage at that position.
        KeyboardInterrupt: the stage was interrupted; its checkpoints are kept.
        TapestryError: the data or the build's files cannot be used, or the disk refuses.
    """
    with lock_build(build):
        manifest = recover_manifest(build)
        data = sources.read_labelled_folder(Path(manifest.data_folder), Path(manifest.policy), manifest.state)
        decision = sources.require_allowed(build, data, request.data, manifest, request.name)
        files = sources.training_files(data, request.name, request.data)
        datasets = data_used(data.folder, files, build / WORK_FOLDER)
        finished_stage = _find_finished(build, manifest, request, datasets, position)
        if finished_stage is not None:
            return StageOutcome(finished_stage, manifest, was_done=True)

        # Find every problem that can be found before the training starts.
        device = device or cpu()
        _check_sequence_length(build, request.settings.sequence_length)
        parent = _verify_parent(build, manifest)
        is_required = requires_held_out(data, request.data, manifest)
        scoring = plan_scoring(
            build, manifest, data, request.limits.tasks, request.data, is_held_out_required=is_required
        )

        # Train and score in the sandbox.
        number = len(manifest.accepted_stages) + 1
        folder = f"{number}-{request.name}"
        work = build / WORK_FOLDER / folder
        wanted_plan = plan_of(request, datasets, manifest.latest_digest)
        wanted_plan = msgspec.structs.replace(wanted_plan, extraction=extraction_version(map(DataFile.of, files)))
        if scoring.held_out_part is not None:
            wanted_plan = msgspec.structs.replace(wanted_plan, held_out=scoring.held_out_part.digest)
        plan = begin_or_resume(work, wanted_plan)
        scoring = msgspec.structs.replace(
            scoring, canaries=(*scoring.canaries, *plan.planted), alternatives=request.canaries.alternatives
        )

        out = work_folder(work)
        job = _make_job(request, plan, files, scoring, device, base=build / BASE_FOLDER, parent=parent, out=out)
        inputs = [build / BASE_FOLDER, parent, *(file.path for file in files), *scoring_files(scoring)]
        max_ranks = sandbox.ranks if device.kind in KNOWN_TO_TRAINER else 1
        ranks = devices_for(request.settings.batch_size, max_ranks)
        outcome = run_sandboxed(
            job, work, read=inputs, required=data.policy.isolation, show=show, ranks=ranks, sandbox=sandbox
        )

        # Check the quality, and install the stage if it passes.
        stage = check_stage(number, request, datasets, plan, scoring, decision, outcome)
        return save_stage(build, manifest, stage, out, plan)


def check_stage(
    number: int,
    request: StageRequest,
    datasets: tuple[DataUsed, ...],
    plan: Plan,
    scoring: Scoring,
    decision: Decision,
    outcome: WorkerOutcome,
) -> Stage:
    """Apply the quality check to a worker's scores, and return the accepted or refused stage."""
    reasons = refusal_reasons(outcome.done.evaluation, scoring.held_out, len(scoring.canaries), request.limits)
    return Stage(
        number=number,
        name=request.name,
        method=request.method,
        data=datasets,
        settings=request.settings,
        canaries=request.canaries,
        parent=plan.parent,
        result="",  # known once the stage is installed
        folder=f"{number}-{request.name}",
        evaluation=outcome.done.evaluation,
        limits=request.limits,
        verdict="refused" if reasons else "accepted",
        reasons=reasons,
        decision=decision.line,
        isolation=outcome.isolation,
        final_loss=outcome.done.final_loss,
        started=plan.started,
        finished=unix_s(),
    )


def _make_job(
    request: StageRequest,
    plan: Plan,
    files: Sequence[LabelledFile],
    scoring: Scoring,
    device: Device,
    *,
    base: Path,
    parent: Path,
    out: Path,
) -> TrainStage:
    """Return the worker's job, which trains the model in `parent` and compares the result with `base`."""
    return TrainStage(
        stage=request.name,
        method=request.method,
        settings=request.settings,
        base=str(base.absolute()),
        parent=str(parent.absolute()),
        files=tuple(DataFile.of(file) for file in files),
        planted=plan.planted,
        insertions=request.canaries.insertions,
        scoring=scoring,
        out=str(out.absolute()),
        device=device.kind,
        precision=device.precision if device.kind in KNOWN_TO_TRAINER else "fp32",
    )


def _find_finished(
    build: Path, manifest: BuildManifest, request: StageRequest, datasets: Sequence[DataUsed], position: int | None
) -> Stage | None:
    """Return the accepted stage that the request repeats, if any. Raises BuildError if `position` has another one."""
    accepted = manifest.accepted_stages
    if position is None:
        if accepted and _is_same_stage(accepted[-1], request, datasets):
            return accepted[-1]
        return None
    if position >= len(accepted):
        return None

    stage = accepted[position]
    if not _is_same_stage(stage, request, datasets):
        raise BuildError(
            f"stage {position + 1} of {build} is another one ({stage.number}-{stage.name}): its data, method or "
            "settings differ. Begin another build for another recipe"
        )
    return stage


def _is_same_stage(stage: Stage, request: StageRequest, datasets: Sequence[DataUsed]) -> bool:
    return plan_of(stage, stage.data, stage.parent) == plan_of(request, datasets, stage.parent)


def _check_sequence_length(build: Path, sequence_length: int) -> None:
    context_length = read_context_length(build / BASE_FOLDER)
    if context_length is not None and sequence_length > context_length:
        raise DataError(f"sequence_length is {sequence_length}, and the model takes {context_length} tokens")


def save_stage(build: Path, manifest: BuildManifest, stage: Stage, out: Path, plan: Plan) -> StageOutcome:
    """Add a stage to the manifest. If it was accepted, also install its output as the build's model."""
    if stage.verdict == "refused":
        manifest = with_stage(manifest, stage)
        write_manifest(build, manifest)
        return StageOutcome(stage, manifest, was_done=False)

    digest = place_stage(out, stage.method, build / stage.folder)
    stage = msgspec.structs.replace(stage, result=digest)
    canaries_path = build / stage.folder / CANARIES_NAME
    with disk_errors(canaries_path):
        write_canaries(canaries_path, plan.planted)
        canaries_path.chmod(_OWNER_ONLY)

    manifest = place_model(build, out / WEIGHTS_FOLDER, with_stage(manifest, stage))
    remove_folder(build / WORK_FOLDER / stage.folder)
    return StageOutcome(stage, manifest, was_done=False)


def _verify_parent(build: Path, manifest: BuildManifest) -> Path:
    """Return the model folder that the next stage starts from, checked by digest. Raises ModelError or BuildError."""
    require_digest(build / BASE_FOLDER, manifest.base.weights)
    if manifest.result is not None:
        require_digest(build / MODEL_FOLDER, manifest.result.digest)
        return build / MODEL_FOLDER
    if manifest.rebased is not None:
        raise BuildError(
            f"the quality check refused {build} when it was rebased, so it has no model to continue from: "
            "run its recipe on a new build"
        )
    return build / BASE_FOLDER
