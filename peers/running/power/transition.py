"""The two ways in which a machine stops running a peer, and the time that the peer gets for each."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Transition:
    """A suspend or a shutdown, with the names that systemd-logind has for it on D-Bus."""

    lock: str
    """logind's name for the inhibitor lock."""
    signal: str
    """The signal with which logind announces it."""
    flag: str
    """logind's property that is true until it is over or cancelled."""
    reason: str
    """What the screen shows meanwhile."""
    delay_s: float
    """The longest time for which the peer delays it. logind has its own limit, by default five seconds."""
    node_limit_s: float | None
    """The time after which the node is killed. None lets it finish handing its vote over to other peers."""


# A node that is frozen in the middle of its hand-over finishes it after the resume.
SUSPEND = Transition(
    lock="sleep",
    signal="PrepareForSleep",
    flag="PreparingForSleep",
    reason="resting while this machine sleeps",
    delay_s=5.0,
    node_limit_s=None,
)
SHUTDOWN = Transition(
    lock="shutdown",
    signal="PrepareForShutdown",
    flag="PreparingForShutdown",
    reason="resting while this machine shuts down",
    delay_s=30.0,
    node_limit_s=30.0,
)
