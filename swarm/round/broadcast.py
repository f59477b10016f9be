"""Gets a leader's long frames to many peers.

Roster, value and record grow with the peers, so a copy for each would cost the leader their square. It sends a few
copies. All other peers get the frame's digest and the names of peers that pass it on, so those need no trust.

Only dialable peers can be asked. They form a tree below the leader, and the other peers are spread evenly over them. A
guest that gets nothing from its parent asks other forwarders, and the leader last. These differ from guest to guest, so
the children of a bad forwarder do not all turn to one peer.
"""

import asyncio
import hashlib
import math
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

import blake3

from swarm import events
from swarm.chain.committee import MAX_VOTERS, VOTERS
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.rules import OPEN_MEMBER
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.calls import Caller
from swarm.net.tasks import Signal, all_of
from swarm.net.transport import StreamLostError
from swarm.round.followers import FollowerConnection
from swarm.round.local_peer import LocalPeer
from swarm.round.replica import Replica

_HELD = 8
"""A round has up to five: roster, candidate, proposal, certificate and record."""
_HELD_BYTES = 2 * wire.MAX_CONTROL_BYTES
_MIN_PATIENCE_S = 10.0
FAN_OUT = 8
"""Forwarders below the leader, and below each forwarder."""
_OTHERS, _ROOTS = 3, 2
"""After its parent a guest asks so many of all forwarders, then so many of those right below the leader."""
MAX_HOLDERS = 1 + _OTHERS + _ROOTS + 1
FEW = 16
"""So many peers get a copy each from the leader. It also has so many for peers whose forwarders have all failed."""
SHORT_BYTES = 2048
"""A shorter frame costs little more than its `FetchFrom`."""
_SLOWEST_BPS = 10_000_000
"""For charters that name no slowest link."""
_LONGEST_WAIT_S = 60.0
_PASSED = wire.RosterClosed | wire.AskQuality | wire.Propose | wire.Committed


@dataclass
class CachedFrame:
    data: bytes
    digest: bytes
    most_copies: float = math.inf
    given: set[PeerId] = field(default_factory=set[PeerId])
    """The peers that have got a copy."""


