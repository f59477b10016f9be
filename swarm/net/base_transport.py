"""Implements what the transports with and without the libp2p daemon (`libp2p.py` and `dial_out.py`) have in common.

Small messages share one connection to each peer, which is libp2p's or a session (`session/`). Bulk data uses a *lane*
(`tcp/lanes.py`), an encrypted TCP connection of its own, if the other end can be dialled, either directly or by a
tunnel through a proxy (`tunnels.py`). Besides the run's protocol, a transport serves two small ones. One issues
*tickets*, which hold the addresses and the secret for opening a lane. The other dials a peer back to test whether it is
reachable (`nat/dialback.py`).
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import closing, suppress

from multiaddr import Multiaddr

from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import peer_of, port_of, tcp_address
from swarm.net.dial_errors import describe_dial_error
from swarm.net.interfaces import all_own_hosts
from swarm.net.nat.circuit import Circuit
from swarm.net.nat.dialback import MAX_PORTS, MAX_QUESTION_BYTES, AskDialBack, DialledBack
from swarm.net.nat.punch import Arrange, give_lane, open_lane
from swarm.net.session.handshake import GREETING
from swarm.net.session.table import Sessions
from swarm.net.slots import Priorities
from swarm.net.tcp.lanes import MAX_TICKET_BYTES, Lanes, Ticket
from swarm.net.transport import Stream, StreamHandler, StreamLostError
from swarm.net.tunnels import Tunnels
from swarm.vector.threads import busy_s
from swarm.versioning import serialization

RUN_PROTOCOL = "/tapestry/run/1"
DHT_PROTOCOL = "/tapestry/dht/1"
"""These two exist only on sessions. libp2p has a name for each release instead, and hivemind's DHT."""
TICKET_PROTOCOL = "/tapestry/lane/1"
DIAL_BACK_PROTOCOL = "/tapestry/dial-back/1"
CONNECT_LIMIT_S = 10.0
_TICKET_LIMIT_S = 5.0
_DIAL_BACK_LIMIT_S = 6.0
"""Enough to dial a lane and to test it, which may take two seconds each."""
_MAX_DIAL_BACKS = 16
"""The most dial-back questions that are answered at once; more are refused."""
_MAX_TICKETS = 1024
"""The most tickets of other peers that are kept. The ticket that was used longest ago is dropped first."""
_MAX_REMEMBERED_RELEASES = 4096
"""The most peers whose release is remembered."""
_NO_LANE_S = 60.0
"""How long a peer that could not be dialled directly gets ordinary streams before a lane is tried again."""


