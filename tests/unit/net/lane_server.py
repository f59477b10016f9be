"""A server that accepts lanes on the loopback interface."""

import asyncio
from collections.abc import Awaitable, Callable

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net.addresses import tcp_address
from swarm.net.tcp.lanes import Lanes, Ticket
from swarm.net.tcp.port import Port
from swarm.net.transport import Stream, StreamLostError

HOST = "127.0.0.1"
HERE = PeerId("dialler")
THERE = PeerId("listener")
LIMIT_S = 20.0


class Door:
    """A listener that echoes frames until its stream ends.

    It remembers the peers it served and the reasons of refusals.
    """

    def __init__(self) -> None:
        self.lanes = Lanes()
        self.port = Port([tcp_address(HOST, 0)])
        self.served: list[PeerId] = []
        self.refused: list[str] = []
        self.max_bytes = 10_000

    async def open(self) -> None:
        self.lanes.serve(self._echo)
        await self.port.serve(self.lanes.accept)

    def ticket(self) -> Ticket:
        return self.lanes.ticket_for(HERE, self.port.addresses())

    async def _echo(self, stream: Stream) -> None:
        self.served.append(stream.remote)
        try:
            while True:
                await stream.send(bytes(await stream.receive(self.max_bytes)))
        except StreamLostError:
            return
        except ProtocolError as error:
            self.refused.append(str(error))


def run(scenario: Callable[[Door, Lanes], Awaitable[None]]) -> None:
    """Run a scenario between a listener (`Door`) and a dialler, on a real event loop."""

    async def main() -> None:
        door = Door()
        outside = Lanes()
        await door.open()
        try:
            async with asyncio.timeout(LIMIT_S):
                await scenario(door, outside)
        finally:
            await outside.close()
            await door.lanes.close()
            await door.port.close()
            for _ in range(10):  # transports that were closed take a few turns of the loop to be gone
                await asyncio.sleep(0)

    asyncio.run(main())


def port_of(ticket: Ticket) -> int:
    return ticket.addresses[0][1]


async def said(stream: Stream, frame: bytes) -> bytes:
    await stream.send(frame)
    return bytes(await stream.receive(10_000))
