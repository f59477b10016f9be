"""Keeps track of a leader's followers: the peers that have joined each attempt, their streams, and their answers.

A follower opens a stream with its *join*, a signed request to take part, and keeps it open until the round's record
arrives. So either side notices at once if the other dies.
"""

import asyncio
import ipaddress
import re
from collections.abc import Iterable, Mapping, Set

from swarm.chain.participant import Participant
from swarm.charter.epochs import RulesId
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.tasks import Signal, all_of
from swarm.net.transport import StreamLostError

HEARTBEAT_S = 0.5
PAUSE_PER_FOLLOWER_S = 50e-6
"""A leader pauses this long per follower after scanning them all, so that a thousand joins cause only a few scans."""
_FOLLOWER_FRAMES = wire.CastEndorsement | wire.CastVote | wire.CastQuality | wire.NoQuality
"""The messages that a follower may send."""
_SEND_LIMIT_S = 60.0
"""A stream is abandoned if sending one message takes longer than this."""

_AttemptKey = tuple[int, wire.Ballot]
"""A round and a ballot."""
_Network = ipaddress.IPv4Network | ipaddress.IPv6Network


class FollowerConnection:
    """A leader's connection to one peer that has joined its attempt."""

    def __init__(self, stream: AuditedStream, sealed: wire.Sealed, join: wire.Join, participant: Participant) -> None:
        self._stream = stream
        self.sealed = sealed
        """The signed join, as the roster repeats it."""
        self.join = join
        self.participant = participant
        self._outbox: asyncio.Queue[wire.Frame | None] = asyncio.Queue()
        """Messages waiting to be sent. None closes the stream."""
        self.endorsement: wire.Sealed | None = None
        """The follower's endorsement, which is not verified yet."""
        self.vote: wire.Sealed | None = None
        """The follower's vote, which is not verified yet."""
        self.quality: wire.CastQuality | wire.NoQuality | None = None
        """The follower's answer about the candidate base."""
        self.is_lost = False
        """Whether the stream has ended or is ending, for whatever reason."""
        self.is_dismissed = False
        """Whether this leader ended the stream. Otherwise a lost follower has left or died."""
        self.heartbeat = wire.Waiting(0, 0)
        """The message that is sent whenever there is nothing else to send."""

    @property
    def peer(self) -> PeerId:
        return self.participant.peer

    @property
    def host(self) -> str:
        return self._stream.host

    async def attend(self, on_change: Signal, beat_s: float = 0.0) -> None:
        """Send the leader's messages and heartbeats, and receive the follower's votes, until the stream ends.

        Raises:
            ProtocolError: The follower sent an invalid message.
        """
        try:
            await all_of(self._keep_sending(max(HEARTBEAT_S, beat_s)), self._keep_receiving(on_change))
        except StreamLostError:
            return
        finally:
            self.is_lost = True
            on_change.fire()

    def send(self, frame: wire.Frame) -> None:
        """Queue a message, so that the leader never waits for a follower that reads slowly or not at all."""
        self._outbox.put_nowait(frame)

    def give_up(self) -> None:
        """Drop a silent follower at once. If it is still alive, it learns of this when its stream ends."""
        self.is_lost = True
        self._stream.close()

    def dismiss(self) -> None:
        """End the stream once all queued messages have been sent."""
        self.is_lost = True
        self.is_dismissed = True
        self._outbox.put_nowait(None)

    async def _keep_sending(self, heartbeat_s: float) -> None:
        while True:
            try:
                async with asyncio.timeout(heartbeat_s):
                    frame = await self._outbox.get()
            except TimeoutError:
                frame = self.heartbeat
            if frame is None:
                self._stream.close()
                return

            # A stream without a time limit belongs to a follower that the leader probes instead.
            limit_s = None if self._stream.send_timeout_s is None else _SEND_LIMIT_S
            try:
                async with asyncio.timeout(limit_s):
                    await self._stream.send(frame)
            except TimeoutError:
                raise StreamLostError(f"{self.peer} took nothing for {_SEND_LIMIT_S:.0f} s") from None

    async def _keep_receiving(self, on_change: Signal) -> None:
        while True:
            frame = await self._stream.receive(_FOLLOWER_FRAMES, wire.MAX_REQUEST_BYTES)
            if isinstance(frame, wire.CastVote):
                self.vote = frame.vote
            elif isinstance(frame, wire.CastEndorsement):
                if self.endorsement is not None:
                    raise ProtocolError("a second endorsement in one attempt")
                self.endorsement = frame.endorsement
            else:
                self.quality = frame
            on_change.fire()


