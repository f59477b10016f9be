"""Reads what a peer is doing from its state folder, so that `tapestry status` needs no answer from the peer."""

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from peers.running import pausing
from peers.running.activity import Activity
from peers.running.progress import ProgressWatch, RunState
from swarm import events
from swarm.clock import unix_s
from swarm.errors import StateError
from swarm.events.tail import LOG_NAME
from swarm.platform.files import remove_file
from swarm.storage.disk import replace_file
from swarm.telemetry import waiting, warnings

if TYPE_CHECKING:
    from peers.running.wait_causes import WaitCauses

_IDLE_REASON_FILE = "why-idle"
_RUN_RESTS_FILE = "run-rests"
_TAIL_BYTES = 1_000_000
"""How much of the end of the event log is read."""
_MIN_FREE_BYTES = 1_000_000


def save_idle_reason(state: Path, reason: str) -> None:
    """Save why no node is running. The event log cannot say that, since only a node writes it."""
    if reason != read_idle_reason(state):
        with suppress(StateError):  # A peer may idle with a full disk.
            replace_file(state / _IDLE_REASON_FILE, [reason.encode(errors="replace")])


def read_idle_reason(state: Path) -> str:
    """Return the reason that `save_idle_reason` has saved, or an empty string."""
    with suppress(OSError):
        return (state / _IDLE_REASON_FILE).read_bytes().decode(errors="replace")
    return ""


def track_rest(state: Path, stamped: events.Stamped) -> None:
    """Keep a file in the state folder while the run rests, because a rest may outlast the end of the event log."""
    with suppress(OSError):
        if isinstance(stamped.event, events.RestBegan):
            (state / _RUN_RESTS_FILE).touch()
        elif isinstance(stamped.event, events.RestEnded | events.NodeStarted | events.NodeStopped):
            remove_file(state / _RUN_RESTS_FILE, missing_ok=True)


def is_run_resting(state: Path) -> bool:
    """Return whether the running peer has reported that its run rests."""
    return (state / _RUN_RESTS_FILE).exists()


def full_disk_warning(state: Path) -> str:
    """Return a warning if the disk is full, since the peer can then write neither events nor a reason itself."""
    if state.is_dir() and shutil.disk_usage(state).free < _MIN_FREE_BYTES:
        return "its disk is full: make room, for example with `uv cache clean`"
    return ""


def read_activity(state: Path) -> str:
    """Return the first line of a running peer's screen."""
    if pausing.is_paused(state):
        return read_idle_reason(state) or "paused"
    if pausing.is_idle(state):
        # While a voter's node still hands its vote over, only the cause has been saved.
        return read_idle_reason(state) or pausing.read_idle_cause(state).reason or "starting"

    activity, waits, _ = _replay_log(state)
    return waits.status_line(warnings.RUN_RESTS if is_run_resting(state) else activity.text)


def read_run_state(state: Path) -> RunState | None:
    """Return the progress that a running peer's screen shows, or None if it shows none, as when the peer is idle."""
    if pausing.is_paused(state) or pausing.is_idle(state):
        return None
    _, waits, progress = _replay_log(state)
    return progress.at(unix_s(), is_blocked=waits.is_blocked)


def _replay_log(state: Path) -> "tuple[Activity, WaitCauses, ProgressWatch]":
    """Follow the end of a peer's event log as its screen has done."""
    from peers.running.wait_causes import WaitCauses  # This loads slowly.

    activity = Activity(has_trainer=False)  # The node's start may lie before the part of the log that is read.
    progress = ProgressWatch()
    waits = WaitCauses()
    waits.see(_read_awaited(state))  # After a long wait, so does this event.
    with suppress(OSError), (state / LOG_NAME).open("rb") as log:
        size_bytes = log.seek(0, os.SEEK_END)
        log.seek(max(0, size_bytes - _TAIL_BYTES))
        for line in log:
            with suppress(msgspec.DecodeError, UnicodeDecodeError):  # The first and the last line may be cut.
                stamped = events.decode_line(line)
                if isinstance(stamped.event, events.NodeStarted):
                    activity = Activity()
                    waits = WaitCauses()
                activity.see(stamped.event)
                waits.see(stamped.event)
                progress.see(stamped)
    return activity, waits, progress


def read_awaited_lines(state: Path) -> list[str]:
    """Return the lines of a running peer's screen on absent members, invitations and proposals."""
    awaited = _read_awaited(state)
    lines = waiting.describe_awaited(awaited)
    if awaited.needs_signature:
        from peers.running.invites import sign_command  # These three load slowly.
        from swarm.net.invite import encode
        from swarm.node.discovery.server_book import ServerBook, read_saved_invite

        saved = read_saved_invite(state)
        invite = "INVITE" if saved is None else encode(ServerBook(state).update(saved))
        key_file = Path(f"{state.resolve()}-member.key")
        command = sign_command(invite, key_file if key_file.exists() else "KEY")
        lines.append(f"to read and sign: {command}")
    return lines


def _read_awaited(state: Path) -> events.MembersAwaited:
    from swarm.governance.awaited import read_awaited  # This loads slowly.

    return read_awaited(state, unix_s())
