"""Messages between a build and its sandboxed worker: one JSON line each.

A job lies in a file that only its owner can read, since it holds canaries. The worker reads and writes only the paths
in its job. Its output lies below `out`, in its scratch folder, until the parent process takes it.
"""

from typing import Literal

import msgspec

from peers.data.gather import DataFile
from peers.machine.accelerator import Kind, Precision
from peers.privacy.extraction import Canary
from peers.tools.build.manifest import Evaluation, Method, Settings, StageName, TaskLimits
from swarm.sovereignty.policy import Quoting

STOP = b"stop\n"
"""The parent's request to write a checkpoint and end."""

ADAPTER_FOLDER, WEIGHTS_FOLDER, CHECKPOINTS_FOLDER = "stage", "model", "checkpoints"
"""Folders below `out`: the stage's own output, the whole model after it, and its checkpoints."""
KNOWN_TO_TRAINER = ("cpu", "cuda", "xpu", "mps")
"""Only on these kinds of devices does the Trainer of `transformers` have mixed precision and several ranks."""


class CheckTask(msgspec.Struct, frozen=True, kw_only=True):
    """A task that the policy allows."""

    limits: TaskLimits
    name: str
    described_in: tuple[str, ...]
    splits: dict[str, tuple[str, ...]]
    """These three as in `peers.tools.eval_tasks.task_files.OwnTask`."""
    encoding: str
    quoting: Quoting = "auto"
    is_open: bool


class Scoring(msgspec.Struct, frozen=True, kw_only=True):
    """The text, canaries and tasks that models are scored on."""

    held_out: dict[str, tuple[DataFile, ...]]
    """By language."""
    own: frozenset[str]
    """Languages that some stage trains on."""
    window: int
    """Tokens in a window."""
    canaries: tuple[Canary, ...]
    """Of every stage so far."""
    alternatives: int
    """Secrets that each canary is ranked among."""
    tasks: tuple[CheckTask, ...] = ()

    @property
    def files(self) -> list[DataFile]:
        return [file for files in self.held_out.values() for file in files]


class TrainStage(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Trains one stage and scores the result."""

    stage: StageName
    method: Method
    settings: Settings
    base: str
    parent: str
    """Model folders: the Shared Base, and the model that the stage begins with."""
    files: tuple[DataFile, ...]
    planted: tuple[Canary, ...]
    """This stage's own canaries, each inserted `insertions` times."""
    insertions: int
    scoring: Scoring
    out: str
    device: Kind = "cpu"
    precision: Precision = "fp32"
    """Of forward and backward passes, the same on all ranks. Weights stay float32."""


class Score(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Scores a model folder beside the Shared Base."""

    base: str
    model: str
    scoring: Scoring
    out: str
    device: Kind = "cpu"


class Rebase(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Puts adapters on another base, in order, and scores the result."""

    base: str
    before: str
    """The model that was built on the older base."""
    adapters: tuple[str, ...]
    scoring: Scoring
    out: str
    device: Kind = "cpu"


Job = TrainStage | Score | Rebase


class Confined(msgspec.Struct, frozen=True, tag=True, tag_field="t"):
    """The launcher's first message."""

    isolation: str
    detail: str


class Step(msgspec.Struct, frozen=True, kw_only=True, tag=True, tag_field="t"):
    step: int
    steps: int
    loss: float | None = None


class Doing(msgspec.Struct, frozen=True, kw_only=True, tag=True, tag_field="t"):
    what: Literal["loading", "training", "scoring"]
    resumed_step: int = 0
    """The checkpoint a stage goes on from; 0 for none."""
    left_out: int = 0
    """Examples whose prompt leaves no room for an answer in a sequence."""
    is_damaged: bool = False
    """Whether part of an earlier try's output is damaged on disk, and is made again."""
    remarks: tuple[str, ...] = ()
    """The readers' sentences on the data, such as the number of rows without text."""


class Answered(msgspec.Struct, frozen=True, kw_only=True, tag=True, tag_field="t"):
    """The progress of a task, or a remark on its examples."""

    text: str


class Stopped(msgspec.Struct, frozen=True, kw_only=True, tag=True, tag_field="t"):
    """The worker ended on request, with a checkpoint of this step."""

    step: int


class Done(msgspec.Struct, frozen=True, kw_only=True, tag=True, tag_field="t"):
    evaluation: Evaluation
    final_loss: float | None = None


FromWorker = Confined | Step | Doing | Answered | Stopped | Done