class Followers:
    """The followers of every attempt at the open round that this peer leads or may still lead."""

    def __init__(self) -> None:
        self._by_attempt: dict[_AttemptKey, dict[PeerId, FollowerConnection]] = {}
        self.changed = Signal()
        """Fires when a follower joins, answers or leaves."""
        self._join_times_s: dict[_AttemptKey, dict[PeerId, float]] = {}
        """When each follower first joined an attempt, in that order."""

    @property
    def are_waiting(self) -> bool:
        """Whether any peer has joined one of this peer's attempts."""
        return any(self._by_attempt.values())

    def add(self, follower: FollowerConnection, now_s: float) -> bool:
        """Add a follower. Return False if it had joined before, in which case its older stream is closed."""
        key = (follower.join.round, follower.join.ballot)
        followers = self._by_attempt.setdefault(key, {})
        older = followers.get(follower.peer)
        followers[follower.peer] = follower
        if older is None:
            self._join_times_s.setdefault(key, {})[follower.peer] = now_s
        else:
            older.dismiss()
        self.changed.fire()
        return older is None

    def has_room(self, join: wire.Join, peer: PeerId, voters: Set[PeerId]) -> bool:
        """Return whether a non-voter fits into the roster while places are reserved for all voters.

        Peers refuse a roster of more than `wire.MAX_PEERS`.
        """
        followers = self._by_attempt.get((join.round, join.ballot), {})
        if peer in followers:
            return True
        reserved = sum(voter not in followers for voter in voters)
        return len(followers) + reserved < wire.MAX_PEERS

    def connected(self, round_number: int, ballot: wire.Ballot) -> list[FollowerConnection]:
        """Return the followers of one attempt that are still connected, sorted by peer id."""
        followers = self._by_attempt.get((round_number, ballot), {})
        return [followers[peer] for peer in sorted(followers) if not followers[peer].is_lost]

    def waiting_since_s(self, round_number: int, ballot: wire.Ballot, peers: Set[PeerId], count: int) -> float | None:
        """Return when `count` of `peers` had joined an attempt, or None if fewer have or no follower is left."""
        join_times_s = self._join_times_s.get((round_number, ballot), {})
        times_s = [joined_s for peer, joined_s in join_times_s.items() if peer in peers]
        if len(times_s) < count or not self.connected(round_number, ballot):
            return None
        return times_s[count - 1]

    def join_spread_s(self, round_number: int, ballot: wire.Ballot, leader_s: float, not_before_s: float) -> float:
        """Return the time from the first join of an attempt to the last, given that its leader joined at `leader_s`.

        The leader's wait for peers that never came does not count, nor does any time before `not_before_s`.
        """
        times_s = [leader_s, *self._join_times_s.get((round_number, ballot), {}).values()]
        first_s = max(min(times_s), not_before_s)
        return max(0.0, max(times_s) - first_s)

    def dismiss_under_other_rules(self, rules: RulesId, frame: wire.Frame) -> None:
        """Dismiss the followers that joined under other rules, after sending them `frame`, which has the documents."""
        for key, followers in self._by_attempt.items():
            outdated = [follower for follower in followers.values() if follower.join.rules != rules]
            for follower in outdated:
                follower.send(frame)
                follower.dismiss()
                del followers[follower.peer]
                self._join_times_s.get(key, {}).pop(follower.peer, None)
        self.changed.fire()

    def clear_before(self, round_number: int, attempt: int) -> None:
        """Dismiss the followers of all earlier rounds and attempts."""
        for key in list(self._by_attempt):
            their_round, their_ballot = key
            if (their_round, their_ballot.attempt) < (round_number, attempt):
                for follower in self._by_attempt.pop(key).values():
                    follower.dismiss()
                self._join_times_s.pop(key, None)


def group_by_address(
    hosts: Mapping[PeerId, str], leader: PeerId, announced: Iterable[str]
) -> tuple[tuple[int, ...], ...]:
    """Return the groups of roster indices whose peers share an IP address, so that voters can be spread over sites.

    Args:
        hosts: The address from which each follower connected. A follower with an empty one is in no group.
        announced: The leader's own multiaddresses.
    """
    own_networks: set[_Network] = set()
    for address in announced:
        ip_match = re.match(r"/ip[46]/([^/]+)", address)
        if ip_match:
            own_networks.add(_network_of(ip_match[1]))
    is_leader_public = any(network.is_global for network in own_networks)

    indices_by_site: dict[PeerId | _Network, list[int]] = {}
    for index, peer in enumerate(sorted({*hosts, leader})):
        site: PeerId | _Network = peer
        host = hosts.get(peer)
        if host:
            network = _network_of(host)
            is_loopback = host == "::1" or network.is_loopback
            # If the leader is on the internet, a follower that connects from a private address is at the same site.
            is_with_leader = network in own_networks or is_loopback or (is_leader_public and network.is_private)
            site = leader if is_with_leader else network
        indices_by_site.setdefault(site, []).append(index)
    return tuple(tuple(indices) for indices in indices_by_site.values() if len(indices) > 1)


def _network_of(host: str) -> _Network:
    """Return the network of one household: a single IPv4 address, or a whole /64 of IPv6."""
    address = host.partition("%")[0]  # drops the zone of a link-local address
    if "." in host:
        address = address.removeprefix("::ffff:")  # an IPv4 address in IPv6 notation
    prefix_bits = 64 if ":" in address else 32
    return ipaddress.ip_network((address, prefix_bits), strict=False)
