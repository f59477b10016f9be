"""The settings of the built-in trainer, as its supervisor passes them. Imports nothing slow."""

from dataclasses import dataclass

import msgspec

from peers.machine.accelerator import Choice
from peers.machine.trainer_memory import Choices
from swarm.sovereignty.policy import DpRules


@dataclass(frozen=True, kw_only=True)
class TrainerOptions(Choices):
    """A peer's choices for its trainer: those that decide its needs, and the others."""

    device: Choice = "auto"
    threads: int = 1
    """Of all ranks together."""
    seed: int = 0
    dp: DpRules | None = None
    """The rules of differential privacy for the built-in trainer, if the policy demands it."""

    @property
    def threads_of_rank(self) -> int:
        return max(1, self.threads // self.devices)


class TrainerConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The trainer's settings, passed as one JSON argument."""

    parent_pid: int = 0
    """The trainer ends with this process; 0 if the launcher sees to that."""
    control_fd: int
    shared_fd: int
    file_fd: int = -1
    data: str
    """A file that lists the files to train on and to score on (peers.data.handover)."""
    packed: str
    """The folder in which the text is kept as tokens."""
    provided: bool = False
    """Whether the run provides the text, as shards that the node puts into the scratch folder."""
    adopted: str = ""
    """Folder with the tokenizer of the checkpoint that the run began from."""
    state: str = ""
    """The state folder, of which the trainer may read the model's files."""
    options: TrainerOptions
    scratch: str = ""
    """The only other folder that the trainer may write to. It keeps the trainer's state for a restart."""
    export: str
    """The folder to make at the end, for the Shared Base in the format of `transformers`."""
