"""The options of one run of the pilot, and what follows from them: its terms, its schedule and its folders."""

from dataclasses import dataclass
from math import ceil
from pathlib import Path

from peers.demo.terms import BYTES, PLAIN, TIERS, PilotTier, Terms
from swarm.sandbox import kernel, levels

_FEWEST_INNER_STEPS = 10
_INNER_STEPS_AFTER_JOIN = 100
"""The peer that joins late needs the time of so many steps to start, verify the base and contribute."""


@dataclass(frozen=True)
class Settings:
    """The options of `tapestry demo`."""

    rounds: int
    out: Path
    seed: int
    data: Path | None = None
    """Folder with a subfolder per region; None for the Debian texts."""
    privacy: PilotTier | None = None
    """The privacy tier that all policies demand; None: licence gates and audit, as for every peer."""
    build: bool = False
    """Whether every region makes its own model from the last Shared Base."""

    @property
    def terms(self) -> Terms:
        return TIERS[self.privacy] if self.privacy else PLAIN if self.data is None else BYTES

    @property
    def sandbox(self) -> str | None:
        """For `--sandbox`. The Debian texts only play private ones, so they also train without one, as on macOS."""
        return levels.NONE if self.data is None and not kernel.is_supported() else None

    @property
    def is_eventful(self) -> bool:
        """Whether the run is long enough for a peer to join, a founder to steer, and a peer to be killed."""
        return self.rounds >= 5

    @property
    def join_after_round(self) -> int:
        return max(1, self.rounds // 8)

    @property
    def steer_after_round(self) -> int:
        return self.rounds // 3

    @property
    def kill_by_round(self) -> int:
        """The kill follows the first round that counts the new peer, or this one if that peer is still starting."""
        return 2 * self.rounds // 3

    @property
    def inner_steps(self) -> int:
        """Inner steps in a round."""
        if not self.is_eventful:
            return _FEWEST_INNER_STEPS
        return max(_FEWEST_INNER_STEPS, ceil(_INNER_STEPS_AFTER_JOIN / (self.rounds - self.join_after_round)))

    @property
    def documents(self) -> Path:
        return self.out / "documents"

    @property
    def peers(self) -> Path:
        return self.out / "peers"

    @property
    def sovereign(self) -> Path:
        """Has a folder for each region that makes its own model, with the region's data, recipe and build."""
        return self.out / "sovereign"
