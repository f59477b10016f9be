"""Follows the servers of a peer's invite when they move, and reports the new invite.

A server that restarts elsewhere dials the peers that it knew, and those then ask it for its addresses. It cannot dial a
peer behind NAT, so a peer that has lost its connection to a server asks the other peers instead. Their answer may
be outdated, so it only tells this peer where to dial. A move is reported once the server itself has confirmed it.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NoReturn

from multiaddr import Multiaddr

from swarm import events
from swarm.chain.voter_set import sample_peers
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import parse_join_address
from swarm.net.invite import Invite, encode
from swarm.node.discovery.announcements import idle_period_s
from swarm.node.discovery.entry import group_by_peer
from swarm.node.discovery.server_book import ServerBook, read_statement
from swarm.node.engine import Engine
from swarm.round.local_peer import SHORT_CALL_S

_MIN_PAUSE_S = 5.0
_ASK_AGAIN_S = 60.0
"""A connected server is asked this often, because it may have moved and reconnected between two looks."""
ADVISE_AFTER_S = 120.0
_CUT_OFF_ADVICE = (
    "the run's server does not answer, and no other peer can say where it is. If it has moved, stop this peer and type "
    "the same command with the new invite, which the server prints"
)


@dataclass(kw_only=True, eq=False)
class ServerWatch:
    """Keeps one peer's `ServerBook` up to date."""

    engine: Engine
    book: ServerBook
    typed: Sequence[str]
    """The addresses that the user gave."""
    answered_at_start: Collection[PeerId]
    """The nodes that this peer reached when it started."""
    connected: Callable[[], Awaitable[Collection[PeerId]]]
    """Returns the nodes to which this peer has a connection."""
    on_addresses: Callable[[Sequence[Multiaddr]], None]
    """Receives the addresses to dial from now on."""
    sink: events.Sink

    def __post_init__(self) -> None:
        self._typed_by_server = group_by_peer([parse_join_address(text) for text in self.typed])
        self._asked_s: dict[PeerId, float] = {}
        """When each of the connected servers was last asked."""
        self._hints: dict[PeerId, tuple[str, ...]] = {}
        """Where another peer has last said that each server is."""
        self._last_contact_s = monotonic_s()
        self._reported = Invite(self.engine.run_info.id, tuple(self.typed))

    async def run(self) -> NoReturn:
        """Keep asking where the servers are, and report each move."""
        turn = 0
        while True:
            connected = await self.connected()
            await asyncio.gather(*(self._look_for(server, connected, turn) for server in self._typed_by_server))
            self._pass_on_addresses()
            self._report_move()
            self._advise_if_cut_off(connected)
            await asyncio.sleep(max(_MIN_PAUSE_S, idle_period_s(self.engine.run_now)))
            turn += 1

    async def _look_for(self, server: PeerId, connected: Collection[PeerId], turn: int) -> None:
        """Ask a server for its addresses if that is due, or without a connection to it, ask another peer."""
        if server not in connected:
            self._asked_s.pop(server, None)
            for peer in sample_peers(self._other_dialable_peers(), 1, f"{self.engine.caller.peer_id}/{turn}"):
                await self._ask_for_hint(peer, server)
            return

        self._add_seed(server)
        if monotonic_s() - self._asked_s.get(server, -math.inf) < _ASK_AGAIN_S:
            return
        self._asked_s[server] = monotonic_s()
        signed = await self._ask(server, server)
        if signed is None:
            return

        # Typed addresses that have just worked are good even if the server does not know them, like a forwarded port.
        have_typed_worked = turn == 0 and server in self.answered_at_start
        failed = [] if have_typed_worked else [str(address) for address in self._typed_by_server[server]]
        with suppress(ProtocolError):
            self.book.learn(signed, self.engine.run_info.id, failed)

    async def _ask_for_hint(self, peer: PeerId, server: PeerId) -> None:
        signed = await self._ask(peer, server)
        if signed is None:
            return
        with suppress(ProtocolError):
            statement = read_statement(signed)
            if statement.run_id == self.engine.run_info.id:
                self._hints[server] = statement.addresses

    async def _ask(self, peer: PeerId, server: PeerId) -> wire.Sealed | None:
        """Return the server's statement that `peer` has, without verifying it, or None if it gives none."""
        request = wire.GetAddresses(server)
        answer = await self.engine.caller.try_ask(
            peer, request, wire.AddressesAre, wire.MAX_REQUEST_BYTES, SHORT_CALL_S
        )
        if answer is None or answer.statement.author != server:
            return None
        return answer.statement

    def _add_seed(self, server: PeerId) -> None:
        """Let a server that was away at this peer's start exchange proposals and amendments like any other."""
        assert self.engine.ctx is not None, "the engine has started"
        peer = self.engine.ctx.peer
        if server not in peer.seeds:
            peer.seeds = (*peer.seeds, server)

    def _other_dialable_peers(self) -> list[PeerId]:
        excluded = {self.engine.caller.peer_id, *self._typed_by_server}
        return sorted(
            peer for peer, entry in self.engine.announced().items() if entry.dialable and peer not in excluded
        )

    def _pass_on_addresses(self) -> None:
        addresses = list(self.book.to_dial(self.typed))
        for hint in self._hints.values():
            addresses += hint
        self.on_addresses([parse_join_address(text) for text in dict.fromkeys(addresses)])

    def _report_move(self) -> None:
        current = Invite(self._reported.run_id, self.book.current(self.typed))
        if set(current.addresses) == set(self._reported.addresses):
            return
        self._reported = current
        self.sink(events.ServerMoved(invite=encode(self.book.update(current))))

    def _advise_if_cut_off(self, connected: Collection[PeerId]) -> None:
        """Tell the user once in each outage what to type, if nobody is left who could tell this peer of a move."""
        has_server = any(server in connected for server in self._typed_by_server)
        if has_server or self._other_dialable_peers():
            self._last_contact_s = monotonic_s()
        elif monotonic_s() - self._last_contact_s >= ADVISE_AFTER_S:
            self._last_contact_s = math.inf
            self.sink(events.Note(text=_CUT_OFF_ADVICE, is_warning=True))
