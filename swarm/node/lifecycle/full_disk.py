"""Lets an auxiliary peer recover from a full disk by itself, because nobody may be there to restart it.

A node cannot send a frame that it cannot write to its ledger, so a full disk ends it like a crash. Its votes are safe
on disk. This module then deletes older checkpoints, and starts a new node in the same process as soon as there is
space.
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

from swarm import events
from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.credentials import read_stored_run
from swarm.node.lifecycle.state_lock import StateLock
from swarm.platform.files import reserve_space
from swarm.platform.loop import run_loop
from swarm.platform.processes import STOP_SIGNALS
from swarm.storage.history import History, bytes_needed_to_vote
from swarm.storage.placement import footprint
from swarm.storage.store import DiskStore

_POLL_INTERVAL_S = 1.0

RunNode = Callable[[NodeConfig, Callable[[], None]], Coroutine[None, None, None]]
"""A coroutine function that runs one node to its end, and calls its second argument if the node is asked to stop."""


def outlast_full_disk(config: NodeConfig, run_node: RunNode, sink: events.Sink) -> None:
    """Run one node after another, until one ends for a reason other than a full disk.

    Args:
        sink: Receives the events between nodes. It must not write to the state folder.
    """
    state = Path(config.state)
    stop_requested = threading.Event()
    with StateLock(state, config.lock_fd) as lock:
        while not stop_requested.is_set():
            node_config = msgspec.structs.replace(config, lock_fd=os.dup(lock.descriptor))
            try:
                # Each node gets its own event loop, so that no task of a failed node can keep running.
                run_loop(run_node(node_config, stop_requested.set))
                return
            except StateError as error:
                run = read_stored_run(state)
                if run is None or stop_requested.is_set() or not _is_caused_by_full_disk(error):
                    raise
                cause = str(error)

            gc.collect()  # The next node needs this one's memory.
            for number in STOP_SIGNALS:
                if signal.getsignal(number) is not signal.SIG_IGN:
                    signal.signal(number, lambda number, frame: stop_requested.set())
            _wait_for_space(config, run, cause, stop_requested, sink)


def _wait_for_space(
    config: NodeConfig, run: Run, cause: str, stop_requested: threading.Event, sink: events.Sink
) -> None:
    """Delete old checkpoints, and wait until the disk has enough space for a node or a stop is requested."""
    # The chunk stores' files disappeared with the old node, but the next one will need that space again.
    chunk_file_bytes = footprint(run.charter, config.placement, has_trainer=False).file_bytes
    needed_bytes = bytes_needed_to_vote(run) + chunk_file_bytes
    state = Path(config.state)
    store = DiskStore(state, kept_snapshots=config.checkpoints, read_only=True)  # It is only used to remove files.
    store.keeps_initial_state = True

    def free_bytes() -> int:
        return shutil.disk_usage(state).free if _can_allocate(state, needed_bytes) else 0

    asyncio.run(History(run, store, 0, free_bytes, sink).free_space())
    if not _can_allocate(state, needed_bytes):
        text = (
            f"the disk is full ({cause}). This peer pauses, and so do rounds that need its vote. It resumes by "
            f"itself once {state} has {needed_bytes / 1e6:,.0f} MB free"
        )
        sink(events.Note(text=text, is_warning=True, holds_up="peer"))

    while not stop_requested.wait(_POLL_INTERVAL_S):
        if _can_allocate(state, needed_bytes):
            sink(events.Note(text="the disk has room again: this peer resumes", holds_up="peer"))
            return


def _can_allocate(folder: Path, size_bytes: int) -> bool:
    """Test for space by briefly allocating it, because a quota does not show in the disk's free space."""
    with suppress(OSError), tempfile.TemporaryFile(dir=folder) as file:
        if shutil.disk_usage(folder).free >= size_bytes:
            reserve_space(file.fileno(), size_bytes)
            return True
    return False


def _is_caused_by_full_disk(error: BaseException | None) -> bool:
    """Return whether an error, or any error in its chain of causes, reports a full disk or quota."""
    while error is not None:
        if getattr(error, "errno", 0) in (errno.ENOSPC, errno.EDQUOT):
            return True
        error = error.__cause__ or error.__context__
    return False