class FrameCache:
    """Holds the last long frames by their digests, gives them to peers that ask, and fetches them from others."""

    def __init__(self, caller: Caller, sink: events.Sink) -> None:
        self._caller = caller
        self._sink = sink
        self._held: dict[bytes, CachedFrame] = {}
        self._changed = Signal()
        self._fetching = Counter[bytes]()

    def hold(self, data: bytes) -> CachedFrame:
        digest = blake3.blake3(data).digest()
        held = self._held[digest] = self._held.pop(digest, None) or CachedFrame(data, digest)
        while len(self._held) > _HELD or sum(len(each.data) for each in self._held.values()) > _HELD_BYTES:
            del self._held[next(iter(self._held))]
        self._changed.fire()
        return held

    async def give(self, stream: AuditedStream, digest: bytes, wait_s: float) -> None:
        """Answers `GetPassed`. Children ask before their parent has the frame, so it waits up to `wait_s` for that."""
        await self._until_held(digest, wait_s)
        held = self._held.get(digest)
        if held is None or len(held.given | {stream.remote}) > held.most_copies:
            await stream.send(wire.Missing())
            return
        held.given.add(stream.remote)
        await stream.send(wire.PassedIs(held.data))

    async def fetch(self, digest: bytes, max_bytes: int, holders: Sequence[PeerId], wait_s: float) -> bytes | None:
        """The bytes with this digest, which are held from then on; None if no holder gives them.

        The next holder is asked when one fails, or after `wait_s`. Earlier ones may still answer then.
        """
        if self._fetching[digest]:
            await self._until_held(digest, wait_s)  # not to its end: that fetch may ask bad holders only
        unasked, asking = list(holders), set[asyncio.Task[None]]()
        until_s = monotonic_s() + max(_MIN_PATIENCE_S, (len(holders) + 2) * wait_s)
        self._fetching[digest] += 1
        try:
            while digest not in self._held and (unasked or asking) and (left_s := until_s - monotonic_s()) > 0:
                if unasked:
                    asking.add(asyncio.create_task(self._ask(unasked.pop(0), digest, max_bytes, left_s)))
                done, asking = await asyncio.wait(asking, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    task.result()
        finally:
            self._fetching -= Counter([digest])
            for task in asking:
                task.cancel()
        held = self._held.get(digest)
        return None if held is None else held.data

    async def _until_held(self, digest: bytes, limit_s: float) -> None:
        until_s = monotonic_s() + limit_s
        while digest not in self._held and await self._changed.wait_within(until_s - monotonic_s()):
            pass

    async def _ask(self, holder: PeerId, digest: bytes, max_bytes: int, limit_s: float) -> None:
        expected, limit_bytes = wire.PassedIs | wire.Missing, max_bytes + wire.KIB
        try:
            answer = await self._caller.ask(holder, wire.GetPassed(digest), expected, limit_bytes, limit_s)
        except (StreamLostError, ProtocolError):
            return
        if isinstance(answer, wire.Missing):
            return
        if blake3.blake3(answer.data).digest() == digest:
            self.hold(answer.data)
        else:
            self._sink(events.FrameRefused(peer=holder, reason="it passed on other bytes than were asked for"))


def holders_for(leader: PeerId, forwarders: Sequence[PeerId], leaves: Sequence[PeerId]) -> dict[PeerId, list[PeerId]]:
    """The peers that each guest asks, in order. The guests that are left out get the frame from the leader.

    `forwarders` has the most trusted first.
    """
    roots, found = forwarders[:FAN_OUT], dict[PeerId, list[PeerId]]()

    def below(parent: PeerId, peer: PeerId, above: Sequence[PeerId]) -> None:
        if parent != leader:
            others = (*draw_peers(above, _OTHERS, peer), *draw_peers(roots, _ROOTS, peer))
            found[peer] = list(dict.fromkeys((parent, *others, leader)))

    for place, peer in enumerate(forwarders[FAN_OUT:], FAN_OUT):
        below(forwarders[place // FAN_OUT - 1], peer, forwarders[:place])
    parents = forwarders if len(roots) == FAN_OUT else [*forwarders, leader]
    for place, peer in enumerate(leaves):
        below(parents[place % len(parents)], peer, forwarders)
    return found


def draw_peers(peers: Sequence[PeerId], most: int, salt: str) -> list[PeerId]:
    """`most` different peers, or all, in an order that depends on `salt`."""
    left, number = list(peers), int.from_bytes(hashlib.sha256(f"{salt}/{most}".encode()).digest())
    found: list[PeerId] = []
    while left and len(found) < most:
        number, place = divmod(number, len(left))
        found.append(left.pop(place))
    return found


def are_many(peers: int) -> bool:
    return peers > FEW


def is_long(data: bytes) -> bool:
    return len(data) > SHORT_BYTES


def _notice(round_number: int, held: CachedFrame, holders: Sequence[PeerId], wait_s: float) -> wire.FetchFrom:
    return wire.FetchFrom(round_number, held.digest, len(held.data), tuple(holders), wait_s)


def _wait_s(run: Run, sent_bytes: int) -> float:
    """The time in which a holder on the slowest link has sent so many bytes. One such wait misses no deadline."""
    deadlines = run.charter.deadlines
    return deadlines.floor_s / 2 + 8 * sent_bytes / (deadlines.slowest_bps or _SLOWEST_BPS)


class Broadcast:
    def __init__(self, peer: LocalPeer, replica: Replica) -> None:
        self._peer, self._replica = peer, replica
        self.cache = FrameCache(peer.caller, peer.sink)

    def send_to_all(self, guests: Sequence[FollowerConnection], frame: wire.Frame) -> None:
        """Sends a frame to the guests, along a tree if they are many and the frame is long."""
        notices: dict[PeerId, wire.FetchFrom] = {}
        if are_many(len(guests)) and is_long(data := wire.encode(frame)):
            held = self.cache.hold(data)
            held.most_copies = FEW
            voters = self._few_voters()
            leaves = [guest.peer for guest in guests if not guest.participant.dialable and guest.peer not in voters]
            turn = self._replica.round % max(1, len(leaves))  # a bad forwarder delays other peers in each round
            holders = holders_for(self._peer.me, self._forwarders(guests, voters), leaves[turn:] + leaves[:turn])
            children = max(Counter(asked[0] for asked in holders.values()).values(), default=0)
            wait_s = _wait_s(self._replica.run, children * len(data))
            notices = {
                peer: _notice(self._replica.round, held, holders[peer], wait_s) for peer in holders.keys() - voters
            }
        for guest in guests:
            guest.send(notices.get(guest.peer, frame))

    def _few_voters(self) -> frozenset[PeerId]:
        """A committee, which gets every frame from the leader: its votes must not hang on strangers."""
        most = MAX_VOTERS if self._replica.run.charter.quorum.spread else VOTERS
        return self._replica.voter_set.peers if len(self._replica.voter_set.peers) <= most else frozenset()

    def _forwarders(self, guests: Sequence[FollowerConnection], voters: frozenset[PeerId]) -> list[PeerId]:
        """The dialable guests, those first that have earned the most trust. Identities are free, and service is not."""
        served = dict(self._replica.voter_set.origin.service)
        participants = [guest.participant for guest in guests if guest.participant.dialable]
        participants.sort(
            key=lambda participant: (
                participant.peer not in voters,
                participant.member == OPEN_MEMBER,
                -served.get(participant.peer, 0),
            )
        )
        return [participant.peer for participant in participants]

    def pass_on(self, frame: wire.Frame) -> None:
        """Holds a leader's frame for the peers that ask this one."""
        if self._peer.is_dialable and isinstance(frame, _PASSED):
            self.cache.hold(wire.encode(frame))

    async def give(self, stream: AuditedStream, request: wire.GetPassed) -> None:
        await self.cache.give(stream, request.digest, _LONGEST_WAIT_S + self._replica.run.pass_s)

    async def fetched(self, notice: wire.FetchFrom) -> wire.LeaderFrame | None:
        """The frame that a notice names; None if no holder gives it.

        Raises:
            ProtocolError: the notice is beyond the limits, or names bytes that are no such frame.
        """
        is_in_range = 0 < notice.size <= wire.MAX_CONTROL_BYTES and notice.wait_s > 0
        if not (is_in_range and len(notice.holders) <= MAX_HOLDERS):
            raise ProtocolError("a notice of a frame beyond the limits")
        holders = [peer for peer in notice.holders if peer != self._peer.me]
        data = await self.cache.fetch(notice.digest, notice.size, holders, min(notice.wait_s, _LONGEST_WAIT_S))
        return None if data is None else wire.decode(data, _PASSED)

    def send_record(
        self, record: bytes, roster: Roster, guests: Sequence[FollowerConnection], others: Sequence[PeerId]
    ) -> None:
        """Sends a leader's new record to guests that lack its value, and pushes it to peers that are no guests."""
        whole, pushed = wire.Committed(record), wire.PushRecord(record)
        notices: dict[PeerId, wire.FetchFrom] = {}
        if are_many(len(guests) + len(others)):
            peers = (
                {*(guest.peer for guest in guests), *others} - self._few_voters() - self._replica.voter_set.witnesses
            )
            held = self.cache.hold(wire.encode(whole))
            notices = self._to_participants(held, roster, peers)
            held.most_copies = FEW
        for guest in guests:
            guest.send(notices.get(guest.peer, whole))

        async def push() -> None:
            await all_of(*(self._peer.push([peer], notices.get(peer, pushed)) for peer in others))

        self._peer.in_background(push())

    def last_record_for(self, peer: PeerId) -> wire.Committed | wire.FetchFrom | None:
        """The head's record for the first few peers that ask, and other holders for later ones; None if it is
        missing."""
        record = self._replica.store.load_record(self._replica.head.round)
        if record is None:
            return None
        whole = wire.Committed(record)
        held = self.cache.hold(wire.encode(whole))
        if len(held.given | {peer}) <= FEW:
            held.given.add(peer)
            return whole
        last = self._replica.archive.committed(self._replica.head.round)
        return whole if last is None else self._to_participants(held, last.roster, [peer]).get(peer, whole)

    async def take_record(self, teller: PeerId, notice: wire.FetchFrom) -> None:
        """Fetches the open round's record. If no holder gives it, this peer catches up from donors."""
        if notice.round != self._replica.round:
            return
        try:
            frame = await self.fetched(notice)
            if isinstance(frame, wire.Committed):
                self._replica.receive_record(frame.record)
            elif notice.round == self._replica.round:
                self._replica.inbox.note_peer_ahead(notice.round)
        except ProtocolError as error:
            self._peer.sink(events.FrameRefused(peer=teller, reason=str(error)))

    def is_drawn(self) -> bool:
        """Whether this peer should do something now that all peers could do, and that a few suffice for."""
        me = self._peer.me
        peers = sorted({me, *self._peer.announced(), *dict(self._replica.voter_set.origin.service)})
        return me in self._few_voters() or len(peers) <= FEW or me in draw_peers(peers, FEW, f"{me}/{monotonic_s()}")

    def _to_participants(
        self, held: CachedFrame, roster: Roster, peers: Collection[PeerId]
    ) -> dict[PeerId, wire.FetchFrom]:
        """Refers peers to dialable seats of a record's roster. These hold it once they have computed its state."""
        participants = [
            participant.peer
            for participant in roster.participants
            if participant.dialable and participant.peer != self._peer.me
        ]
        if not participants:
            return {}
        wait_s = (
            _wait_s(self._replica.run, len(held.data) * (1 + len(peers) // len(participants)))
            + self._replica.run.pass_s
        )
        asked = {peer: draw_peers(participants, MAX_HOLDERS - 1, f"{peer}/{monotonic_s()}") for peer in peers}
        return {peer: _notice(roster.round, held, [*holders, self._peer.me], wait_s) for peer, holders in asked.items()}