class BaseTransport(ABC):
    """A node's sessions, lanes and tunnels. A subclass makes the connections."""

    def __init__(self, identity: Identity, notify: Callable[[str], None]) -> None:
        self.peer_id = identity.peer_id
        self.outside: Sequence[Multiaddr] = ()
        """Addresses that lead to the port and are not the machine's own, such as a router's."""
        self._log = notify
        self.priorities = Priorities()
        self.lanes = Lanes(self.priorities)
        self.tunnels = Tunnels(self)
        self._tickets: dict[PeerId, Ticket] = {}
        """The last ticket of each peer that worked, for opening further lanes."""
        self._no_lane_until_s: dict[PeerId, float] = {}
        self._peer_releases: dict[PeerId, str] = {}
        """The newest release whose frames each peer can read."""
        self._active_dial_backs = 0
        self.sessions = Sessions(identity, self.priorities, self._note_release)
        self.sessions.handlers[TICKET_PROTOCOL] = self._give_ticket
        self.sessions.handlers[DIAL_BACK_PROTOCOL] = self._answer_dial_back

    @abstractmethod
    def listening_on(self) -> list[tuple[str, int]]:
        """Return the hosts and ports at which this node listens now."""

    @abstractmethod
    async def dial(self, addresses: Sequence[Multiaddr], limit_s: float = CONNECT_LIMIT_S) -> None:
        """Connect to one peer without a proxy. Raises StreamLostError."""

    @abstractmethod
    async def open(self, peer: PeerId) -> Stream:
        """Open a stream of the run's protocol. Raises StreamLostError."""

    @abstractmethod
    async def open_protocol(self, peer: PeerId, protocol: str) -> Stream:
        """Open a stream of the named protocol. Raises StreamLostError."""

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, first: bytes) -> None:
        """Serve an incoming session or lane. `first` is what the port has read of it."""
        if first == GREETING:
            self.sessions.accept(reader, writer)
        else:
            self.lanes.accept(reader, writer, first)

    async def serve(self, handler: StreamHandler) -> None:
        self.lanes.serve(handler)
        self.sessions.handlers[RUN_PROTOCOL] = handler

    async def close(self) -> None:
        await self.lanes.close()
        await self.sessions.close()
        await self.tunnels.close()

    @property
    def carried_bytes(self) -> int:
        """The bytes sent and received on lanes and sessions so far."""
        return self.lanes.carried_bytes + self.sessions.carried_bytes

    async def addresses(self) -> tuple[Multiaddr, ...]:
        """Return the addresses that others can dial, each ending in /p2p/<peer id>."""
        suffix = Multiaddr(f"/p2p/{self.peer_id}")
        return tuple(tcp_address(host, port).encapsulate(suffix) for host, port in self.listening_on())

    @property
    def proxy(self) -> str:
        """The proxy's HOST:PORT while this machine depends on one, and otherwise an empty string."""
        return self.tunnels.proxy

    @property
    def tunnelled(self) -> Sequence[PeerId]:
        """The peers that are connected through the proxy."""
        return list(self.tunnels.open)

    @property
    def forwarders(self) -> Sequence[PeerId]:
        """The peers that a stream can be opened to through the proxy."""
        return self.tunnels.forwarders

    def obstacle(self, addresses: Sequence[Multiaddr]) -> str:
        """Explain why the proxy does not reach these addresses and what to do, or return "" if it was not tried."""
        return self.tunnels.obstacle([peer_of(address) for address in addresses])

    async def connect(self, addresses: Sequence[Multiaddr]) -> None:
        """Connect to one peer at the given addresses, through a proxy if necessary. Raises StreamLostError."""
        await self.tunnels.connect(addresses)

    def reads(self, peer: PeerId) -> str:
        """Return the newest release whose frames a peer can read."""
        session = self.sessions.get(peer)
        if session is not None:
            return session.release
        return self._peer_releases.get(peer, serialization.FIRST_RELEASE)

    def _note_release(self, peer: PeerId, release: str) -> None:
        """Remember which release a peer reads. Lanes need that even after the connection that showed it has ended."""
        self._peer_releases.pop(peer, None)
        self._peer_releases[peer] = release
        if len(self._peer_releases) > _MAX_REMEMBERED_RELEASES:
            del self._peer_releases[next(iter(self._peer_releases))]

    async def is_connected(self, peer: PeerId) -> bool:
        """Return whether there is a connection to a peer, so that streams need no dialling."""
        return self.sessions.get(peer) is not None

    async def connected(self) -> dict[PeerId, bool]:
        """Return the connected peers, each with whether it is on another machine."""
        own_hosts = all_own_hosts()
        hosts = await self._connected_hosts()
        is_remote = {peer: host not in own_hosts and not host.startswith("127.") for peer, host in hosts.items()}
        # Tunnelled peers only seem to be on loopback.
        return is_remote | dict.fromkeys(self.tunnelled, True)

    async def _connected_hosts(self) -> dict[PeerId, str]:
        return {session.remote: session.host for session in self.sessions.live()}

    async def open_bulk(self, peer: PeerId) -> Stream:
        """Open a lane to a peer, or fall back to an ordinary stream if none can be opened."""
        if monotonic_s() < self._no_lane_until_s.get(peer, 0.0):
            return await self.open(peer)
        await self.tunnels.require(peer)

        cached_ticket = self._tickets.pop(peer, None)
        if cached_ticket is not None:
            lane = await self._try_lane(peer, cached_ticket)
            if lane is not None:
                return lane

        ticket = await self._ask_ticket(peer)
        lane = await self._try_lane(peer, ticket)
        if lane is not None:
            return lane

        if ticket.addresses:  # Peers without a port and old bootstrap nodes offer no lanes, which deserves no message.
            self._log(f"no direct lane to {peer}: its parts share one connection, at several times the processor time")
        now_s = monotonic_s()
        self._no_lane_until_s = {other: until_s for other, until_s in self._no_lane_until_s.items() if until_s > now_s}
        self._no_lane_until_s[peer] = now_s + _NO_LANE_S
        return await self.open(peer)

    async def _try_lane(self, peer: PeerId, ticket: Ticket) -> Stream | None:
        """Open a lane with a ticket, and keep the ticket for next time. Return None if that fails."""
        try:
            if peer in self.tunnels.open:
                lane = self.lanes.reuse_idle(peer)
                if lane is None:
                    lane = await self.lanes.dial_by(self.tunnels.open_another(peer), peer, ticket)
            else:
                lane = await self.lanes.dial(peer, ticket)
        except StreamLostError:
            return None

        self._tickets[peer] = ticket
        if len(self._tickets) > _MAX_TICKETS:
            del self._tickets[next(iter(self._tickets))]
        return lane

    @property
    def rates_bps(self) -> tuple[int, int]:
        return self.lanes.meter.rates_bps

    async def measure(self) -> None:
        await self.lanes.meter.measure(monotonic_s, busy_s)

    async def _ask_ticket(self, peer: PeerId) -> Ticket:
        try:
            with closing(await self.open_protocol(peer, TICKET_PROTOCOL)) as stream:
                async with asyncio.timeout(_TICKET_LIMIT_S):
                    return wire.decode(await stream.receive(MAX_TICKET_BYTES), Ticket)
        except (TimeoutError, ProtocolError) as error:
            raise StreamLostError(f"{peer} cannot be reached: {describe_dial_error(error)}") from None

    async def _give_ticket(self, stream: Stream) -> None:
        """Answer a request for a ticket, listing the outside addresses before this machine's own."""
        with suppress(StreamLostError):
            outside = [(str(address).split("/")[2], port_of([address])) for address in self.outside]
            ticket = self.lanes.ticket_for(stream.remote, (*outside, *self.listening_on()), stream.find_host())
            await stream.send(serialization.to_msgpack(ticket))

    def reuse_lane(self, peer: PeerId) -> Stream | None:
        """Return a lane on an idle connection to a peer, or None if there is none."""
        return self.lanes.reuse_idle(peer)

    async def punch(self, arrange: Arrange, host: str) -> Stream:
        """Open a lane to the other end of a relayed stream by hole punching. Raises StreamLostError."""
        return await open_lane(self.lanes, arrange, host)

    async def answer_punch(self, circuit: Circuit, host: str) -> None:
        """Play the answering side of `punch`. Raises StreamLostError."""
        await give_lane(self.lanes, circuit, host)

    async def ask_dial_back(self, peer: PeerId, ports: Sequence[int] = ()) -> DialledBack:
        """Ask a peer whether it can dial this one.

        Args:
            ports: A router's ports that lead to this peer. They are tried in addition to the node's own.

        Raises:
            StreamLostError: The peer does not answer.
        """
        own_ports = [port for _, port in self.listening_on()]
        asked_ports = tuple(dict.fromkeys((*ports, *own_ports)))[:MAX_PORTS]
        ticket = self.lanes.ticket_for(peer, [("", port) for port in asked_ports])
        question = AskDialBack(asked_ports, ticket)
        try:
            async with asyncio.timeout(_DIAL_BACK_LIMIT_S):
                with closing(await self.open_protocol(peer, DIAL_BACK_PROTOCOL)) as stream:
                    await stream.send(serialization.to_msgpack(question))
                    answer = wire.decode(await stream.receive(MAX_QUESTION_BYTES), DialledBack)
                    answer.check()
                    return answer
        except (StreamLostError, TimeoutError, ProtocolError) as error:
            raise StreamLostError(f"{peer} does not dial back: {describe_dial_error(error)}") from None

    async def _answer_dial_back(self, stream: Stream) -> None:
        """Answer `ask_dial_back`. Only the host that asked is dialled, so nobody can aim this node at another."""
        with suppress(StreamLostError, ProtocolError, TimeoutError):
            host = "" if stream.remote in self.tunnels.open else stream.find_host()
            if not host or self._active_dial_backs >= _MAX_DIAL_BACKS:
                return

            self._active_dial_backs += 1
            try:
                async with asyncio.timeout(_DIAL_BACK_LIMIT_S):
                    question = wire.decode(await stream.receive(MAX_QUESTION_BYTES), AskDialBack)
                    question.check()
                    has_lane = await self.lanes.is_dialable_at(stream.remote, question.lane, host)
                    answer = DialledBack(host, has_libp2p=has_lane, has_lane=has_lane)
                    await stream.send(serialization.to_msgpack(answer))
            finally:
                self._active_dial_backs -= 1
