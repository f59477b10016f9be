"""Lets a command visit a run without taking part, with a short-lived passport and an interruptible event loop."""

import asyncio
import signal
from collections.abc import Coroutine
from typing import Any, TypeVar

from peers.running import jurisdiction
from swarm.chain.run import Run
from swarm.charter import passport as passports
from swarm.charter.passport import SignedPassport
from swarm.clock import unix_s
from swarm.errors import PassportError
from swarm.identity.key import Identity

_PASSPORT_S = 86_400
T = TypeVar("T")


def run_until_signal(work: Coroutine[Any, Any, T]) -> T:
    """Runs `work` on uvloop. A signal that would end the command cancels it, and then raises KeyboardInterrupt."""
    import uvloop

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        loop = runner.get_loop()
        task = loop.create_task(work)

        def cancel(*_: object) -> None:
            # It must not raise: inside a transport's callback, uvloop logs the exception and goes on.
            loop.call_soon_threadsafe(task.cancel)

        heard = [each for each in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP) if callable(signal.getsignal(each))]
        before = {each: signal.signal(each, cancel) for each in heard}
        try:
            return loop.run_until_complete(task)
        except asyncio.CancelledError:
            raise KeyboardInterrupt from None
        finally:
            for each, handler in before.items():
                signal.signal(each, handler)


def new_passport(run: Run, visitor: Identity, member: Identity | None) -> SignedPassport:
    charter, now_s = run.charter, unix_s()
    # Any jurisdiction will do: a visitor has no data, and asks for nothing that a border stops.
    guess = jurisdiction.guess(charter, ())
    code = charter.regions[0].jurisdictions[0] if guess is None else guess.code
    if member is not None and any(each.key == member.peer_id for each in charter.members):
        return passports.issue(member, charter, visitor.peer_id, code, now_s + _PASSPORT_S, now_s, run=run.id)
    if charter.admits_volunteers:
        return passports.volunteer(visitor, charter, code, now_s + _PASSPORT_S, now_s, run=run.id)
    other = "" if member is None else f", and {member.peer_id} is none"
    raise PassportError(
        f"run {charter.run.name} gives its model to members only{other}: give --identity with a member's key file, "
        "such as the founder's, or get admitted with `tapestry join`"
    )
