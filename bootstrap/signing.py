"""Serves a draft charter to the invited members until all of them have signed it.

During this time, the node answers only `AnswerInvitation`. Afterwards it continues at the same address as the bootstrap
node of the signed charter.
"""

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


async def collect_signatures(draft: Draft, transport: Transport, report: Callable[[], None]) -> None:
    """Answer the invited members until the draft is fully signed.

    Args:
        report: Called once the node is listening, and after each change in the members' replies.

    Raises:
        StateError: The draft cannot be saved.
    """
    public_transport = request_only_transport(transport, Ledger(None, unix_s), serialization.CURRENT_RELEASE)
    # Streams are handled in tasks of their own, which put None here after a change, or else a fatal error.
    changes = asyncio.Queue[StateError | None]()

    async def handle(raw: Stream) -> None:
        with closing(public_transport.audit(raw)) as stream, suppress(ProtocolError, StreamLostError, TimeoutError):
            async with asyncio.timeout(HELLO_LIMIT_S):
                await stream.receive(wire.Hello, wire.MAX_HELLO_BYTES)
                request = await stream.receive(wire.Request, wire.MAX_REQUEST_BYTES)

            invitees_before = list(draft.invitees)
            try:
                answer = draft.answer(request) if isinstance(request, wire.AnswerInvitation) else draft.not_begun
            except StateError as error:
                changes.put_nowait(error)
                return
            if draft.invitees != invitees_before:
                changes.put_nowait(None)
            await stream.send(answer)

    await public_transport.serve(handle)
    while not draft.is_signed:
        report()
        failure = await changes.get()
        if failure is not None:
            raise failure
