"""Keeps a leader's guests: the peers that have joined each attempt, their streams, and their answers.

A guest keeps its stream open through roster, proposal and vote, so either side sees at once when the other dies.
"""

import asyncio
import ipaddress
import re
from collections.abc import Iterable, Mapping, Set

from swarm.chain.participant import Participant
from swarm.charter.epochs import RulesId
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.tasks import Signal, all_of
from swarm.net.transport import StreamLostError

HEARTBEAT_S = 0.5
PAUSE_PER_FOLLOWER_S = 50e-6
"""Pause per guest after looking at all of them, so that a thousand joins do not cause a thousand such looks."""
_SAID = wire.CastVote | wire.CastQuality | wire.NoQuality
"""Frames that a guest may send."""
_SEND_LIMIT_S = 60.0
"""A stream is given up if one frame has not gone out for this long."""


def group_by_address(
    hosts: Mapping[PeerId, str], leader: PeerId, announced: Iterable[str]
) -> tuple[tuple[int, ...], ...]:
    """Groups a roster's seats by the IP addresses of a leader's guests; a guest without a known one is in no group.

    A home has a whole /64 of IPv6. If the leader is on the internet, guests from private addresses are at its site.
    """

    def network(host: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network:
        host = host.partition("%")[0].removeprefix("::ffff:" if "." in host else "")
        return ipaddress.ip_network((host, 64 if ":" in host else 32), strict=False)

    own = {network(found[1]) for address in announced if (found := re.match(r"/ip[46]/([^/]+)", address))}
    is_public, groups = any(each.is_global for each in own), dict[object, list[int]]()
    for number, peer in enumerate(sorted({*hosts, leader})):
        site: object = peer
        if host := hosts.get(peer):
            site = found = network(host)
            if found in own or host == "::1" or found.is_loopback or (is_public and found.is_private):
                site = leader
        groups.setdefault(site, []).append(number)
    return tuple(tuple(group) for group in groups.values() if len(group) > 1)


class FollowerConnection:
    """One peer that has joined this leader."""

    def __init__(self, stream: AuditedStream, sealed: wire.Sealed, join: wire.Join, participant: Participant) -> None:
        self._stream = stream
        self.sealed = sealed
        self.join = join
        self.participant = participant
        self._outbox: asyncio.Queue[wire.Frame | None] = asyncio.Queue()
        self.vote: wire.Sealed | None = None
        self.quality: wire.CastQuality | wire.NoQuality | None = None
        """The guest's answer about the candidate base."""
        self.is_lost = False
        self.is_dismissed = False
        """Whether this leader ended the stream. Otherwise a lost guest has left or died."""
        self.waiting = wire.Waiting(0, 0)

    @property
    def peer(self) -> PeerId:
        return self.participant.peer

    @property
    def host(self) -> str:
        return self._stream.host

    async def attend(self, on_change: Signal, beat_s: float = 0.0) -> None:
        """Sends the leader's frames and heartbeats to the guest and receives its votes, until the stream ends.

        Raises:
            ProtocolError: the guest sent a bad frame.
        """
        try:
            await all_of(self._speak(max(HEARTBEAT_S, beat_s)), self._listen(on_change))
        except StreamLostError:
            return
        finally:
            self.is_lost = True
            on_change.fire()

    def send(self, frame: wire.Frame) -> None:
        """Queues a frame for the guest. The leader does not wait for a guest that reads slowly or not at all."""
        self._outbox.put_nowait(frame)

    def give_up(self) -> None:
        """Gives up a silent guest. If it still lives, it learns so from the end of its stream."""
        self.is_lost = True
        self._stream.close()

    def dismiss(self) -> None:
        """Ends the stream once all queued frames have been sent."""
        self.is_lost = self.is_dismissed = True
        self._outbox.put_nowait(None)

    async def _speak(self, heartbeat_s: float) -> None:
        while True:
            try:
                async with asyncio.timeout(heartbeat_s):
                    frame = await self._outbox.get()
            except TimeoutError:
                frame = self.waiting
            if frame is None:
                self._stream.close()
                return
            try:
                async with asyncio.timeout(None if self._stream.patience_s is None else _SEND_LIMIT_S):
                    await self._stream.send(frame)
            except TimeoutError:
                raise StreamLostError(f"{self.peer} took nothing for {_SEND_LIMIT_S:.0f} s") from None

    async def _listen(self, on_change: Signal) -> None:
        while True:
            frame = await self._stream.receive(_SAID, wire.MAX_REQUEST_BYTES)
            if isinstance(frame, wire.CastVote):
                self.vote = frame.vote
            else:
                self.quality = frame
            on_change.fire()


class Followers:
    """Guests of all open attempts of the open round."""

    def __init__(self) -> None:
        self._guests: dict[tuple[int, wire.Ballot], dict[PeerId, FollowerConnection]] = {}
        self.changed = Signal()
        self._came_at_s: dict[tuple[int, wire.Ballot], dict[PeerId, float]] = {}
        """When each guest first joined an attempt, in that order."""

    def add(self, guest: FollowerConnection, now_s: float) -> bool:
        """Seats a guest. False if it had joined before: then this stream replaces its older one."""
        key = (guest.join.round, guest.join.ballot)
        table = self._guests.setdefault(key, {})
        before = table.get(guest.peer)
        if before is None:
            self._came_at_s.setdefault(key, {})[guest.peer] = now_s
        table[guest.peer] = guest
        if before is not None:
            before.dismiss()
        self.changed.fire()
        return before is None

    def has_room(self, join: wire.Join, peer: PeerId, electors: Set[PeerId]) -> bool:
        """Whether a roster has a seat for a peer without a vote, beside all electors. Peers refuse longer rosters."""
        table = self._guests.get((join.round, join.ballot), {})
        return peer in table or len(table) + sum(elector not in table for elector in electors) < wire.MAX_PEERS

    def at(self, round_number: int, ballot: wire.Ballot) -> list[FollowerConnection]:
        """Guests of one attempt that are still there, in order of peer id."""
        table = self._guests.get((round_number, ballot), {})
        return [table[peer] for peer in sorted(table) if not table[peer].is_lost]

    def waiting_since_s(
        self, round_number: int, ballot: wire.Ballot, electors: Set[PeerId], guests: int
    ) -> float | None:
        """When the `guests`-th elector joined an attempt; None if fewer have, or if no guest is left."""
        came = self._came_at_s.get((round_number, ballot), {})
        came_at_s = [at_s for peer, at_s in came.items() if peer in electors]
        if len(came_at_s) < guests or not self.at(round_number, ballot):
            return None
        return came_at_s[guests - 1]

    def join_spread_s(self, round_number: int, ballot: wire.Ballot, leader_s: float, early_s: float) -> float:
        """Seconds from the first join of an attempt to the last. Its leader joined at `leader_s`.

        The leader's wait for peers that never came does not count, nor does time before `early_s`.
        """
        came_at_s = [leader_s, *self._came_at_s.get((round_number, ballot), {}).values()]
        return max(0.0, max(came_at_s) - max(min(came_at_s), early_s))

    def dismiss_under_other_rules(self, rules: RulesId, frame: wire.Frame) -> None:
        """Dismisses guests that joined under other rules than these, with a last frame that brings the documents."""
        for key, table in self._guests.items():
            for guest in [guest for guest in table.values() if guest.join.rules != rules]:
                guest.send(frame)
                guest.dismiss()
                del table[guest.peer]
                self._came_at_s.get(key, {}).pop(guest.peer, None)
        self.changed.fire()

    def clear_before(self, round_number: int, attempt: int) -> None:
        """Dismisses guests of earlier rounds, and of attempts that this peer will not lead any more."""
        for key in [key for key in self._guests if (key[0], key[1].attempt) < (round_number, attempt)]:
            for guest in self._guests.pop(key).values():
                guest.dismiss()
            self._came_at_s.pop(key, None)
