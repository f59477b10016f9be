"""Delivers notices to the founder's `--hook`, a command or a URL. A thread does that, so no round waits for it."""

import asyncio
import os
import queue
import shlex
import shutil
import signal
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

MAX_HOOK_CHARACTERS = 4096
MAX_WAITING = 64
_PAUSES_S = (0.0, 10.0, 60.0)
"""Before each try."""
Deliver = Callable[[Notice], object]


def parse_hook(text: str) -> Deliver:
    """Raises UsageError. No message repeats a URL's path, which is usually a secret."""
    if len(text) > MAX_HOOK_CHARACTERS or not text.isprintable():
        raise UsageError(f"--hook takes one line of at most {MAX_HOOK_CHARACTERS:,} characters")
    try:
        if "://" in text.strip().partition(" ")[0]:
            url = urlsplit(text.strip())
            if "@" in url.netloc or " " in text.strip() or not text.isascii():
                raise ValueError("a URL must be percent-encoded and have no user; a command such as curl can log in")
            service = web.HttpWeb(web.parse_address(f"{url.scheme}://{url.netloc}"))
            path = (url.path or "/") + (url.query and f"?{url.query}")
            return lambda notice: asyncio.run(service.post(web.Post(path, msgspec.json.encode(notice))))
        words = shlex.split(text)
    except (ValueError, UsageError) as error:
        raise UsageError(f"--hook: {error}") from None
    if not words or shutil.which(words[0]) is None:
        raise UsageError("--hook begins neither with https:// nor with a program that this user can run")
    return partial(_run, words)


def _run(words: list[str], notice: Notice) -> None:
    """Raises OSError. The text may quote strangers, so it never becomes part of a command line."""
    env = os.environ | {"TAPESTRY_NOTICE": notice.kind}
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, env=env, process_group=0) as child:
        try:
            child.communicate(f"{notice.text}\n".encode(), web.ANSWER_LIMIT_S)
        except subprocess.TimeoutExpired:
            os.killpg(child.pid, signal.SIGKILL)
            raise TimeoutError(f"it did not end within {web.ANSWER_LIMIT_S:g} s") from None
    if child.returncode:
        raise ChildProcessError(f"it ended with exit code {child.returncode}")


class Hook(AbstractContextManager["Hook"]):
    """Delivers notices in order while it is open. On exit it delivers those that wait, until one fails."""

    def __init__(self, deliver: Deliver, warn: Callable[[str], None]) -> None:
        self._deliver, self._warn = deliver, warn
        self._waiting = queue.SimpleQueue[Notice | None]()
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._keep_delivering, daemon=True)

    def __enter__(self) -> "Hook":
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closing.set()
        self._waiting.put(None)
        self._thread.join(1.5 * web.ANSWER_LIMIT_S)

    def send(self, notice: Notice) -> None:
        """Returns at once."""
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
