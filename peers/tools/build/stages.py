"""Runs a stage of a build: decision, plan, sandboxed training, gate, and placing the result.

A stage that is asked for again unchanged is not trained again. An accepted stage is skipped. A refused stage is scored
and judged again, since held-out text and limits may have changed. An interrupted stage goes on from its last
checkpoint.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from peers.data.digests import require_digest
from peers.data.fingerprint import data_used
from peers.data.gather import DataFile
from peers.machine.accelerator import Device, cpu, devices_for
from peers.machine.sandbox_level import HIGHEST, SandboxChoice
from peers.privacy.extraction import Canary, new_canaries, write_canaries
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
from peers.tools.build.jobs import KNOWN_TO_TRAINER, WEIGHTS_FOLDER, FromWorker, TrainStage
from peers.tools.build.manifest import (
    WORK_FOLDER,
    BuildManifest,
    Canaries,
    Method,
    Settings,
    Stage,
    StageName,
    write_manifest,
)
from peers.tools.build.quality_check import refusal_reasons
from peers.tools.build.recipe import StageRequest
from peers.tools.build.sandboxed import run_sandboxed
from peers.tools.lineage.base import read_context_length
from swarm.clock import unix_s
from swarm.errors import DataError
from swarm.sovereignty.artefacts import DataUsed
from swarm.storage.disk import disk_errors, read_file, replace_file

_PLAN_NAME = "plan.json"
_OWNER_ONLY = 0o600


class Plan(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings that decide a stage's weights. They lie beside its checkpoints, to recognise a repeated stage."""

    name: StageName
    method: Method
    settings: Settings
    canaries: Canaries
    data: tuple[tuple[str, str], ...]
    """Of the data sets."""
    parent: str
    """Digest of the model that the stage begins with."""
    planted: tuple[Canary, ...] = ()
    started: float = 0.0

    def is_like(self, other: "Plan") -> bool:
        """Whether the plans differ only in drawn canaries and start time."""
        return msgspec.structs.replace(self, planted=other.planted, started=other.started) == other


def plan_of(asked: StageRequest | Stage, used: Sequence[DataUsed], parent: str) -> Plan:
    """The plan of a stage on this content, whether it is asked for or on record, without its canaries."""
    return Plan(
        name=asked.name,
        method=asked.method,
        settings=asked.settings,
        canaries=asked.canaries,
        data=tuple((each.name, each.digest) for each in used),
        parent=parent,
    )


def begin_or_resume(work: Path, wanted: Plan) -> Plan:
    """The plan in `work` if it is like the wanted one. Otherwise empties `work` and makes a new plan.

    Raises:
        StateError: the disk refuses.
    """
    with suppress(msgspec.DecodeError):  # the plan is missing or damaged
        if wanted.is_like(kept := msgspec.json.decode(read_file(work / _PLAN_NAME) or b"", type=Plan)):
            return kept
    remove_folder(work)
    plan = msgspec.structs.replace(wanted, planted=new_canaries(wanted.canaries.count), started=unix_s())
    work_folder(work)
    replace_file(work / _PLAN_NAME, [msgspec.json.encode(plan)], mode=_OWNER_ONLY)
    return plan


@dataclass(frozen=True)
class StageOutcome:
    """A stage's outcome."""

    stage: Stage
    record: BuildManifest
    was_done: bool
    """Whether it was already on record as accepted."""


