"""Carries out a withdrawal of data in one state folder, whether or not its peer is running.

A command first adds the data to the folder's list (`swarm.sovereignty.withdrawn`). The withdrawal is then *pending*
until a process that holds the folder's lock has erased what the peer derived from the data. If the peer is stopped,
that is the command itself. Otherwise it is the supervisor, which kills its node and trainer first, and then starts them
again without the data. They talk through two files:

    withdrawn.lock    locked by a supervisor for as long as it watches the list
    withdrawn.done    the withdrawals that have been carried out, and the packed copies that were erased last
"""

import os
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import msgspec

from peers.data.shards.own import copy_locations, erase
from peers.training.state.files import remove_saved_state
from swarm.errors import StateError, disk_errors
from swarm.platform.errors import LockingError
from swarm.platform.files import is_own_folder, remove_tree
from swarm.platform.locks import is_locked, lock_file
from swarm.sandbox.start import SCRATCH_NAME, TEMPORARY
from swarm.sovereignty.withdrawn import WithdrawnData, WithdrawnList, count_withdrawals, read_withdrawn
from swarm.storage.disk import read_file, remove_half_written, replace_file
from swarm.storage.local_folder import erase_local_parameters
from swarm.storage.store import DiskStore
from swarm.versioning import serialization

_LOCK_FILE = "withdrawn.lock"
_DONE_FILE = "withdrawn.done"
_CLUSTER_FILE = "withdrawals"
"""A file in a cluster's folder with the number of withdrawals that its jobs were started after."""


class _Done(msgspec.Struct, frozen=True):
    """The content of `withdrawn.done`."""

    withdrawals: tuple[tuple[str, float], ...] = ()
    """The id and the time of each. An id occurs again if a repeated command has found more of the data."""
    erased: tuple[str, ...] = ()


def is_pending(state: Path, data: WithdrawnData) -> bool:
    """Return whether a withdrawal in a folder's list has yet to be carried out."""
    return (data.id, data.at) not in _read_done(state).withdrawals


def last_erased(state: Path) -> list[Path]:
    """Return the packed copies that were erased when withdrawals were last carried out."""
    return [Path(path) for path in _read_done(state).erased]


def carry_out(state: Path) -> None:
    """Erase what derives from the data of pending withdrawals. Raises `StateError`.

    The caller holds the folder's lock, and no node or trainer runs. Everything here can be repeated after a crash.
    """
    withdrawn = read_withdrawn(state)
    pending = [data for data in withdrawn if is_pending(state, data)]
    if not pending:
        return

    sources = sorted({source for data in pending for source in data.sources})
    erased = [location for source in sources for location in erase(state, source)]
    # The residual is the part of earlier updates that has not been sent, and would go out with the next one.
    DiskStore(state, read_only=True).drop_residual()
    remove_saved_state(state / SCRATCH_NAME)
    with disk_errors(state / SCRATCH_NAME):
        remove_half_written(state / SCRATCH_NAME)  # the trainer may have been killed while it saved its state
    if not all(data.is_acknowledgement for data in pending):
        erase_local_parameters(state)  # they would pass what they have learnt on to the shared gradients
    for folder in (state, *filter(is_own_folder, copy_locations(state))):
        remove_tree(folder / TEMPORARY, ignore_errors=True)

    done = _Done(tuple((data.id, data.at) for data in withdrawn), tuple(map(str, erased)))
    replace_file(state / _DONE_FILE, [serialization.to_json(done)])


def _read_done(state: Path) -> _Done:
    with suppress(msgspec.DecodeError, UnicodeDecodeError):
        return msgspec.json.decode(read_file(state / _DONE_FILE) or b"", type=_Done)
    return _Done()


def refuse_earlier_jobs(state: Path, cluster: Path) -> None:
    """Raise `StateError` if a cluster's folder has a job from before a withdrawal, which may still use the data."""
    count = count_withdrawals(state)
    marker = str(count).encode()
    if not count or read_file(cluster / _CLUSTER_FILE) == marker:
        return
    jobs = cluster / "jobs"
    with disk_errors(cluster):
        cluster.mkdir(mode=0o770, exist_ok=True)
        if any(jobs.glob("*")):
            raise StateError(
                "data was withdrawn after the last job started, and a job reads its text by itself. Stop the job, "
                f"remove the text from it, delete {jobs} and the job's own checkpoints, and start both again"
            )
    replace_file(cluster / _CLUSTER_FILE, [marker])


def is_watched(state: Path) -> bool:
    """Return whether a supervisor runs with this folder, and would carry out a withdrawal."""
    return is_locked(state / _LOCK_FILE)


class WithdrawalWatch:
    """A supervisor's view of its folder's list. Create it before the peer's data is selected.

    Args:
        reselect: Selects the data again, without what has been withdrawn.
    """

    def __init__(self, state: Path, reselect: Callable[[], None]) -> None:
        self._state = state
        self._reselect = reselect
        self._list = WithdrawnList(state)
        self._followed = self._list.read()

    @contextmanager
    def announced(self) -> Generator[None]:
        """Tell commands that they can rely on this supervisor. Without file locks, they ask the user to stop it."""
        path = self._state / _LOCK_FILE
        with ExitStack() as stack:
            with disk_errors(path), suppress(LockingError):
                stack.callback(os.close, lock_file(path, wait=True))
            yield

    def has_changed(self) -> bool:
        """Return whether data was withdrawn after the peer's data was selected. Raises `StateError`."""
        return self._list.read() != self._followed

    def follow(self) -> None:
        """Carry out new withdrawals, and select the data again. No node or trainer may be running."""
        withdrawn = self._list.read()
        if withdrawn == self._followed:
            return
        self._followed = withdrawn
        carry_out(self._state)
        self._reselect()
