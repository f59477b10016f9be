"""Keeps a node's sessions, whether it dialled or accepted them, and limits those that it accepts."""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net.handshake_rate import HandshakeRate
from swarm.net.session import handshake
from swarm.net.session.multiplexer import Session
from swarm.net.slots import Priorities, Slots
from swarm.net.tasks import cancel_all, spawn
from swarm.net.tcp.lane import GONE, remote_host
from swarm.net.tcp.port import MAX_CONNECTIONS, MAX_CONNECTIONS_OF_A_HOST
from swarm.net.transport import StreamHandler, closed_on_error

MAX_PENDING_HANDSHAKES = 512
MAX_PENDING_HANDSHAKES_OF_A_HOST = 64
_HANDSHAKE_LIMIT_S = 10.0


class Sessions:
    """All sessions of one node."""

    def __init__(self, identity: Identity, priorities: Priorities, note_release: Callable[[PeerId, str], None]) -> None:
        self._note_release = note_release
        self.handlers: dict[str, StreamHandler] = {}
        """The handlers of incoming streams, by the name of their protocol."""
        self._identity = identity
        self._by_peer: dict[PeerId, list[Session]] = {}
        """Each peer's sessions, oldest first. One that has restarted may be back before its old session times out."""
        self._handshake_rate = HandshakeRate()
        self._pending = Slots[asyncio.StreamWriter](MAX_PENDING_HANDSHAKES, MAX_PENDING_HANDSHAKES_OF_A_HOST)
        self._accepted = Slots[Session](
            MAX_CONNECTIONS, MAX_CONNECTIONS_OF_A_HOST, lambda session: priorities.of(session.remote)
        )
        self._ended_session_bytes = 0
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def carried_bytes(self) -> int:
        """The bytes sent and received on all sessions so far."""
        return self._ended_session_bytes + sum(session.connection.carried_bytes for session in self._all())

    def live(self) -> list[Session]:
        """Return the sessions that have not ended."""
        return [session for session in self._all() if not session.is_closed]

    def get(self, peer: PeerId) -> Session | None:
        """Return the newest live session with a peer, or None if there is none."""
        for session in reversed(self._by_peer.get(peer, [])):
            if not session.is_closed:
                return session
        return None

    async def join(self, listener: handshake.Authenticated) -> None:
        """Finish the handshake with a node that this one has dialled. Raises ProtocolError, or one of `GONE`."""
        with closed_on_error(listener.connection.close):
            await handshake.prove_to_listener(listener, self._identity)
        self._start(Session(self._identity.peer_id, listener, self.handlers))

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve an incoming connection whose greeting has been read."""
        # The greeting is answered before any eviction, or a busy node would look like another program.
        writer.write(handshake.GREETING)
        host = remote_host(writer)
        if not self._handshake_rate.allows(host, monotonic_s()):
            writer.close()
            return

        evicted = self._pending.take(writer, host)
        if evicted is not None:
            evicted.close()
        spawn(self._tasks, self._accept(reader, writer))

    async def close(self) -> None:
        await asyncio.gather(*(session.flush() for session in self.live()))
        for session in self.live():
            session.close()
        await cancel_all(*self._tasks)

    def _all(self) -> list[Session]:
        return [session for sessions in self._by_peer.values() for session in sessions]

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            with suppress(ProtocolError, TimeoutError, *GONE), closed_on_error(writer.close):
                async with asyncio.timeout(_HANDSHAKE_LIMIT_S):
                    await self._admit(await handshake.verify_dialler(reader, writer, self._identity))
        finally:
            self._pending.release(writer)

    async def _admit(self, dialler: handshake.Authenticated) -> None:
        """Start a session if there is a slot for it, and tell the dialler. Raises ProtocolError if there is none."""
        session = Session(self._identity.peer_id, dialler, self.handlers)
        evicted = self._accepted.take(session, session.host)
        if evicted is session:
            await dialler.connection.send(handshake.FULL)
            raise ProtocolError("too many sessions")
        if evicted is not None:
            evicted.close()

        with closed_on_error(lambda: self._accepted.release(session)):
            await dialler.connection.send(handshake.ACCEPTED)
        self._start(session)

    def _start(self, session: Session) -> None:
        self._by_peer.setdefault(session.remote, []).append(session)
        self._note_release(session.remote, session.release)
        running = spawn(self._tasks, session.run())
        running.add_done_callback(lambda _: self._forget(session))

    def _forget(self, session: Session) -> None:
        self._accepted.release(session)
        self._ended_session_bytes += session.connection.carried_bytes
        self._by_peer[session.remote].remove(session)
        if not self._by_peer[session.remote]:
            del self._by_peer[session.remote]