def run_stage(
    build: Path,
    asked: StageRequest,
    show: Callable[[FromWorker], None],
    position: int | None = None,
    sandbox: SandboxChoice = HIGHEST,
    device: Device | None = None,
) -> StageOutcome:
    """Runs the stage at a recipe's position. Without a position it runs the next stage, unless the last one is the
    same.

    As many devices train as share a batch evenly. Without a device, the CPU trains.

    Raises:
        PolicyError: the policy does not allow the data.
        BuildError: the stage failed, a result is missing, or the position has another stage.
        KeyboardInterrupt: the stage was ended early; its checkpoints are kept.
        TapestryError: the data or the build's files cannot be used, or the disk refuses.
    """
    with lock_build(build):
        record = recover_manifest(build)
        ground = sources.read_labelled_folder(Path(record.data_folder), Path(record.policy))
        decision = sources.require_allowed(build, ground, asked.data, record, asked.name)
        files = sources.training_files(ground, asked.name, asked.data)
        used = data_used(ground.folder, files, build / WORK_FOLDER)
        is_repeated = bool(record.accepted) and _is_stage(record.accepted[-1], asked, used)
        at = len(record.accepted) - is_repeated if position is None else position
        if at < len(record.accepted):
            stage = record.accepted[at]
            if not _is_stage(stage, asked, used):
                raise BuildError(
                    f"stage {at + 1} of {build} is another one ({stage.n}-{stage.name}): its data, method or settings "
                    "differ. Begin another build for another recipe"
                )
            return StageOutcome(stage, record, was_done=True)
        device = device or cpu()
        longest = read_context_length(build / BASE_FOLDER)
        if longest is not None and asked.settings.sequence_length > longest:
            raise DataError(
                f"sequence_length is {asked.settings.sequence_length}, and the model takes {longest} tokens"
            )
        parent = _parent(build, record)
        scoring = sources.plan_scoring(build, record, ground, asked.limits.tasks, asked.data)
        n = len(record.accepted) + 1
        folder = f"{n}-{asked.name}"
        work = build / WORK_FOLDER / folder
        plan = begin_or_resume(work, plan_of(asked, used, record.tip))
        scoring = msgspec.structs.replace(
            scoring, canaries=(*scoring.canaries, *plan.planted), alternatives=asked.canaries.alternatives
        )
        out = work_folder(work)
        is_known = device.kind in KNOWN_TO_TRAINER
        job = TrainStage(
            stage=asked.name,
            method=asked.method,
            settings=asked.settings,
            base=str((build / BASE_FOLDER).absolute()),
            parent=str(parent.absolute()),
            files=tuple(DataFile.of(file) for file in files),
            planted=plan.planted,
            insertions=asked.canaries.insertions,
            scoring=scoring,
            out=str(out.absolute()),
            device=device.kind,
            precision=device.precision if is_known else "fp32",
        )
        read = [build / BASE_FOLDER, parent, *(file.path for file in files), *sources.scoring_files(scoring)]
        ranks = devices_for(asked.settings.batch_size, sandbox.ranks if is_known else 1)
        ended = run_sandboxed(
            job, work, read=read, required=ground.policy.isolation, show=show, ranks=ranks, sandbox=sandbox
        )
        reasons = refusal_reasons(ended.done.evaluation, scoring.held_out, len(scoring.canaries), asked.limits)
        stage = Stage(
            n=n,
            name=asked.name,
            method=asked.method,
            data=used,
            settings=asked.settings,
            canaries=asked.canaries,
            parent=plan.parent,
            result="",
            folder=folder,
            evaluation=ended.done.evaluation,
            limits=asked.limits,
            verdict="refused" if reasons else "accepted",
            reasons=reasons,
            decision=decision.line,
            isolation=ended.isolation,
            final_loss=ended.done.final_loss,
            started=plan.started,
            finished=unix_s(),
        )
        return _settle(build, record, stage, out, plan)


def _is_stage(stage: Stage, asked: StageRequest, used: Sequence[DataUsed]) -> bool:
    return plan_of(stage, stage.data, stage.parent) == plan_of(asked, used, stage.parent)


def _settle(build: Path, record: BuildManifest, stage: Stage, out: Path, plan: Plan) -> StageOutcome:
    """Writes a judged stage to the record, and puts an accepted one in its place."""
    if stage.verdict == "refused":
        record = with_stage(record, stage)
        write_manifest(build, record)
        return StageOutcome(stage, record, was_done=False)
    digest = place_stage(out, stage.method, build / stage.folder)
    stage = msgspec.structs.replace(stage, result=digest)
    path = build / stage.folder / sources.CANARIES_NAME
    with disk_errors(path):
        write_canaries(path, plan.planted)
        path.chmod(_OWNER_ONLY)
    record = place_model(build, out / WEIGHTS_FOLDER, with_stage(record, stage))
    remove_folder(build / WORK_FOLDER / stage.folder)
    return StageOutcome(stage, record, was_done=False)


def _parent(build: Path, record: BuildManifest) -> Path:
    """The folder of the model that the next stage begins with, checked by digest. Raises ModelError or BuildError."""
    require_digest(build / BASE_FOLDER, record.base.weights)
    if record.result is None and record.rebased is not None:
        raise BuildError(
            f"the gate refused {build} when it was rebased, so it has no model to go on from: "
            "run its recipe on a new build"
        )
    if record.result is None:
        return build / BASE_FOLDER
    require_digest(build / MODEL_FOLDER, record.result.digest)
    return build / MODEL_FOLDER
