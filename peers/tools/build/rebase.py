"""Scores a finished build anew, or puts its adapters on a newer Shared Base as another build.

An adapter adds its change to any weights. So a build whose stages are all adapters can move to another base, in order.
The scores tell whether the result is as good as training again.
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
from peers.tools.build.jobs import WEIGHTS_FOLDER, FromWorker, Rebase, Score
from peers.tools.build.manifest import (
    DECISIONS_NAME,
    WORK_FOLDER,
    Base,
    BuildManifest,
    Evaluation,
    LanguageScore,
    Rebased,
    Result,
    write_manifest,
)
from peers.tools.build.quality_check import refusal_reasons
from peers.tools.build.sandboxed import run_sandboxed
from peers.tools.build.sources import LabelledFolder, plan_scoring, read_labelled_folder, require_allowed, scoring_files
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
    """A model's scores, and the gate's reasons for refusing it; empty if it is accepted."""

    record: BuildManifest
    evaluation: Evaluation
    reasons: tuple[str, ...]
    isolation: str


def evaluate_build(
    build: Path, show: Callable[[FromWorker], None], sandbox: SandboxChoice = HIGHEST, device: Device | None = None
) -> CheckResult:
    """Scores the build's model on the policy's current evaluation data. Does not change the record.

    Raises:
        BuildError: the build has no model yet, or the scoring failed.
        KeyboardInterrupt: the scoring was ended early.
        TapestryError: the model is not the one on record, the data cannot be used, or the disk refuses.
    """
    with lock_build(build):
        record, _ = _finished(build)
        ground = read_labelled_folder(Path(record.data_folder), Path(record.policy))
        scoring = plan_scoring(build, record, ground, record.accepted[-1].limits.tasks)
        base, model, work = build / BASE_FOLDER, build / MODEL_FOLDER, build / WORK_FOLDER / "evaluate"
        out, kind = str(work_folder(work).absolute()), (device or cpu()).kind
        job = Score(base=str(base.absolute()), model=str(model.absolute()), scoring=scoring, out=out, device=kind)
        try:
            return _judged(record, job, work, [base, model], ground, show, sandbox)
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
    """Makes `out`: the same adapters on the Shared Base of `source`, judged like a stage. `build` does not change.

    Raises:
        UsageError: `out` already exists, or `source` does not.
        PolicyError: the policy does not allow a stage's data for builds any more.
        BuildError: a stage changed all weights, the base is not a newer one of the build's run, or the build has no
            model.
        KeyboardInterrupt: the command was ended early; there is no `out`.
        TapestryError: the base is not verified, or has another shape.
    """
    with lock_build(build):
        record, result = _finished(build)
        for stage in record.accepted:
            if stage.method == "full":
                raise BuildError(
                    f"stage {stage.n}-{stage.name} of {build} changed all weights: only adapters carry over to another "
                    "base. Run its recipe on a new build"
                )
            require_digest(build / stage.folder, stage.result)
        ground = read_labelled_folder(Path(record.data_folder), Path(record.policy))
        require_allowed(build, ground, (), record, "rebase")
        scoring = plan_scoring(build, record, ground, record.accepted[-1].limits.tasks)
        verified = verify_base(source, round_number)
        _require_newer(build, record, source, verified)
        with new_folder(out, ground.folder):
            base = write_build_base(verified, out)
            for stage in record.accepted:
                shutil.copytree(build / stage.folder, out / stage.folder)
            replace_file(out / DECISIONS_NAME, [read_file(build / DECISIONS_NAME) or b""], mode=_OWNER_ONLY)
            if (build / POLICIES_NAME).is_dir():  # builds from earlier versions have no policies
                shutil.copytree(build / POLICIES_NAME, out / POLICIES_NAME)
            work = out / WORK_FOLDER / "rebase"
            job = Rebase(
                base=str((out / BASE_FOLDER).absolute()),
                before=str((build / MODEL_FOLDER).absolute()),
                adapters=tuple(str((out / stage.folder).absolute()) for stage in record.accepted),
                scoring=scoring,
                out=str(work_folder(work).absolute()),
                device=(device or cpu()).kind,
            )
            read = [out / BASE_FOLDER, build / MODEL_FOLDER, *(out / stage.folder for stage in record.accepted)]
            judged = _judged(record, job, work, read, ground, show, sandbox)
            moved = _moved(judged, result, base)
            if judged.reasons:
                write_manifest(out, moved)
            else:
                moved = place_model(out, Path(job.out) / WEIGHTS_FOLDER, moved)
            remove_folder(out / WORK_FOLDER)
        return replace(judged, record=moved)


def _judged(
    record: BuildManifest,
    job: Score | Rebase,
    work: Path,
    models: list[Path],
    ground: LabelledFolder,
    show: Callable[[FromWorker], None],
    sandbox: SandboxChoice,
) -> CheckResult:
    scoring, read = job.scoring, [*models, *scoring_files(job.scoring)]
    ended = run_sandboxed(job, work, read=read, required=ground.policy.isolation, show=show, sandbox=sandbox)
    reasons = refusal_reasons(
        ended.done.evaluation, scoring.held_out, len(scoring.canaries), record.accepted[-1].limits
    )
    return CheckResult(record, ended.done.evaluation, reasons, ended.isolation)


def _finished(build: Path) -> tuple[BuildManifest, Result]:
    """The record of a build with a model, after checking its weights. Raises BuildError or ModelError."""
    record = recover_manifest(build)
    if record.result is None:
        raise BuildError(f"{build} has no model yet: run a stage first")
    require_digest(build / BASE_FOLDER, record.base.weights)
    require_digest(build / MODEL_FOLDER, record.result.digest)
    return record, record.result


def _require_newer(build: Path, record: BuildManifest, source: Path, verified: VerifiedBase) -> None:
    """Refuses a base on which the build could never be signed.

    The build's own base may be missing from the chain, after founders restarted the run or a partition healed. That is
    no reason to refuse: a rebase helps then.

    Raises:
        BuildError: the base is of another run or older, or the records end before the build's own base.
        LineageError: a record is not the one that its quorum signed.
    """
    run, base = verified.run, record.base
    if run.id != base.run_id:
        raise BuildError(
            f"{source} holds a base of run {run.id}, and {build} stands on one of run {base.run_id}: "
            "run its recipe on a new build"
        )
    if verified.mark.state_digest.hex() == base.state:
        raise BuildError(f"{build} stands on that Shared Base already (round {base.round})")
    places = [base, *(place.base for place, _ in record.moves)]
    until = min(last_record(verified.state), max(place.round for place in places))
    steps = verify_folder(run, verified.state, until)
    for place in places:
        found = find_round(run, steps, place.state)
        if found is None and place.round > until:
            raise BuildError(
                f"the records in {source} end at round {until}, before round {place.round} that {build} was made on: "
                "give --base a state folder that has come so far"
            )
        if found is not None and verified.mark.round < found:
            raise BuildError(
                f"round {verified.mark.round} is older than round {found}, on which {build} was made: "
                "take the base of a later one"
            )


def _moved(judged: CheckResult, result: Result, base: Base) -> BuildManifest:
    """The record on the newer base, without a result. The first stage begins with it; the last has new scores."""
    record, found, reasons = judged.record, judged.evaluation, judged.reasons
    first, *rest = record.accepted
    stages = [msgspec.structs.replace(first, parent=base.weights), *rest]
    stages[-1] = msgspec.structs.replace(
        stages[-1], evaluation=found, reasons=reasons, verdict="refused" if reasons else "accepted"
    )
    return msgspec.structs.replace(
        record,
        code=running_version(),
        created=unix_s(),
        base=base,
        stages=tuple(stages),
        result=None,
        rebased=_came_from(record, result, found.languages),
    )


def _came_from(record: BuildManifest, result: Result, scores: tuple[LanguageScore, ...]) -> Rebased:
    """The bases on which the stages were trained. Each stage is trained once, however often its build is rebased."""
    count, before = len(record.accepted), sum(len(stages) for _, stages in record.moves)
    earlier = record.rebased if before else None
    if earlier is not None and before == count:
        return msgspec.structs.replace(earlier, scores=scores, stages=count)
    earlier = earlier and msgspec.structs.replace(earlier, stages=before)
    return Rebased(base=record.base, build=result.digest, scores=scores, stages=count, earlier=earlier)
