"""Implements `Transport` for a machine without the libp2p daemon, such as a Windows PC, which only dials out.

It keeps a session (`session/`) with each dialable node that it talks to, and dials again when a stream finds none. To
the rest of the run, it is a peer behind NAT.
"""

import asyncio
from collections.abc import Awaitable, Callable, Generator, Sequence
from contextlib import contextmanager

import msgspec
from multiaddr import Multiaddr

from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import peer_of
from swarm.net.base_transport import CONNECT_LIMIT_S, RUN_PROTOCOL, BaseTransport
from swarm.net.nat.circuit import Circuit
from swarm.net.nat.punch import Arrange
from swarm.net.session.dialling import DIAL_ERRORS, describe_failure, find_listener
from swarm.net.tasks import cancel_all
from swarm.net.tcp.lanes import Ticket
from swarm.net.transport import Stream, StreamLostError

_MAX_SESSIONS = 96
"""Enough for an all-reduce group and the run's servers."""
_MAX_LANE_SOCKETS = 160
"""No lane is begun beyond this. Windows' event loop takes 512 sockets, and open lanes may still add stripes."""


async def _find_no_addresses(peer: PeerId) -> Sequence[Multiaddr]:
    return ()


class DialOutTransport(BaseTransport):
    """Opens streams by peer id, and accepts those that connected nodes open. It has no port."""

    def __init__(self, identity: Identity, notify: Callable[[str], None]) -> None:
        super().__init__(identity, notify)
        self.find_addresses: Callable[[PeerId], Awaitable[Sequence[Multiaddr]]] = _find_no_addresses
        """Looks up a peer that was never passed to `connect`."""
        self._addresses: dict[PeerId, Sequence[Multiaddr]] = {}
        self._opening_lanes = 0
        self._dials: dict[tuple[Multiaddr, ...], asyncio.Task[str]] = {}

    def listening_on(self) -> list[tuple[str, int]]:
        return []

    async def connect(self, addresses: Sequence[Multiaddr]) -> None:
        peer = peer_of(addresses[0])
        known_addresses = self._addresses.pop(peer, addresses)
        # The addresses of a live session are known to work, so they are kept for dialling again.
        self._addresses[peer] = addresses if self.sessions.get(peer) is None else known_addresses
        if len(self._addresses) > wire.MAX_PEERS:
            del self._addresses[next(iter(self._addresses))]
        await super().connect(addresses)

    async def dial(self, addresses: Sequence[Multiaddr], limit_s: float = CONNECT_LIMIT_S) -> None:
        if await self.is_connected(peer_of(addresses[0])):
            return
        # Simultaneous callers share one dial, which outlives an impatient one.
        key = tuple(addresses)
        if key not in self._dials:
            self._dials[key] = asyncio.create_task(self._start_session(addresses, limit_s))
            self._dials[key].add_done_callback(lambda _: self._dials.pop(key))
        failure = await asyncio.shield(self._dials[key])
        if failure:
            raise StreamLostError(f"{addresses[0]} does not answer: {failure}")

    async def _start_session(self, addresses: Sequence[Multiaddr], limit_s: float) -> str:
        """Dial a node, and return the cause of a failure, or an empty string on success."""
        peer = peer_of(addresses[0])
        is_tunnel = self.tunnels.is_entrance(addresses[0])
        try:
            async with asyncio.timeout(limit_s):
                listener = await find_listener(addresses)
                self._make_room()
                await self.sessions.join(listener)
        except DIAL_ERRORS as error:
            return describe_failure(error)
        if peer in self._addresses and not is_tunnel:
            self._addresses[peer] = addresses
        return ""

    def _make_room(self) -> None:
        """Close the least useful sessions, so that one more stays within the limit."""
        sessions = sorted(self.sessions.live(), key=lambda session: (session.has_streams, session.used_s), reverse=True)
        for session in sessions[_MAX_SESSIONS - 1 :]:
            session.close()

    async def open(self, peer: PeerId) -> Stream:
        return await self.open_protocol(peer, RUN_PROTOCOL)

    async def open_bulk(self, peer: PeerId) -> Stream:
        if not self._has_room_for_lane():
            return await self.open(peer)
        with self._opening_lane():
            return await super().open_bulk(peer)

    async def punch(self, arrange: Arrange, host: str) -> Stream:
        with self._opening_lane():
            return await super().punch(arrange, host)

    async def answer_punch(self, circuit: Circuit, host: str) -> None:
        with self._opening_lane():
            await super().answer_punch(circuit, host)

    def _has_room_for_lane(self) -> bool:
        return self.lanes.make_room(_MAX_LANE_SOCKETS - self._opening_lanes)

    @contextmanager
    def _opening_lane(self) -> Generator[None]:
        """Reserve a socket while a lane is being opened. Raises StreamLostError if there is none to spare."""
        if not self._has_room_for_lane():
            raise StreamLostError("this machine has too many connections for another lane")
        self._opening_lanes += 1
        try:
            yield
        finally:
            self._opening_lanes -= 1

    async def open_protocol(self, peer: PeerId, protocol: str) -> Stream:
        await self.tunnels.require(peer)
        if self.sessions.get(peer) is None:
            await self._connect_by_id(peer)

        session = self.sessions.get(peer)
        if session is None:
            raise StreamLostError(f"{peer} cannot be reached: it has closed the connection")
        return session.open(protocol)

    async def _connect_by_id(self, peer: PeerId) -> None:
        """Connect to a peer at its last or its announced addresses. Raises StreamLostError."""
        addresses = self._addresses.get(peer) or await self.find_addresses(peer)
        if not addresses:
            raise StreamLostError(f"{peer} cannot be reached: no address of it is known")
        await self.connect(addresses)

    async def _ask_ticket(self, peer: PeerId) -> Ticket:
        """Return a ticket for the address of the session, which works even if the node does not know it as its own."""
        ticket = await super()._ask_ticket(peer)
        session = self.sessions.get(peer)
        if session is None:
            return ticket
        return msgspec.structs.replace(ticket, addresses=((session.host, session.port),))

    async def close(self) -> None:
        await cancel_all(*self._dials.values())
        await super().close()
