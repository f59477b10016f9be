"""Serves a draft until all members have signed it. The node then goes on at the same address, as for any charter."""

import asyncio
from collections.abc import Callable
from contextlib import closing, suppress

from swarm.clock import unix_s
from swarm.errors import ProtocolError, StateError
from swarm.governance.draft import Draft
from swarm.net import wire
from swarm.net.server import HELLO_LIMIT_S
from swarm.net.transport import Stream, StreamLostError, Transport
from swarm.node.discovery.network import request_only_transport
from swarm.sovereignty.ledger import Ledger
from swarm.versioning import serialization

_NOT_BEGUN = wire.Refusal("draft", "the run begins when all invited members have signed its charter")


async def collect_signatures(draft: Draft, transport: Transport, report: Callable[[], None]) -> None:
    """Calls `report` once it serves, and after each change. Raises StateError if the disk refuses."""
    door, news = (
        request_only_transport(transport, Ledger(None, unix_s), serialization.CURRENT_RELEASE),
        asyncio.Queue[StateError | None](),
    )

    async def handle(raw: Stream) -> None:
        with closing(door.audit(raw)) as stream, suppress(ProtocolError, StreamLostError, TimeoutError):
            async with asyncio.timeout(HELLO_LIMIT_S):
                await stream.receive(wire.Hello, wire.MAX_HELLO_BYTES)
                request = await stream.receive(wire.Request, wire.MAX_REQUEST_BYTES)
            before = list(draft.invitees)
            try:
                answer = draft.answer(request) if isinstance(request, wire.AnswerInvitation) else _NOT_BEGUN
            except StateError as error:
                news.put_nowait(error)
                return
            if draft.invitees != before:
                news.put_nowait(None)
            await stream.send(answer)

    await door.serve(handle)
    while not draft.is_signed:
        report()
        if error := await news.get():
            raise error
