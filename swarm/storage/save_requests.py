"""Lets a command such as `tapestry export` have a running peer save the state that it holds only in memory.

    STATE/save-requested    is created by the command
    STATE/save-running      is the same file while the peer writes its checkpoint, after which the peer removes it

Only a peer that may defer its writes (`deferred_writes.py`) looks for requests.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

from swarm.errors import StateError
from swarm.platform.files import remove_file, rename_path

_REQUESTED_NAME = "save-requested"
_RUNNING_NAME = "save-running"
_POLL_S = 0.5
_ANSWER_LIMIT_S = 5.0
"""A peer that is still catching up, or that runs an older release, never answers."""


async def serve_save_requests(state: Path, save: Callable[[], Awaitable[None]]) -> None:
    """Call `save` for each request, until cancelled. The command finds out by itself whether that has succeeded."""
    while True:
        await asyncio.sleep(_POLL_S)
        if not (state / _REQUESTED_NAME).exists():
            continue
        with suppress(OSError, StateError):
            rename_path(state / _REQUESTED_NAME, state / _RUNNING_NAME)
            try:
                await save()
            finally:
                remove_file(state / _RUNNING_NAME)


async def request_save(state: Path, limit_s: float) -> None:
    """Ask a folder's peer to save its state, and wait up to `limit_s` for the write. A failure raises nothing."""
    request = state / _REQUESTED_NAME
    with suppress(OSError, TimeoutError):
        request.touch()
        try:
            await _wait_until_gone(request, _ANSWER_LIMIT_S)
        finally:
            remove_file(request, missing_ok=True)
        await _wait_until_gone(state / _RUNNING_NAME, limit_s)


async def _wait_until_gone(path: Path, limit_s: float) -> None:
    async with asyncio.timeout(limit_s):
        while path.exists():  # noqa: ASYNC110, ASYNC240 - another process removes it
            await asyncio.sleep(_POLL_S)
