"""The states of a trainer's work, and the reasons that a user is given for an update that is late or lost."""

import asyncio
from dataclasses import dataclass
from enum import Enum, auto

from swarm.node.training.interface import Update

NOT_READY = "it was not ready when the round was committed"
NOT_IN_ROSTER = "the round's roster was closed without it"
TOO_OLD = "three rounds in a row were committed without it"
PARTITIONED = "it was made while this peer was cut off"
TOO_LARGE = "it is above the charter's norm bound"
SPENT = "its self-mask had gone out when its secure sum failed"
DAMAGED = "a bit of its base had flipped"
RESTARTED = "the round counted one from before this peer's restart"
TAKEN_BACK = "founders have taken back the rounds that it was made on"
LEFT = "this peer left before the next round"
DISK_FULL = "the disk has no room for it"
UNKNOWN = "rounds went by without this peer, and nobody can say what they counted"


@dataclass(frozen=True)
class Asked:
    """The trainer was asked for the update of a round. The update may come when that round is over."""

    round: int
    update: asyncio.Future[Update]


class Unasked(Enum):
    """The trainer owes no update. It goes from `HANDED_OVER` to `Asked` and back, or to `PARTITIONED` until a round ends."""

    HANDED_OVER = auto()
    ISLAND = auto()
    """It was sent on to make more steps, because no quorum could be reached."""


class Steps(Enum):
    """The fate of the trainer's steps since its last update, when it gets the next base."""

    KEPT = auto()
    DROPPED = auto()
    DIVERGED = auto()
    """They are dropped, and the inner optimizer forgets its state."""
