"""Starts the metrics process, and heeds what it says: requests for the ledger, and notes.

It may send as many bytes as a trainer may. If it sends more, or something that is no message, the node ends it.
"""

import asyncio
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping

import msgspec

from swarm.errors import ModelError
from swarm.node.sinks.messages import MAX_LINE_BYTES, Answer, Ask, End, FromNode, FromSinks, Say, Settings, Tell
from swarm.node.sinks.reporter import END_LIMIT_S
from swarm.node.training.control import ControlSocket
from swarm.printable import printable
from swarm.telemetry.figures import Figures

_CLOSE_LIMIT_S = END_LIMIT_S + 0.5
_FROM_SINKS = msgspec.json.Decoder(FromSinks)


class MetricsProcess:
    """A running metrics process."""

    def __init__(
        self, settings: Settings, keys: Mapping[str, str], record: Callable[[Ask], bool], say: Callable[[str], None]
    ) -> None:
        """Starts the process; needs a running event loop. Raises OSError.

        Args:
            keys: variables for the process's environment alone.
            record: puts a request on record, and returns whether it may go.
            say: takes notes for the user.
        """
        self._record = record
        self._say = say
        ours, theirs = socket.socketpair()
        with theirs:
            try:
                self._process = subprocess.Popen(
                    [sys.executable, "-P", "-m", "swarm.node.sinks.process", msgspec.json.encode(settings).decode()],
                    stdin=theirs.fileno(),
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    env={**os.environ, **keys},
                )
            except OSError:
                ours.close()
                raise
        self._control = ControlSocket(ours, MAX_LINE_BYTES)
        self._is_ending = False
        self._listening = asyncio.create_task(self._listen())

    @property
    def pid(self) -> int:
        return self._process.pid

    def tell(self, figures: Figures) -> None:
        """Has a round's figures sent to every service."""
        self._control.grant()
        self._send(Tell(figures))

    async def close(self) -> None:
        """Lets the process send waiting figures for a short while, and ends it."""
        self._is_ending = True
        self._send(End())
        await asyncio.wait((self._listening,), timeout=_CLOSE_LIMIT_S)
        self._listening.cancel()
        await asyncio.gather(self._listening, return_exceptions=True)

    async def _listen(self) -> None:
        """Heeds the process to its end, and says so if nobody asked for the end."""
        try:
            while line := await self._control.readline():
                message: FromSinks = _FROM_SINKS.decode(line)
                match message:
                    case Ask():
                        self._send(Answer(self._record(message)))
                    case Say(text):
                        self._say(printable(text))
        except (ModelError, msgspec.DecodeError):
            pass  # it is not heeded any more
        finally:
            self._control.close()
            self._process.kill()
            self._process.wait()
        if not self._is_ending:
            self._say("no more figures for metrics services: their process has ended")

    def _send(self, message: FromNode) -> None:
        self._control.write(msgspec.json.encode(message) + b"\n")
