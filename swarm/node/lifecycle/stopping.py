"""Stops a node cleanly, so that the run continues without it and nothing is lost.

A peer that votes on rounds first *hands over* its vote, by staying until a commit record has replaced it as a voter.
The trainer then finishes its step and gets the latest Shared Base. Finally, the peer reports what it has saved and
announces its departure.
"""

import asyncio
import contextlib
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import Any, NoReturn

from msgspec.structs import replace

from swarm import events
from swarm.clock import process_s
from swarm.errors import StateError
from swarm.net.tasks import all_of, cancel_all
from swarm.node.engine import Engine
from swarm.node.lifecycle.config import TRAINER_STOP_LIMIT_S
from swarm.node.lifecycle.spawn import CUT_OFF
from swarm.node.membership import MemberLeftError, RunExpiredError
from swarm.node.training.link import NodeEnd
from swarm.node.training.messages import LAST_ROUND
from swarm.round.timing import handover

_SLOW_TRAINER_S = 1.5
"""The user is told if the trainer needs longer than this to finish its step."""
_NO_HAND_OVER_S = 0.01
"""A peer that has no vote to hand over finishes its hand-over within this time."""
LEAVE_LIMIT_S = 1.0
_SCORES_AT_FINISH_S = 30.0
"""How long a peer waits for the other members' scores of the run's final model."""
_SCORES_AT_MAX_ROUNDS_S = 5.0
"""The same at `--max-rounds` or the expiry. It is shorter, because the others may not stop in the same round."""


class Stopping:
    """Runs a node's stages so that a request to stop can interrupt them, and then carries out the clean stop."""

    def __init__(self, state: Path, sink: events.Sink) -> None:
        self._state = state
        self._sink = sink
        self._stop_requested = asyncio.Event()
        self.is_handing_over = False
        self.missed_finish: events.RunEnded | None = None
        """The reason why the rounds have ended, if the run has finished without this peer."""

    def ask(self) -> None:
        """Request a clean stop."""
        self._stop_requested.set()

    async def unless_stopped[T](self, work: Coroutine[Any, Any, T], *watchers: asyncio.Task[NoReturn]) -> T | None:
        """Return the result of `work`, or None if a stop is requested first.

        The errors of `watchers` are raised too.
        """
        task = asyncio.create_task(work)
        stop_request = asyncio.create_task(self._stop_requested.wait())
        try:
            await asyncio.wait((task, stop_request, *watchers), return_when=asyncio.FIRST_COMPLETED)
            _raise_failures(watchers, stop_request)
            return task.result() if task.done() else None
        finally:
            await cancel_all(task, stop_request)

    async def run_then_stop(
        self,
        taking_part: Coroutine[Any, Any, None],
        engine: Engine,
        link: NodeEnd | None,
        daemon_watch: asyncio.Task[NoReturn],
        node_tasks: Sequence[asyncio.Task[None]],
    ) -> None:
        """Run `taking_part` until it ends, the trainer goes away or a stop is requested, and then stop cleanly.

        An error in the rounds or in any of the tasks is raised, after reporting what was saved.

        Args:
            link: The connection to the trainer, or None for an auxiliary peer.
            daemon_watch: A task that fails if the libp2p daemon dies.
        """
        listening = asyncio.create_task(asyncio.Event().wait() if link is None else link.listen())
        rounds = asyncio.create_task(taking_part)
        stop_request = asyncio.create_task(self._stop_requested.wait())
        own_tasks = (listening, rounds, stop_request)
        background = (daemon_watch, *engine.background_tasks, *node_tasks)
        try:
            await asyncio.wait((*own_tasks, *background), return_when=asyncio.FIRST_COMPLETED)
            run_ended = None
            has_expired = False
            try:
                _raise_failures((*background, listening, rounds), stop_request)
            except (RunExpiredError, MemberLeftError) as error:
                has_expired = isinstance(error, RunExpiredError)
                run_ended = events.RunEnded(round=engine.head.round, is_final=False, reason=str(error))

            assert engine.ctx is not None, "the engine has started"
            if rounds.done():
                reason = LAST_ROUND
                run_ended = self.missed_finish or handover.run_ended_event(engine.ctx)
            else:
                reason = LAST_ROUND if has_expired else "asked to stop"
                await self._hand_over(engine, rounds, daemon_watch)
            if run_ended is not None:
                self._sink(replace(run_ended, round=engine.head.round))

            if link is not None and not listening.done():
                await cancel_all(rounds)
                await self._stop_trainer(link.stop(engine.head, reason, TRAINER_STOP_LIMIT_S), listening)
                await self._wait_for_last_scores(link, listening, stop_request)

            await _deliver_last_scores(engine)
            is_final = run_ended is not None and run_ended.is_final
            if is_final or handover.ends_as_planned(engine.ctx):
                await self.unless_stopped(_stay_after_finish(engine), daemon_watch)
            elif reason == LAST_ROUND:
                await self.unless_stopped(_collect_last_scores(engine, _SCORES_AT_MAX_ROUNDS_S), daemon_watch)
        finally:
            await cancel_all(*own_tasks)
            last = engine.head.round
            saved = f"{last} commit records, votes and ledger in {self._state}"
            if not engine.checkpoints.is_stop_short:
                saved = f"the Shared Base of round {last}, {saved}"
            self._sink(events.NodeStopped(round=last, saved=saved))

    async def _hand_over(self, engine: Engine, *needed: asyncio.Task[Any]) -> None:
        """Keep voting until a record has replaced this peer, or until one of the `needed` tasks ends."""
        began_s = process_s()
        hand_over = asyncio.create_task(engine.hand_over())
        try:
            await asyncio.wait((hand_over,), timeout=_NO_HAND_OVER_S)
            if not hand_over.done():
                self.is_handing_over = True
                self._sink(events.HandOverBegan(limit_s=handover.handover_limit_s(engine.run_now)))
                await asyncio.wait((hand_over, *needed), return_when=asyncio.FIRST_COMPLETED)
                self._sink(events.HandOverEnded(seconds=process_s() - began_s))

            if hand_over.done():
                hand_over.result()
            else:
                self._sink(CUT_OFF)
        finally:
            self.is_handing_over = False
            await cancel_all(hand_over)

    async def _stop_trainer(self, stop: Coroutine[Any, Any, None], listening: asyncio.Task[Any]) -> None:
        """Let the trainer finish its step and load the Shared Base, unless it goes away first."""
        stopping = asyncio.create_task(stop)
        done, _ = await asyncio.wait(
            (stopping, listening), timeout=_SLOW_TRAINER_S, return_when=asyncio.FIRST_COMPLETED
        )
        if not done:
            text = (
                f"the trainer ends its step first, for at most {TRAINER_STOP_LIMIT_S / 60:.0f} minutes: Ctrl+C again "
                "ends at once, without a Shared Base to load"
            )
            self._sink(events.Note(text=text, holds_up="peer"))
            await asyncio.wait((stopping, listening), return_when=asyncio.FIRST_COMPLETED)
        await cancel_all(stopping)

    async def _wait_for_last_scores(self, link: NodeEnd, *interruptions: asyncio.Task[Any]) -> None:
        """Wait while the trainer scores the last Shared Base, unless one of the `interruptions` ends first."""
        scoring = asyncio.create_task(link.has_last_scores.wait())
        tasks = (scoring, *interruptions)
        done, _ = await asyncio.wait(tasks, timeout=_SLOW_TRAINER_S, return_when=asyncio.FIRST_COMPLETED)
        if not done:
            self._sink(events.Note(text="the trainer scores the last Shared Base", holds_up="peer"))
            await asyncio.wait(tasks, timeout=TRAINER_STOP_LIMIT_S, return_when=asyncio.FIRST_COMPLETED)
        await cancel_all(scoring)


