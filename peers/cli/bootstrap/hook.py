"""Delivers notices to the founder's `--hook`, a command or a URL. A thread does that, so no round waits for it."""

import asyncio
import os
import queue
import shutil
import subprocess
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import partial
from urllib.parse import urlsplit

import msgspec

from peers.cli.bootstrap.notices import Notice
from swarm.errors import UsageError
from swarm.net import web
from swarm.platform.processes import kill_group, start_group
from swarm.platform.program import Program
from swarm.text.escaping import split_command

MAX_HOOK_CHARACTERS = 4096
MAX_WAITING = 64
_PAUSES_S = (0.0, 10.0, 60.0)
"""The pause before each attempt to deliver a notice."""

Deliver = Callable[[Notice], object]


def parse_hook(text: str) -> Deliver:
    """Return the function that delivers a notice to this URL or command.

    Raises:
        UsageError: The text is neither. No message repeats a URL's path, which is usually a secret.
    """
    if len(text) > MAX_HOOK_CHARACTERS or not text.isprintable():
        raise UsageError(f"--hook takes one line of at most {MAX_HOOK_CHARACTERS:,} characters")
    first_word = text.strip().partition(" ")[0]
    try:
        if "://" in first_word:
            return _parse_url_hook(text.strip())
        argv = split_command(text)
    except (ValueError, UsageError) as error:
        raise UsageError(f"--hook: {error}") from None

    if not argv or shutil.which(argv[0]) is None:
        raise UsageError("--hook begins neither with https:// nor with a program that this user can run")
    return partial(_run_command, argv)


def _parse_url_hook(text: str) -> Deliver:
    url = urlsplit(text)
    if "@" in url.netloc or " " in text or not text.isascii():
        raise ValueError("a URL must be percent-encoded and have no user; a command such as curl can log in")
    service = web.HttpWeb(web.parse_address(f"{url.scheme}://{url.netloc}"))
    path = url.path or "/"
    if url.query:
        path += f"?{url.query}"
    return lambda notice: asyncio.run(service.post(web.Post(path, msgspec.json.encode(notice))))


def _run_command(argv: list[str], notice: Notice) -> None:
    """Run a hook command, and raise an `OSError` if it fails or takes too long.

    The notice goes to its standard input. It may quote strangers, so it must never become part of a command line.
    """
    env = os.environ | {"TAPESTRY_NOTICE": notice.kind}
    with start_group(Program(argv, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, env=env)) as child:
        try:
            child.communicate(f"{notice.text}\n".encode(), web.ANSWER_LIMIT_S)
        except subprocess.TimeoutExpired:
            kill_group(child)
            raise TimeoutError(f"it did not end within {web.ANSWER_LIMIT_S:g} s") from None
    if child.returncode:
        raise ChildProcessError(f"it ended with exit code {child.returncode}")


class Hook(AbstractContextManager["Hook"]):
    """A queue that delivers notices in order while it is open. On exit it delivers the rest, until one fails."""

    def __init__(self, deliver: Deliver, warn: Callable[[str], None]) -> None:
        self._deliver = deliver
        self._warn = warn
        self._waiting = queue.SimpleQueue[Notice | None]()
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._keep_delivering, daemon=True)

    def __enter__(self) -> Hook:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closing.set()
        self._waiting.put(None)  # This ends the thread's loop.
        self._thread.join(1.5 * web.ANSWER_LIMIT_S)

    def send(self, notice: Notice) -> None:
        """Queue a notice, and return at once. A full queue drops its oldest notice."""
        if self._waiting.qsize() >= MAX_WAITING:
            self._warn(f"{MAX_WAITING} notices wait for the hook, so the oldest is dropped")
            with suppress(queue.Empty):
                self._waiting.get_nowait()
        self._waiting.put(notice)

    def _keep_delivering(self) -> None:
        for notice in iter(self._waiting.get, None):
            for pause_s in _PAUSES_S:
                self._closing.wait(pause_s)
                try:
                    self._deliver(notice)
                    break
                except (OSError, web.WebLostError, web.WebRefusedError) as error:
                    self._warn(f"the hook has failed ({error}) to take this: {notice.text}")
                    if self._closing.is_set():
                        return
