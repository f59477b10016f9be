"""The settings of the built-in trainer or of a gateway, as its supervisor passes them. Imports nothing slow."""

import msgspec

from peers.machine.trainer_memory import Choices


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
    cluster: str = ""
    """The folder that a gateway shares with its cluster's job. A gateway gets no data."""
    options: Choices
    scratch: str = ""
    """The only other folder that the trainer may write to. It keeps the trainer's state for a restart."""
    export: str
    """The folder to make at the end, for the Shared Base in the format of `transformers`."""
