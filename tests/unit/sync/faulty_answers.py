"""Answers of faulty source peers that several tests share, for `SourcePeers.add`."""

import asyncio
from collections.abc import Callable, Sequence

from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from tests.unit.chain.samples import SampleRound
from tests.unit.sync.source_peers import Answer


async def stall(stream: AuditedStream, request: wire.Request) -> bool:
    await asyncio.sleep(10_000)
    return True


async def hang_up(stream: AuditedStream, request: wire.Request) -> bool:
    return True


def reply_with(*messages: wire.Frame) -> Answer:
    """Return an answer that sends these messages, whatever the request."""

    async def answer(stream: AuditedStream, request: wire.Request) -> bool:
        for message in messages:
            await stream.send(message)
        return True

    return answer


def only_for(request_type: type | tuple[type, ...], faulty_answer: Answer) -> Answer:
    """Return an answer that is faulty for one type of request, and honest for all others."""

    async def answer(stream: AuditedStream, request: wire.Request) -> bool:
        return isinstance(request, request_type) and await faulty_answer(stream, request)

    return answer


def serve_changed_pieces(
    hashes: tuple[bytes, ...], pieces: Sequence[bytes], change: Callable[[wire.StateChunk], wire.StateChunk]
) -> Answer:
    """Return an answer that serves a state with the right hashes, but passes each piece through `change`."""

    async def answer(stream: AuditedStream, request: wire.Request) -> bool:
        if not isinstance(request, wire.GetState):
            return False
        await stream.send(wire.StateIs(hashes))
        while True:
            for index in request.wanted:
                await stream.send(change(wire.StateChunk(index, pieces[index])))
            request = await stream.receive(wire.GetState, wire.MAX_REQUEST_BYTES)

    return answer


def result_of(sample: SampleRound, chunk: int) -> wire.ChunkResult:
    """Return the message with a round's true mean of one chunk."""
    return wire.ChunkResult(chunk, sample.value.contributors[chunk], sample.results[chunk])


async def send_result(stream: AuditedStream, result: wire.ChunkResult) -> None:
    """Send a result, with the permit that model data needs."""
    gate = Gate(region="eu", label=Label.OPEN, min_contributors=1)
    await stream.send(result, gate.check_aggregate(members=1, recipient=stream.remote, recipient_region="eu"))
