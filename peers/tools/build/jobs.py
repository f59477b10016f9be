"""Defines the jobs that a build gives to its sandboxed worker, and the messages that the worker sends back.

A build fine-tunes the Shared Base in stages, and plants random secrets, called *canaries*, in their data to test for
memorisation. A job contains those secrets and held-out text, so it is stored in a file that only its owner can read.
The worker reads and writes only the paths that its job names, and leaves its output in the scratch folder `out` for the
parent process to collect. Each message is one line of JSON.
"""

from pathlib import Path
from typing import Literal

import blake3
import msgspec

from peers.data.gather import DataFile
from peers.data.handover import TrainerData
from peers.data.shards.pinned import Pins
from peers.machine.accelerator import Kind, Precision
from peers.privacy.extraction import Canary
from peers.tools.build.auto.peer import PeerFacts
from peers.tools.build.auto.report import Report
from peers.tools.build.scores import Evaluation
from peers.tools.build.settings import Method, Settings, StageName, TaskLimits
from swarm.charter.manifest import Charter
from swarm.sovereignty.policy import Quoting

STOP = b"stop\n"
"""The parent's request to write a checkpoint and exit."""

# The folders below a job's `out`.
ADAPTER_FOLDER = "stage"
"""The adapter that a `lora` stage has trained."""
WEIGHTS_FOLDER = "model"
"""The whole model after the stage."""
CHECKPOINTS_FOLDER = "checkpoints"
PACKED_FOLDER = "packed"
"""The tokenized text of an automatic build."""

KNOWN_TO_TRAINER = ("cpu", "cuda", "xpu", "mps")
"""The kinds of device on which the Trainer of `transformers` supports mixed precision and several ranks."""


class CheckTask(msgspec.Struct, frozen=True, kw_only=True):
    """An evaluation task of the quality check, whose data the policy allows.

    The name, files, encoding and quoting are as in `peers.tools.eval_tasks.task_files.OwnTask`.
    """

    limits: TaskLimits
    name: str
    yaml_files: tuple[str, ...] = msgspec.field(name="described_in")
    splits: dict[str, tuple[str, ...]]
    encoding: str
    quoting: Quoting = "auto"
    is_open: bool
    """Whether all of its data is labelled open."""


class HeldOutPart(msgspec.Struct, frozen=True, kw_only=True):
    """The part of its own text that the member's peer holds out, in the run's tokens (`held_out_part.py`)."""

    sequences: list[list[int]]
    """Sequences of equal length, with the flags of `peers.data.masks`."""
    has_bos: bool
    """Whether the run begins every sequence with the BOS token."""

    @property
    def digest(self) -> str:
        """The BLAKE3 of the sequences in hex, which tells whether two stages have held out the same text."""
        return blake3.blake3(msgspec.json.encode(self.sequences)).hexdigest()


class Scoring(msgspec.Struct, frozen=True, kw_only=True):
    """The text, canaries and tasks that models are scored on."""

    held_out: dict[str, tuple[DataFile, ...]]
    """The held-out files of each language."""
    own: frozenset[str]
    """The languages that some stage trains on."""
    window: int
    """The number of tokens that are scored at once."""
    canaries: tuple[Canary, ...]
    """The canaries of every stage so far."""
    alternatives: int
    """The number of other secrets that each canary is ranked among."""
    tasks: tuple[CheckTask, ...] = ()
    held_out_part: HeldOutPart | None = None
    """Text that is scored, and that a stage must leave out of its training."""

    @property
    def files(self) -> list[DataFile]:
        """The held-out files of all languages."""
        return [file for files in self.held_out.values() for file in files]


class TrainStage(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A job that trains one stage and scores the result."""

    stage: StageName
    method: Method
    settings: Settings
    base: str
    """The model folder of the Shared Base."""
    parent: str
    """The model folder that the stage starts from."""
    files: tuple[DataFile, ...]
    planted: tuple[Canary, ...]
    """This stage's own canaries, each inserted `insertions` times."""
    insertions: int
    scoring: Scoring
    out: str
    device: Kind = "cpu"
    precision: Precision = "fp32"
    """The precision of forward and backward passes, which is the same on all ranks. Weights stay float32."""


class Score(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A job that scores a model folder and the Shared Base."""

    base: str
    model: str
    scoring: Scoring
    out: str
    device: Kind = "cpu"


class Rebase(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """A job that applies adapters to another base, in order, and scores the result."""

    base: str
    before: str
    """The model that was built on the older base."""
    adapters: tuple[str, ...]
    scoring: Scoring
    out: str
    device: Kind = "cpu"


class AutoJob(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The common part of the jobs of `build auto`, which train the run's own vector with the peer's step."""

    charter: Charter
    peer: PeerFacts
    settings: Settings
    data: TrainerData
    inherited: Pins
    """The held-out samples that the job takes over from the peer."""
    scoring: Scoring
    base_folder: str
    """The model folder of the Shared Base."""
    files: str
    """The folder with the run's tokenizer and other model files, if it has any."""
    frozen: str
    """The folder with the frozen weights of an adapter run."""
    start: str
    """The file with the vector of round 0, if it is needed and was found."""
    out: str
    device: Kind
    memory_bytes: int
    """The host memory that the job may take."""

    @property
    def files_folder(self) -> Path | None:
        return Path(self.files) if self.files else None


class AutoBuild(AutoJob, frozen=True, kw_only=True):
    """A job that continues the Shared Base, whose vector is in the file `base`, and scores the result."""

    base: str
    trainer_state: str
    """The folder with what the peer's trainer has saved, which may be missing."""


class TrainAlone(AutoJob, frozen=True, kw_only=True):
    """A job that trains the starting model on the member's text only, and adds its scores to a build's report."""

    report: Report


Job = TrainStage | Score | Rebase | AutoBuild | TrainAlone


class Confined(msgspec.Struct, frozen=True, tag=True, tag_field="t"):
    """Reports the sandbox's isolation level. The launcher sends it before the worker's own messages."""

    isolation: str
    detail: str


class Step(msgspec.Struct, frozen=True, kw_only=True, tag=True, tag_field="t"):
    """Reports that training has reached `step` of `steps`."""

    step: int
    steps: int
    loss: float | None = None


class PhaseStarted(msgspec.Struct, frozen=True, kw_only=True, tag="Doing", tag_field="t"):
    """Reports that the worker enters a new phase."""

    what: Literal["loading", "training", "scoring"]
    resumed_step: int = 0
    """The step of the checkpoint from which the stage resumes, or 0."""
    left_out: int = 0
    """The number of examples whose prompt leaves no room for an answer in a sequence."""
    is_damaged: bool = False
    """Whether part of an earlier try's output is damaged on disk, and is made again."""
    remarks: tuple[str, ...] = ()
    """The readers' remarks on the data, such as the number of rows without text."""


class TaskProgress(msgspec.Struct, frozen=True, kw_only=True, tag="Answered", tag_field="t"):
    """Reports the progress of an evaluation task or an automatic build, or a remark on its data."""

    text: str


class Stopped(msgspec.Struct, frozen=True, kw_only=True, tag=True, tag_field="t"):
    """Reports that the worker has stopped on request, after writing a checkpoint of this step."""

    step: int


class Done(msgspec.Struct, frozen=True, kw_only=True, tag=True, tag_field="t"):
    """Reports that the job is finished, with the resulting model's scores."""

    evaluation: Evaluation
    final_loss: float | None = None
    report: Report | None = None
    """Only the jobs of `build auto` have one."""


FromWorker = Confined | Step | PhaseStarted | TaskProgress | Stopped | Done
