"""Makes a member's peers stop using withdrawn data, and waits until they have erased what they derived from it.

`peers.running.withdrawals` describes how a command and a running peer share this work.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
from msgspec.structs import replace

from peers.data.shards.own import is_packed
from peers.running import pausing, withdrawals
from peers.tools.lineage.withdrawn_data import unread_datasets
from swarm import events
from swarm.clock import pause_s, process_s
from swarm.errors import StateError, disk_errors
from swarm.events.tail import LOG_NAME, Tail
from swarm.node.lifecycle.state_lock import StateLock
from swarm.sovereignty.sessions import read_sessions
from swarm.sovereignty.withdrawn import WithdrawnData, add_withdrawn, read_withdrawn
from swarm.storage.local_folder import local_folder

_STOP_LIMIT_S = 60.0
_RETURN_LIMIT_S = 180.0
_POLL_INTERVAL_S = 0.1


@dataclass
class Stopped:
    """What a withdrawal has done on this machine."""

    erased: list[Path] = field(default_factory=list[Path])
    """The packed copies of the text that are gone."""
    restarted: list[Path] = field(default_factory=list[Path])
    """The state folders whose peers were running, and start again without the data."""
    warnings: list[str] = field(default_factory=list[str])


def is_withdrawn(data: WithdrawnData, state: Path) -> bool:
    """Return whether an earlier command has put exactly this data on a folder's list."""
    return _find_entry(state, data) is not None


def stop_using(data: WithdrawnData, states: Sequence[Path]) -> Stopped:
    """Add data to each folder's list of withdrawn data, and return when no peer there uses it any more.

    Raises:
        StateError: A running peer uses the data and does not stop by itself. The data stays on the lists.
    """
    stopped = Stopped()
    with_local_parameters = [state for state in states if local_folder(state).exists()]
    # Every peer is told before any is waited for.
    listed: dict[Path, WithdrawnData] = {}
    for state in states:
        try:
            listed[state] = _add_once(state, data)
        except StateError as error:  # such as a read-only backup
            if withdrawals.is_watched(state):
                raise
            stopped.warnings.append(f"{error}. So nothing is erased for it, and a peer may still train there")

    # A running peer may have been quick enough to carry out a new entry already.
    pending = {state: entry for state, entry in listed.items() if entry is data or withdrawals.is_pending(state, entry)}
    still_training = [state for state, entry in pending.items() if not _carry_out(state, entry, stopped)]
    if still_training:
        raise StateError(
            f"a peer is running with {data.name!r} in {' and '.join(map(str, still_training))}, and does not stop by "
            "itself, as when it is just starting, or an older release or a script runs it. So nothing was erased. "
            "(1) Stop it with Ctrl+C in its terminal, or with `tapestry service remove --keep`; a pause is not enough. "
            "Also stop your own script or cluster job, if it has one. "
            "(2) Remove the data from the policy, and its files from the data folder. "
            "(3) Type this command again, and then start the peer"
        )
    stopped.warnings += [
        f"the local parameters in {local_folder(state)} may have seen the data, so they are erased and start afresh"
        for state in with_local_parameters
        if state in pending and not data.is_acknowledgement
    ]
    return stopped


def _add_once(state: Path, data: WithdrawnData) -> WithdrawnData:
    """Add data to a folder's list unless an earlier command has, and return its entry."""
    entry = _find_entry(state, data)
    if entry is not None:
        return entry
    add_withdrawn(state, data)
    return data


def _find_entry(state: Path, data: WithdrawnData) -> WithdrawnData | None:
    return next((entry for entry in read_withdrawn(state) if replace(entry, at=data.at) == data), None)


def _carry_out(state: Path, data: WithdrawnData, stopped: Stopped) -> bool:
    """Have a withdrawal carried out in one folder. Return False if a peer there may still train on the data."""
    deadline_s = process_s() + _STOP_LIMIT_S
    while withdrawals.is_pending(state, data):
        if _carry_out_if_stopped(state):
            stopped.erased += withdrawals.last_erased(state)
            return True

        # A supervisor does the work. The node of a script or a cluster's job ends by itself, which frees the folder.
        will_stop = withdrawals.is_watched(state) or is_read_by_script(state, data)
        if not will_stop:
            return not _may_be_in_use(state, data)  # If this peer has other data, its next start does the rest.
        if process_s() > deadline_s:
            return False
        pause_s(_POLL_INTERVAL_S)

    stopped.erased += withdrawals.last_erased(state)
    stopped.restarted.append(state)
    return True


def is_read_by_script(state: Path, data: WithdrawnData) -> bool:
    """Return whether the last policy of a peer's own script or cluster job names the data."""
    return any(data.is_in(name, "") for name in unread_datasets(state))


def _may_be_in_use(state: Path, data: WithdrawnData) -> bool:
    """Return whether a peer's last session or its packed copy may have any of the data."""
    sessions = read_sessions(state)
    if sessions and sessions[-1].is_text_unread and not data.is_acknowledgement:
        return True  # A script or a job may read data that its policy does not name.

    artefacts = sessions[-1].data if sessions else ()
    is_in_session = any(data.may_be_in(artefact.source, artefact.version) for artefact in artefacts)
    return is_in_session or any(is_packed(state, source) for source in data.sources)


def _carry_out_if_stopped(state: Path) -> bool:
    """Carry out a folder's withdrawals unless a peer holds its lock, and return whether that was possible."""
    try:
        lock = StateLock(state)
    except StateError as error:
        if isinstance(error.__context__, BlockingIOError):
            return False
        raise
    with lock:
        withdrawals.carry_out(state)
    return True


def wait_for_return(state: Path, since_s: float, report: Callable[[str], None]) -> events.NodeStarted | None:
    """Wait until a restarted peer has its state again, and return its start. Return None if it idles or stays away.

    Args:
        since_s: The Unix time of the withdrawal.
    """
    report(f"waiting for the peer in {state} to return without the data")
    log = Tail(state / LOG_NAME)
    started = None
    deadline_s = process_s() + _RETURN_LIMIT_S
    while process_s() < deadline_s and withdrawals.is_watched(state):
        if pausing.is_paused(state) or pausing.read_idle_cause(state).reason:
            return None
        for event in _new_events(log, since_s):
            if isinstance(event, events.NodeStarted):
                started = event
            elif isinstance(event, events.StateReady) and started is not None:
                return started
        if not log.has_more:
            pause_s(_POLL_INTERVAL_S)
    return None


def _new_events(log: Tail, since_s: float) -> list[events.AnyEvent]:
    """Return the unread events of a log that are later than `since_s`."""
    new_events: list[events.AnyEvent] = []
    with disk_errors(Path(LOG_NAME), "read"):
        lines = log.lines()
    for line in lines:
        with suppress(msgspec.DecodeError, UnicodeDecodeError):  # a killed node may leave a line unfinished
            stamped = events.decode_line(line)
            if stamped.at > since_s:
                new_events.append(stamped.event)
    return new_events
