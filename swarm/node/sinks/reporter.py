"""Queues each round's metrics (*figures*) for one outside service, so that the service can never hold up a round.

While the service does not answer, up to `MAX_WAITING` rounds are queued, the oldest are dropped, and retries back off
exponentially. A service that refuses the figures is not asked again. Each such change is reported once, as a note. A
service that would take silence for a crash gets an empty request every `SILENCE_S` during a long round.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import NoReturn, Protocol, runtime_checkable

from swarm.net.tasks import set_within
from swarm.net.web import AuditedWeb, WebLostError, WebRefusedError
from swarm.telemetry.figures import Figures

MAX_WAITING = 1000
MAX_BATCH = 100
FIRST_PAUSE_S = 5.0
LONGEST_PAUSE_S = 600.0
SILENCE_S = 30.0
"""The interval between heartbeats, which is the same as in W&B's own library."""
END_LIMIT_S = 1.5
"""The time limit for sending the last figures when the peer stops."""


@dataclass(frozen=True)
class Author:
    """How a peer identifies itself to a service."""

    run_id: str
    run_name: str
    peer: str
    region: str

    @property
    def title(self) -> str:
        """The display name of the peer's run in the service."""
        return f"{self.run_name} {self.region} {self.peer[-8:]}"

    @property
    def config(self) -> dict[str, str]:
        """The metadata that the service stores with that run."""
        return {"run_id": self.run_id, "run": self.run_name, "peer": self.peer, "region": self.region}


class Client(Protocol):
    """The client for one service's HTTP interface."""

    async def send_figures(self, web: AuditedWeb, lines: Sequence[Figures]) -> None:
        """Send the figures of some rounds, one item of `lines` each. After an error, the same may be passed again.

        Raises:
            WebLostError: The figures may or may not have arrived.
            WebRefusedError: The service does not accept them.
        """
        ...

    async def end(self, web: AuditedWeb) -> None:
        """Tell the service that no more figures will come. Errors are those of `send_figures`."""
        ...


@runtime_checkable
class HeartbeatClient(Protocol):
    """A client whose service needs heartbeats, because it takes a long silence for a crash."""

    async def send_heartbeat(self, web: AuditedWeb) -> None:
        """Send a heartbeat. Errors are those of `Client.send_figures`."""
        ...


class Reporter:
    """The queue of figures for one service. Its owner must run `run` as a task."""

    def __init__(self, name: str, client: Client, web: AuditedWeb, notify: Callable[[str], None]) -> None:
        self._name = name
        self._client = client
        self._web = web
        self._note = notify
        self._waiting: deque[Figures] = deque(maxlen=MAX_WAITING)
        self._has_new_figures = asyncio.Event()
        self._is_refused = False
        self._is_unreachable = False
        self._sending: asyncio.Task[bool] | None = None

    def send_figures(self, figures: Figures) -> None:
        """Queue a round's figures."""
        if not self._is_refused:
            self._waiting.append(figures)
            self._has_new_figures.set()

    async def run(self) -> NoReturn:
        """Send the queued figures, until cancelled."""
        pause_s = FIRST_PAUSE_S
        while True:
            await self._wait_for_figures()
            while self._waiting and not self._is_refused:
                # The shield lets `end` wait for this request. If it were cancelled, `end` would send the batch again.
                self._sending = asyncio.create_task(self._send_batch())
                has_arrived = await asyncio.shield(self._sending)
                if has_arrived:
                    pause_s = FIRST_PAUSE_S
                else:
                    await asyncio.sleep(pause_s)
                    pause_s = min(2 * pause_s, LONGEST_PAUSE_S)

    async def _wait_for_figures(self) -> None:
        """Wait until new figures are queued, and meanwhile send heartbeats if the service needs them."""
        while isinstance(self._client, HeartbeatClient) and not await set_within(self._has_new_figures, SILENCE_S):
            if self._is_refused:
                continue
            try:
                await self._client.send_heartbeat(self._web)
            except WebLostError:
                pass  # If the outage lasts, sending the next figures will report it.
            except WebRefusedError as error:
                self._give_up(error)
        await self._has_new_figures.wait()
        self._has_new_figures.clear()

    async def end(self) -> None:
        """Send the remaining figures and tell the service that no more will come, unless that takes too long."""
        with suppress(TimeoutError, WebLostError, WebRefusedError):
            async with asyncio.timeout(END_LIMIT_S):
                if self._sending is not None:
                    await self._sending
                while self._waiting and not self._is_refused:
                    if not await self._send_batch():
                        break
                if not self._is_refused and not self._waiting:
                    await self._client.end(self._web)

    async def _send_batch(self) -> bool:
        """Send the oldest queued figures, and return whether they have arrived."""
        batch = list(islice(self._waiting, MAX_BATCH))
        try:
            await self._client.send_figures(self._web, batch)
        except WebLostError as error:
            if not self._is_unreachable and not self._is_refused:
                self._note(f"figures for {self._name} wait: {error}")
            self._is_unreachable = True
            return False
        except WebRefusedError as error:
            self._give_up(error)
            return False

        if self._is_unreachable:
            self._note(f"{self._name} answers again")
        self._is_unreachable = False

        # Remove the batch by identity, because a full queue may have dropped part of it during the request.
        sent_ids = {id(figures) for figures in batch}
        while self._waiting and id(self._waiting[0]) in sent_ids:
            self._waiting.popleft()
        return True

    def _give_up(self, error: WebRefusedError) -> None:
        """Stop sending to a service that has refused."""
        self._is_refused = True
        self._waiting.clear()
        self._note(f"no more figures for {self._name}: {error}")
