"""Reads what a peer does from its state folder, for `tapestry status`. It needs no answer from the peer."""

import os
import shutil
from contextlib import suppress
from pathlib import Path

import msgspec

from peers.running import pausing
from swarm import events
from swarm.errors import StateError
from swarm.events.tail import LOG_NAME
from swarm.storage.disk import replace_file

_WHY_IDLE = "why-idle"
_TAIL_BYTES = _MIN_FREE_BYTES = 1_000_000


def save_idle_reason(state: Path, reason: str) -> None:
    """Keeps the reason for which no node runs, since only a node writes events."""
    if reason != read_idle_reason(state):
        with suppress(StateError):  # a peer may rest with a full disk
            replace_file(state / _WHY_IDLE, [reason.encode(errors="replace")])


def read_idle_reason(state: Path) -> str:
    with suppress(OSError):
        return (state / _WHY_IDLE).read_bytes().decode(errors="replace")
    return ""


def full_disk_warning(state: Path) -> str:
    """A peer with a full disk can write neither events nor a reason."""
    is_full = state.is_dir() and shutil.disk_usage(state).free < _MIN_FREE_BYTES
    return "its disk is full: make room, for example with `uv cache clean`" * is_full


def read_activity(state: Path) -> str:
    """The first line of a running peer's screen."""
    from peers.running.messages import activity_after  # these two load slowly
    from peers.running.screen import WaitCauses

    if pausing.is_paused(state):
        return read_idle_reason(state) or "paused"
    if pausing.is_idle(state):
        return read_idle_reason(state) or "starting"
    work, waits, has_trainer = "starting", WaitCauses(), False
    with suppress(OSError), (state / LOG_NAME).open("rb") as log:
        log.seek(max(0, log.seek(0, os.SEEK_END) - _TAIL_BYTES))
        for line in log:
            with suppress(msgspec.DecodeError, UnicodeDecodeError):  # the first and the last line may be cut
                event = events.decode_line(line).event
                if isinstance(event, events.NodeStarted):
                    work, waits, has_trainer = "starting", WaitCauses(), not event.is_auxiliary
                has_trainer |= isinstance(event, events.TrainingProgress)
                work = activity_after(event, has_trainer=has_trainer) or work
                waits.see(event)
    return waits.status_line(work)