async def _deliver_last_scores(engine: Engine) -> None:
    if engine.score_sharing is not None:
        await engine.score_sharing.deliver_last_scores()


async def _collect_last_scores(engine: Engine, limit_s: float) -> None:
    if engine.score_sharing is not None:
        await engine.score_sharing.collect_last_scores(limit_s)


async def _stay_after_finish(engine: Engine) -> None:
    assert engine.ctx is not None, "the engine has started"
    await engine.rest.wait_for_offline_peers()
    await all_of(handover.stay_for_stragglers(engine.ctx), _collect_last_scores(engine, _SCORES_AT_FINISH_S))


def _raise_failures(tasks: Sequence[asyncio.Task[Any]], stop_request: asyncio.Task[Any]) -> None:
    """Raise the error of the first task that has failed, unless a stop was requested."""
    # A SIGTERM that is sent to all processes ends the daemon too, which is not a failure.
    if stop_request.done():
        return
    for task in tasks:
        if task.done():
            task.result()


async def leave(engine: Engine, sink: events.Sink) -> None:
    """Make the engine leave the swarm, under a time limit so that an unresponsive DHT cannot hold it up.

    A peer that rarely saves checkpoints gets additional time to write its last one.
    """
    leaving = asyncio.create_task(engine.leave())
    await asyncio.wait((leaving,), timeout=LEAVE_LIMIT_S)

    save_limit_s = 0 if leaving.done() else engine.checkpoints.exit_timeout_s
    if save_limit_s:
        with contextlib.suppress(TimeoutError, StateError):  # On a full disk, even logging the event fails.
            sink(events.LastSaveBegan(limit_s=save_limit_s))
            await asyncio.wait_for(engine.checkpoints.finish(), save_limit_s)
            await asyncio.wait((leaving,), timeout=LEAVE_LIMIT_S)

    await cancel_all(leaving)
    if engine.ctx is not None:
        engine.ctx.close()
