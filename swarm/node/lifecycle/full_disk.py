"""Lets an auxiliary peer outlast a full disk: nobody may be there to start it again.

A node cannot send a frame that its ledger does not take, so it ends like one that has crashed. Its votes are on the
disk. Older checkpoints are given up, and a new node begins in the same process as soon as there is room.
"""

import asyncio
import errno
import gc
import os
import shutil
import signal
import tempfile
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from pathlib import Path

import msgspec
import uvloop

from swarm import events
from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.credentials import run_before
from swarm.node.lifecycle.state_lock import StateLock
from swarm.storage.history import History, room_for_rounds
from swarm.storage.placement import footprint
from swarm.storage.store import DiskStore

_LOOK_EVERY_S = 1.0

Life = Callable[[NodeConfig, Callable[[], None]], Coroutine[None, None, None]]
"""Runs one node to its end. It calls the function when it is told to stop."""


def outlast_full_disk(config: NodeConfig, life: Life, sink: events.Sink) -> None:
    """Runs nodes until one ends for another reason. `sink` must not write to the state folder."""
    state, stopping = Path(config.state), threading.Event()
    with StateLock(state, config.lock_fd) as lock:
        while not stopping.is_set():
            try:
                # A loop of its own: no task of a node that has failed may go on.
                uvloop.run(life(msgspec.structs.replace(config, lock_fd=os.dup(lock.descriptor)), stopping.set))
                return
            except StateError as error:
                run = run_before(state)
                if run is None or stopping.is_set() or not _is_of_full_disk(error):
                    raise
                cause = str(error)
            gc.collect()  # the next node needs the memory of this one
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                if signal.getsignal(number) is not signal.SIG_IGN:
                    signal.signal(number, lambda number, frame: stopping.set())
            _wait_for_room(config, run, cause, stopping, sink)


def _wait_for_room(config: NodeConfig, run: Run, cause: str, stopping: threading.Event, sink: events.Sink) -> None:
    # The files of the chunk stores have gone with the node, and the next one needs their room again.
    needed_bytes = room_for_rounds(run) + footprint(run.charter, config.placement, has_trainer=False).file_bytes
    state = Path(config.state)
    store = DiskStore(state, kept_snapshots=config.checkpoints, read_only=True)  # it only removes files
    store.keeps_zero = True

    def free_bytes() -> int:
        return shutil.disk_usage(state).free if _fits(state, needed_bytes) else 0

    asyncio.run(History(run, store, 0, free_bytes, sink).make_room())
    if not _fits(state, needed_bytes):
        text = (
            f"the disk is full ({cause}). This peer rests, and rounds pause if they need its vote. It goes on by "
            f"itself once {state} has {needed_bytes / 1e6:,.0f} MB free"
        )
        sink(events.Note(text=text, is_warning=True, holds_up="peer"))
    while not stopping.wait(_LOOK_EVERY_S):
        if _fits(state, needed_bytes):
            sink(events.Note(text="the disk has room again: this peer goes on", holds_up="peer"))
            return


def _fits(folder: Path, size_bytes: int) -> bool:
    """Takes the space for a moment, since a quota does not show in the disk's free space."""
    with suppress(OSError), tempfile.TemporaryFile(dir=folder) as file:
        if shutil.disk_usage(folder).free >= size_bytes:
            os.posix_fallocate(file.fileno(), 0, size_bytes)
            return True
    return False


def _is_of_full_disk(error: BaseException | None) -> bool:
    while error is not None and getattr(error, "errno", 0) not in (errno.ENOSPC, errno.EDQUOT):
        error = error.__cause__ or error.__context__
    return error is not None
