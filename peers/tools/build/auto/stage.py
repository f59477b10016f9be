"""Gives an automatic build's jobs to the sandboxed worker, and installs their results in the build's folder.

The training becomes the build's first stage, under the same policy and quality check as any other (`..stages`).
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import asdict, replace

from peers.data.fingerprint import data_used, digest_of
from peers.data.gather import DataFile, extraction_version
from peers.data.handover import TrainerData
from peers.data.shards.chat_files import has_conversations
from peers.data.shards.layout import files_of as shard_files
from peers.data.shards.manifest import MANIFEST_NAME, TOKENIZER_FOLDER
from peers.data.shards.text import shard_path
from peers.machine.accelerator import Device, cpu
from peers.machine.resources import measure_resources
from peers.machine.sandbox_level import SandboxChoice
from peers.models.files import files_of
from peers.models.lora.frozen_sources import frozen_of
from peers.provenance.mark import BASE_FOLDER
from peers.tools.build import sources
from peers.tools.build.auto.inputs import Inputs
from peers.tools.build.auto.peer import PeerFacts, samples_to_inherit
from peers.tools.build.auto.report import CHANGED_TEXT, Report, write_report
from peers.tools.build.auto.schedule import build_schedule, plan_settings
from peers.tools.build.begin import require_trainable
from peers.tools.build.folder import BuildError, remove_folder, work_folder
from peers.tools.build.jobs import ADAPTER_FOLDER, PACKED_FOLDER, AutoBuild, AutoJob, FromWorker, TrainAlone
from peers.tools.build.manifest import WORK_FOLDER, BuildManifest
from peers.tools.build.plan import begin_or_resume, plan_of
from peers.tools.build.recipe import StageRequest
from peers.tools.build.sandboxed import WorkerOutcome, run_sandboxed
from peers.tools.build.scoring_plan import explicitly_requires_held_out, plan_scoring, scoring_files
from peers.tools.build.settings import Canaries, Limits, Settings
from peers.tools.build.stages import check_stage, save_stage
from peers.tools.lineage.history import read_run
from swarm.errors import TapestryError
from swarm.platform.files import rename_path
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.files.formats import TOKENS_SUFFIX
from swarm.storage.disk import disk_errors

ALONE_ADAPTER = Path(WORK_FOLDER, "alone-adapter")
"""The adapter that was trained alone, below BUILD. It has passed no quality check, so no export or bundle has it."""
NO_START = (
    "the starting model was not found: give --initial-weights the adopted model, or the founder's "
    "charter.state0.safetensors"
)


@dataclass(frozen=True)
class _Data:
    """The data that the policy allows a job to train on."""

    folder: sources.LabelledFolder
    names: tuple[str, ...]
    files: tuple[DataFile, ...]
    datasets: tuple[DataUsed, ...]


class AutoStage:
    """Runs jobs on a build that the caller has locked. Its methods raise as `run_stage` does."""

    def __init__(
        self,
        build: Path,
        manifest: BuildManifest,
        peer: PeerFacts,
        machine: tuple[SandboxChoice, Device],
        granted_bytes: int | None,
    ) -> None:
        self.manifest = manifest
        self._build = build
        self._peer = peer
        self._sandbox, self._device = machine
        self._memory_bytes = measure_resources(build, self._device, granted_bytes).planned_bytes or cpu().memory_bytes
        self._inputs = Inputs(build)
        self._state = Path(manifest.state)
        self._charter = read_run(self._state, manifest.base.run_id).charter

    @property
    def has_start(self) -> bool:
        """Whether the run's starting model is at hand."""
        return self._charter.model.is_adapter or self._inputs.start.is_file()

    def train(
        self, steps: int | None, learning_rate: float | None, limits: Limits, show: Callable[[FromWorker], None]
    ) -> Report:
        """Train the stage on every data set that is for builds, and add it to `manifest` as accepted or refused."""
        data = self._select_data(())
        settings = plan_settings(self._charter, self._peer.run_steps, steps, learning_rate)
        name = "sft" if any(map(has_conversations, data.files)) else "cpt"
        method = "lora" if self._charter.model.is_adapter else "full"
        request = StageRequest(name, data.names, method, settings, Canaries(), limits)
        decision = sources.require_allowed(self._build, data.folder, data.names, self.manifest, name)

        work = self._build / WORK_FOLDER / f"1-{name}"
        # An earlier try on other data would otherwise keep its packed copy for ever.
        remove_folder(work.with_name("1-cpt" if name == "sft" else "1-sft"))
        wanted_plan = plan_of(request, data.datasets, self.manifest.base.weights)
        plan = begin_or_resume(work, replace(wanted_plan, extraction=extraction_version(data.files)))
        common = self._make_job(data, settings, work)
        scoring = replace(common.scoring, canaries=plan.planted, alternatives=request.canaries.alternatives)
        job = AutoBuild(
            **asdict(replace(common, scoring=scoring)),
            base=str(self._inputs.base),
            trainer_state=str(self._inputs.trainer_state),
        )
        outcome, report = self._run(job, work, show)

        stage = check_stage(1, request, data.datasets, plan, scoring, decision, outcome)
        schedule = build_schedule(report.build.planned_steps, settings.learning_rate, is_warm=report.is_warm)
        kept = replace(
            settings,
            steps=report.build.best_step,
            warmup_steps=schedule.warmup_steps,
            checkpoint_steps=schedule.check_steps,
        )
        stage = replace(stage, settings=kept)
        report = replace(report, started=stage.started)
        write_report(self._build, report)
        self.manifest = save_stage(self._build, self.manifest, stage, Path(job.out), plan).manifest
        return report

    def train_alone(self, report: Report, show: Callable[[FromWorker], None]) -> Report:
        """Train the starting model on the stage's data, and return the report with its scores."""
        stage = self.manifest.accepted_stages[0]
        work = self._build / WORK_FOLDER / "alone"
        try:
            data = self._select_data([dataset.name for dataset in stage.data])
            sources.require_allowed(self._build, data.folder, data.names, self.manifest, stage.name)
            if digest_of(data.datasets) != digest_of(stage.data):
                raise BuildError(CHANGED_TEXT)
        except TapestryError:
            for copy in work.glob(f"*/{PACKED_FOLDER}"):  # an earlier try may have packed text that is now withdrawn
                remove_folder(copy)
            raise
        job = TrainAlone(**asdict(self._make_job(data, report.settings, work)), report=report)
        _, report = self._run(job, work, show)

        if self._charter.model.is_adapter:
            remove_folder(self._build / ALONE_ADAPTER)
            with disk_errors(self._build / ALONE_ADAPTER):
                rename_path(Path(job.out, ADAPTER_FOLDER), self._build / ALONE_ADAPTER)
        write_report(self._build, report)
        remove_folder(work)
        return report

    def _select_data(self, names: Sequence[str]) -> _Data:
        """Return the named data sets, or without names all that a build may train on."""
        manifest = self.manifest
        folder = sources.read_labelled_folder(Path(manifest.data_folder), Path(manifest.policy), manifest.state)
        names = names or require_trainable(folder, manifest)
        files = [file for file in folder.labelled if file.dataset.name in names]
        datasets = data_used(folder.folder, files, self._build / WORK_FOLDER)
        return _Data(folder, tuple(names), tuple(map(DataFile.of, files)), datasets)

    def _make_job(self, data: _Data, settings: Settings, work: Path) -> AutoJob:
        model = self._charter.model
        is_required = explicitly_requires_held_out(data.folder, data.names, self.manifest)
        scoring = plan_scoring(
            self._build, self.manifest, data.folder, (), data.names, is_held_out_required=is_required
        )
        trainer_data = TrainerData(
            trained=data.files, held_out=tuple(scoring.files), rules=data.folder.policy, digest=digest_of(data.datasets)
        )
        return AutoJob(
            charter=self._charter,
            peer=self._peer,
            settings=settings,
            data=trainer_data,
            inherited=samples_to_inherit(self._state, data.names),
            scoring=replace(scoring, held_out_part=None),
            base_folder=str(self._build.absolute() / BASE_FOLDER),
            files=str(files_of(self._state, model) or ""),
            frozen=str(frozen_of(self._state, model)) if model.is_adapter else "",
            start=str(self._inputs.start) if self._inputs.start.is_file() else "",
            out=str(work_folder(work).absolute()),
            device=self._device.kind,
            memory_bytes=self._memory_bytes,
        )

    def _run(
        self, job: AutoBuild | TrainAlone, work: Path, show: Callable[[FromWorker], None]
    ) -> tuple[WorkerOutcome, Report]:
        folders = [Path(folder) for folder in (job.base_folder, job.files, job.frozen) if folder]
        # The files in the Hub's cache are links to another folder.
        linked = [path.resolve() for folder in folders for path in folder.iterdir() if path.is_symlink()]
        texts = [*(Path(file.name) for file in job.data.trained), *scoring_files(job.scoring)]
        read = [self._inputs.folder, *folders, *linked, *texts, *_corpus_metadata(texts)]
        required = job.data.rules.isolation
        outcome = run_sandboxed(job, work, read=read, required=required, show=show, sandbox=self._sandbox)
        assert outcome.done.report is not None
        return outcome, outcome.done.report


def _corpus_metadata(files: Sequence[Path]) -> list[Path]:
    """Return what else it takes to read those of the files that are shards from `tapestry corpus pack`."""
    paths: set[Path] = set()
    for file in files:
        if file.name.endswith(TOKENS_SUFFIX):
            paths.update(shard_files(shard_path(file)))
            paths.update((file.with_name(MANIFEST_NAME), file.with_name(TOKENIZER_FOLDER)))
    return sorted(path for path in paths.difference(files) if path.exists())
