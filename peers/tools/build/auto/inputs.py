"""Names the inputs of an automatic build in its work folder, which are kept until the build is finished.

A running peer soon deletes the checkpoint of the build's round, so an interrupted build could not read them again.
"""

from dataclasses import dataclass
from pathlib import Path

import msgspec

from peers.tools.build.auto.peer import PeerFacts
from peers.tools.build.manifest import WORK_FOLDER
from swarm.storage.disk import read_file, replace_file


@dataclass(frozen=True)
class Inputs:
    """The paths of one build's inputs."""

    build: Path

    @property
    def folder(self) -> Path:
        return self.build.absolute() / WORK_FOLDER / "inputs"

    @property
    def base(self) -> Path:
        """The vector of the Shared Base."""
        return self.folder / "base.safetensors"

    @property
    def start(self) -> Path:
        """The vector of round 0, if it was found. An adapter run needs none, since a new adapter changes nothing."""
        return self.folder / "start.safetensors"

    @property
    def trainer_state(self) -> Path:
        """The folder with the optimizer's state and the recent steps of the peer's trainer, if it had saved them."""
        return self.folder / "trainer"

    def write_facts(self, facts: PeerFacts) -> None:
        """Save the facts about the peer, which marks the inputs as complete. Raises StateError."""
        replace_file(self.folder / "peer.json", [msgspec.json.encode(facts)])

    def read_facts(self) -> PeerFacts | None:
        """Return the facts about the peer, or None if the inputs are incomplete."""
        try:
            return msgspec.json.decode(read_file(self.folder / "peer.json") or b"", type=PeerFacts)
        except msgspec.DecodeError:
            return None
