"""Sends one metrics service the figures of this peer's rounds. A service never holds up a round.

While the service does not answer, at most `MAX_WAITING` lines wait; the oldest go first. Attempts come at growing
intervals. A service that refuses is not asked again. Each change is reported once, as a note. A service that takes
silence for a crash gets an empty request every `SILENCE_S` of a long round.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NoReturn, Protocol, runtime_checkable

from swarm.net.tasks import set_within
from swarm.net.web import AuditedWeb, WebLostError, WebRefusedError
from swarm.telemetry.figures import Figures

MAX_WAITING = 1000
MAX_AT_ONCE = 100
FIRST_PAUSE_S = 5.0
LONGEST_PAUSE_S = 600.0
SILENCE_S = 30.0
"""As often as W&B's own library says that a run goes on."""
END_LIMIT_S = 1.5
"""For the last lines, when the peer ends."""


@dataclass(frozen=True)
class Author:
    """The peer whose figures they are, as the service is told."""

    run_id: str
    run_name: str
    peer: str
    region: str

    @property
    def title(self) -> str:
        return f"{self.run_name} {self.region} {self.peer[-8:]}"

    @property
    def config(self) -> dict[str, str]:
        return {"run_id": self.run_id, "run": self.run_name, "peer": self.peer, "region": self.region}


class Client(Protocol):
    """The client of one service."""

    async def tell(self, web: AuditedWeb, lines: Sequence[Figures]) -> None:
        """Sends some rounds' figures, in order. After an error the same lines may be given again.

        Raises:
            WebLostError: the figures may have arrived or not.
            WebRefusedError: the service does not take them.
        """
        ...

    async def end(self, web: AuditedWeb) -> None:
        """Says that no more will come. Raises as `tell`."""
        ...


@runtime_checkable
class Patient(Protocol):
    """A client whose service takes a long silence for a crash."""

    async def stay(self, web: AuditedWeb) -> None:
        """Says that there is nothing new. Raises as `Client.tell`."""
        ...


class Reporter:
    """The figures for one service. The owner runs `run` as a task."""

    def __init__(self, name: str, client: Client, web: AuditedWeb, say: Callable[[str], None]) -> None:
        self._name = name
        self._client = client
        self._web = web
        self._say = say
        self._waiting: deque[Figures] = deque(maxlen=MAX_WAITING)
        self._is_due = asyncio.Event()
        self._is_refused = False
        self._is_lost = False
        self._sending: asyncio.Task[bool] | None = None

    def tell(self, figures: Figures) -> None:
        """Puts a round's figures in line."""
        if not self._is_refused:
            self._waiting.append(figures)
            self._is_due.set()

    async def run(self) -> NoReturn:
        """Sends waiting lines, until cancelled."""
        pause_s = FIRST_PAUSE_S
        while True:
            while isinstance(self._client, Patient) and not await set_within(self._is_due, SILENCE_S):
                try:
                    if not self._is_refused:
                        await self._client.stay(self._web)
                except WebLostError:
                    pass  # the next lines will say so, if it lasts
                except WebRefusedError as error:
                    self._refuse(error)
            await self._is_due.wait()
            self._is_due.clear()
            while self._waiting and not self._is_refused:
                # `end` waits for the answer: after a cancelled request it would send the same lines a second time.
                self._sending = asyncio.create_task(self._send_some())
                if await asyncio.shield(self._sending):
                    pause_s = FIRST_PAUSE_S
                else:
                    await asyncio.sleep(pause_s)
                    pause_s = min(2 * pause_s, LONGEST_PAUSE_S)

    async def end(self) -> None:
        """Sends the lines that still wait and says that no more will come, unless that takes long."""
        with suppress(TimeoutError, WebLostError, WebRefusedError):
            async with asyncio.timeout(END_LIMIT_S):
                if self._sending is not None:
                    await self._sending
                while self._waiting and not self._is_refused and await self._send_some():
                    pass
                if not self._is_refused and not self._waiting:
                    await self._client.end(self._web)

    async def _send_some(self) -> bool:
        """Sends the oldest lines. Returns whether they arrived."""
        lines = [self._waiting[number] for number in range(min(MAX_AT_ONCE, len(self._waiting)))]
        try:
            await self._client.tell(self._web, lines)
        except WebLostError as error:
            if not self._is_lost and not self._is_refused:
                self._say(f"figures for {self._name} wait: {error}")
            self._is_lost = True
            return False
        except WebRefusedError as error:
            self._refuse(error)
            return False
        if self._is_lost:
            self._say(f"{self._name} answers again")
        self._is_lost = False
        sent = set(map(id, lines))
        while self._waiting and id(self._waiting[0]) in sent:  # some may have gone meanwhile, to make room
            self._waiting.popleft()
        return True

    def _refuse(self, error: WebRefusedError) -> None:
        """Stops sending to a service that has refused."""
        self._is_refused = True
        self._waiting.clear()
        self._say(f"no more figures for {self._name}: {error}")
