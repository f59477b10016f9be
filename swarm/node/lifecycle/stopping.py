"""Ends a node: a voter hands its vote over, the trainer ends its step, and the peer says goodbye and what it saved."""

import asyncio
import contextlib
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import Any, NoReturn, TypeVar

from msgspec.structs import replace

from swarm import events
from swarm.clock import process_s
from swarm.errors import StateError
from swarm.net.tasks import cancel_all
from swarm.node.engine import Engine
from swarm.node.lifecycle.config import TRAINER_STOP_LIMIT_S
from swarm.node.lifecycle.spawn import CUT_OFF
from swarm.node.membership import RunExpiredError
from swarm.node.training.link import NodeEnd
from swarm.node.training.messages import LAST_ROUND
from swarm.round import handover

_SOON_S = 1.5
"""The user is told if the trainer needs longer than this to end its step."""
_AT_ONCE_S = 0.01
"""A peer without a vote to hand over is done by then."""
LEAVE_LIMIT_S = 1.0

T = TypeVar("T")


class Stopping:
    def __init__(self, state: Path, sink: events.Sink) -> None:
        self._state = state
        self._sink = sink
        self._asked = asyncio.Event()
        self.is_handing_over = False

    def ask(self) -> None:
        """Asks for a clean end."""
        self._asked.set()

    async def unless_asked(self, work: Coroutine[Any, Any, T], *watching: asyncio.Task[NoReturn]) -> T | None:
        """The result of `work`; None if the node is told to stop first. Raises errors of `work` and `watching`."""
        task, told = asyncio.create_task(work), asyncio.create_task(self._asked.wait())
        try:
            await asyncio.wait((task, told, *watching), return_when=asyncio.FIRST_COMPLETED)
            for watcher in watching:
                if watcher.done() and not told.done():  # one SIGTERM to all processes ends the daemon as well
                    watcher.result()
            return task.result() if task.done() else None
        finally:
            await cancel_all(task, told)

    async def after(
        self,
        taking_part: Coroutine[Any, Any, None],
        engine: Engine,
        link: NodeEnd | None,
        watching: asyncio.Task[NoReturn],
        works: Sequence[asyncio.Task[None]],
    ) -> None:
        """Takes part until the last round, until the trainer goes, or until a stop is asked for; then ends cleanly.

        `watching` watches the daemon. Raises its errors, and those of `taking_part` and `works`.
        """
        listening = asyncio.create_task(asyncio.Event().wait() if link is None else link.listen())
        rounds = asyncio.create_task(taking_part)
        told = asyncio.create_task(self._asked.wait())
        tasks = (listening, rounds, told)
        keeping = (watching, *engine.background_tasks, *works)
        try:
            await asyncio.wait((*tasks, *keeping), return_when=asyncio.FIRST_COMPLETED)
            ended = None
            try:
                for task in (*keeping, listening, rounds):
                    if task.done() and not told.done():  # one SIGTERM to all processes ends the daemon as well
                        task.result()
            except RunExpiredError as error:
                ended = events.RunEnded(round=engine.head.round, is_final=False, reason=str(error))
            reason = LAST_ROUND if rounds.done() else "asked to stop"
            assert engine.ctx is not None, "it has started"
            if rounds.done():
                ended = handover.run_ended_event(engine.ctx)
            else:
                await self._hand_over(engine, rounds, watching)
            if ended is not None:
                self._sink(replace(ended, round=engine.head.round))
            if link is not None and not listening.done():
                await cancel_all(rounds)
                await self._end_training(link.stop(engine.head, reason, TRAINER_STOP_LIMIT_S), listening)
            if (ended and ended.is_final) or handover.ends_as_planned(engine.ctx):
                await self.unless_asked(handover.stay_for_stragglers(engine.ctx), watching)
        finally:
            await cancel_all(*tasks)
            last = engine.head.round
            saved = f"the Shared Base of round {last}, {last} commit records, votes and ledger in {self._state}"
            self._sink(events.NodeStopped(round=last, saved=saved))

    async def _hand_over(self, engine: Engine, *needed: asyncio.Task[Any]) -> None:
        """Votes on until a record has replaced this peer, or until one of the `needed` tasks ends."""
        began_s, handing = process_s(), asyncio.create_task(engine.hand_over())
        try:
            await asyncio.wait((handing,), timeout=_AT_ONCE_S)
            if not handing.done():
                self.is_handing_over = True
                self._sink(events.HandOverBegan(limit_s=handover.handover_limit_s(engine.run_now)))
                await asyncio.wait((handing, *needed), return_when=asyncio.FIRST_COMPLETED)
                self._sink(events.HandOverEnded(seconds=process_s() - began_s))
            if handing.done():
                handing.result()
            else:
                self._sink(CUT_OFF)
        finally:
            self.is_handing_over = False
            await cancel_all(handing)

    async def _end_training(self, stop: Coroutine[Any, Any, None], listening: asyncio.Task[Any]) -> None:
        """Lets the trainer end its step and take the Shared Base, unless the trainer goes away first."""
        stopping = asyncio.create_task(stop)
        done, _ = await asyncio.wait((stopping, listening), timeout=_SOON_S, return_when=asyncio.FIRST_COMPLETED)
        if not done:
            text = (
                f"the trainer ends its step first, for at most {TRAINER_STOP_LIMIT_S / 60:.0f} minutes: Ctrl+C again "
                "ends at once, without a Shared Base to load"
            )
            self._sink(events.Note(text=text, holds_up="peer"))
            await asyncio.wait((stopping, listening), return_when=asyncio.FIRST_COMPLETED)
        await cancel_all(stopping)


async def leave(engine: Engine, sink: events.Sink) -> None:
    """Says goodbye, but not for long: a DHT that does not answer must not hold up a peer that leaves.

    A peer that saves rarely waits for its disk.
    """
    leaving = asyncio.create_task(engine.leave())
    await asyncio.wait((leaving,), timeout=LEAVE_LIMIT_S)
    if not leaving.done() and (limit_s := engine.checkpoints.last_limit_s):
        with contextlib.suppress(TimeoutError, StateError):  # a full disk refuses the event too
            sink(events.LastSaveBegan(limit_s=limit_s))
            await asyncio.wait_for(engine.checkpoints.finish(), limit_s)
            await asyncio.wait((leaving,), timeout=LEAVE_LIMIT_S)
    await cancel_all(leaving)
    if engine.ctx is not None:
        engine.ctx.close()
