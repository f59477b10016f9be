"""The settings that the supervisor passes to the built-in trainer or to a gateway. This module imports quickly."""

import msgspec

from peers.machine.trainer_memory import TrainerSetup


class TrainerConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The trainer's settings, passed as one JSON argument."""

    parent_pid: int = 0
    """The trainer ends when this process does. It is 0 if the sandbox's launcher ensures that instead."""
    control_fd: int
    """The socket to the node."""
    shared_fd: int
    """The shared memory through which the trainer and the node exchange vectors."""
    file_fd: int = -1
    """The file for the vectors that are not in shared memory, or -1."""
    data: str
    """A file that lists the files to train on and to score on (`peers.data.handover`)."""
    packed: str
    """The folder in which the tokenized text is kept."""
    provided: bool = False
    """Whether the run provides the text, as shards that the node puts into the scratch folder."""
    adopted: str = ""
    """The folder with the tokenizer of the checkpoint that the run began from."""
    state: str = ""
    """The state folder, of which the trainer may read the model's files."""
    cluster: str = ""
    """The folder that a gateway shares with its cluster's job. A gateway gets no data."""
    options: TrainerSetup
    scratch: str = ""
    """The folder in which the trainer keeps its state for a restart, and exchanges files with the node."""
    export: str
    """The folder to create at the end, for the Shared Base in the format of `transformers`."""
