"""The two files in a state folder by which `tapestry pause` and `resume` talk with a running peer."""

from pathlib import Path

_PAUSED = "paused"
"""This file exists while a volunteer needs the machine for something else."""
_RESTS = "rests"
"""This file exists while the peer runs without a trainer. The peer writes it, `pause` reads it."""


def pause(state: Path) -> None:
    """Asks the peer with this state folder to free the machine."""
    (state / _PAUSED).touch()


def resume(state: Path) -> bool:
    """Lets the peer go on. Returns whether it was paused."""
    was_paused = is_paused(state)
    (state / _PAUSED).unlink(missing_ok=True)
    return was_paused


def is_paused(state: Path) -> bool:
    return (state / _PAUSED).exists()


def rests(state: Path) -> bool:
    """Whether the peer has no trainer now."""
    return (state / _RESTS).exists()


def begin(state: Path) -> None:
    """Ends a pause when a peer starts: a volunteer who types the command again wants the machine to work."""
    resume(state)
    say_rests(state, rests=True)


def say_rests(state: Path, *, rests: bool) -> None:
    if rests:
        (state / _RESTS).touch()
    else:
        (state / _RESTS).unlink(missing_ok=True)
