"""Describes the trainer that the supervisor is to start: its command, its data, and what its sandbox lets it read.

The trainer is the built-in one, a user's own script, or the gateway to a cluster's job. `configs.py` fills this in.
"""

import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from peers.data.handover import TrainerData, hand_over
from peers.machine.sandbox_level import HIGHEST, SandboxChoice
from peers.machine.trainer_memory import TrainerSetup
from peers.training.config import TrainerConfig
from peers.training.launcher import Launch
from swarm.corpora.frozen import FOLDER_NAME as FROZEN
from swarm.corpora.model_files import FOLDER_NAME as MODEL_FILES
from swarm.errors import StateError
from swarm.node.lifecycle.paths import CORPORA_NAME
from swarm.platform.files import remove_tree
from swarm.sandbox.levels import NONE
from swarm.sandbox.start import Scratch
from swarm.storage.disk import disk_errors
from swarm.storage.shared_base import EXPORT


@dataclass(frozen=True)
class TrainerLaunch:
    """All that the supervisor needs to start a trainer in its sandbox."""

    data_files: TrainerData
    """The files to train on, with their policy."""
    data: Path | None
    """The folder that the trainer may read and the node may not; None for the run's own corpora."""
    packed: Path | None = None
    """The folder in which the built-in trainer keeps the text as tokens. The node may not open it either."""
    private: Path | None = None
    """The folder for the trainer's caches and temporary files, which may hold text. It is hidden like `packed`."""
    options: TrainerSetup = field(default_factory=TrainerSetup)
    adopted: Path | None = None
    """The checkpoint folder that the run began from. The trainer and the state folder need its tokenizer."""
    required: str = NONE
    """The policy forbids training below this isolation level."""
    sandbox: SandboxChoice = HIGHEST
    command: Sequence[str] = ()
    """A user's own training script, which calls `swarm.join`; empty for the built-in trainer."""
    cluster: Path | None = None
    """The folder of a cluster's job. Its gateway then takes the trainer's place, and may not read the data either."""

    @property
    def takes_corpora(self) -> bool:
        """Whether the trainer reads text that the run provides."""
        return self.data is None and self.cluster is None

    @property
    def _may_read_corpora(self) -> bool:
        """Whether the trainer is the built-in one, which reads a run's replay corpus even beside its own text."""
        return not self.command and self.cluster is None

    @property
    def is_built_in_on_gpu(self) -> bool:
        """Whether our own trainer runs on an accelerator. A user's script or job may pause its steps at will."""
        return self.options.on_accelerator and not self.command and self.cluster is None

    @property
    def hidden(self) -> tuple[Path, ...]:
        """The folders that the node may not read."""
        return tuple(filter(None, (self.data, self.packed, self.private, self.cluster)))

    def readable(self, state: Path) -> tuple[Path, ...]:
        """Return the paths that the trainer may read: its data, the run's corpora, and the model's files."""
        paths: list[Path] = []
        if self.data and not self.cluster:
            paths.append(self.data)
        if self._may_read_corpora:
            paths.append(state / CORPORA_NAME)
        paths += [state / MODEL_FILES, state / FROZEN]
        if self.adopted is not None:
            paths.append(self.adopted)
            # The files of a hub snapshot are links that lead out of its folder.
            paths += [path.resolve() for path in self.adopted.iterdir() if path.is_symlink() and path.is_file()]
        return tuple(paths)

    def create_folders(self, state: Path) -> Scratch:
        """Create the trainer's folders, since one that is missing at its start stays hidden from it.

        Returns:
            The *scratch* folder, in which the sandboxed trainer writes its files.
        """
        names = [MODEL_FILES, FROZEN]
        if self._may_read_corpora:
            names.append(CORPORA_NAME)
        try:
            scratch = Scratch(state, self.private)
            for name in names:
                (state / name).mkdir(exist_ok=True)
        except OSError as error:
            folders = f"{state} or {self.private}" if self.private else state
            raise StateError(f"cannot use the state folder {folders}: {error.strerror}") from None

        if self.cluster is not None:
            with disk_errors(self.cluster):
                self.cluster.mkdir(mode=0o770, exist_ok=True)
        remove_tree(scratch.path / EXPORT, ignore_errors=True)
        return scratch

    def prepare_command(self, state: Path, scratch: Scratch, fds: dict[str, int]) -> list[str]:
        """Return the command line of the user's script, the gateway or the built-in trainer.

        Unless there is a script, this also writes the list of data files into the scratch folder.

        Args:
            fds: The descriptors that connect the trainer to the node, by their names in `TrainerConfig`.
        """
        scratch_folder = scratch.path.absolute()
        if self.command:
            command = list(self.command)
        else:
            config = TrainerConfig(
                **fds,
                data=str(hand_over(self.data_files, scratch_folder)),
                packed=str(self.packed or ""),
                provided=self.takes_corpora,
                cluster=str(self.cluster or ""),
                adopted=str(self.adopted or ""),
                state=str(state),
                options=self.options,
                scratch=str(scratch_folder),
                export=str(scratch_folder / EXPORT),
            )
            module = "peers.gateway" if self.cluster else "peers.training.trainer"
            command = [sys.executable, "-P", "-m", module, msgspec.json.encode(config).decode()]

        if self.options.ranks > 1:  # A launcher then starts the command once for each device.
            launch = Launch(ranks=self.options.ranks, threads=self.options.threads_of_rank, **fds)
            launcher = [sys.executable, "-P", "-m", "peers.training.launcher"]
            command = [*launcher, msgspec.json.encode(launch).decode(), *command]
        return command
