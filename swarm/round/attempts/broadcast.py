"""Distributes a leader's long messages to many peers along a tree.

A roster, a value and a record all grow with the number of peers, so one copy per peer would cost the leader quadratic
traffic. Instead it sends only a few copies. Every other peer gets a short *notice* (`wire.FetchFrom`) with the
message's digest and a list of *holders* to fetch it from. Because of the digest, those holders need not be trusted.

Only dialable peers can be asked, so they are the *forwarders*. They form a tree below the leader, and the other peers
are spread evenly over them. A follower that gets nothing from its parent asks some other forwarders, and the leader
last. Those others differ between followers, so the children of a bad forwarder do not all turn to the same peer.

*Leaves* are the followers that cannot be dialled. A peer's *service* counts the rounds in which it has helped.
"""

import hashlib
from collections import Counter
from collections.abc import Collection, Sequence

from swarm import events
from swarm.chain.committee import MAX_VOTERS, VOTERS
from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.rules import OPEN_MEMBER
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.tasks import all_of
from swarm.reduce.deadline_factory import deadline_rule
from swarm.round.attempts.followers import FollowerConnection
from swarm.round.attempts.frame_cache import CachedFrame, FrameCache
from swarm.round.local_peer import LocalPeer
from swarm.round.replica import Replica

FAN_OUT = 8
"""The number of forwarders below the leader, and below each forwarder."""
_FALLBACK_FORWARDERS = 3
_FALLBACK_ROOTS = 2
"""After its parent, a follower asks three of all forwarders, and then two of those directly below the leader."""
MAX_HOLDERS = 1 + _FALLBACK_FORWARDERS + _FALLBACK_ROOTS + 1
"""The longest list of holders: the parent, the fallbacks and the leader."""
MAX_DIRECT_COPIES = 16
"""Up to this many peers each get a copy from the leader. It also serves this many whose forwarders have all failed."""
SHORT_BYTES = 2048
"""A message up to this size costs little more than its notice."""
_LONGEST_WAIT_S = 60.0
_FORWARDED_FRAMES = wire.RosterClosed | wire.AskQuality | wire.Propose | wire.Committed


def holders_for(leader: PeerId, forwarders: Sequence[PeerId], leaves: Sequence[PeerId]) -> dict[PeerId, list[PeerId]]:
    """Lay out the tree, and return for each follower the holders to ask in order.

    Followers that are not in the result get the message directly from the leader.

    Args:
        forwarders: The dialable followers, with the most trusted first.
        leaves: The followers that cannot be dialled.
    """
    roots = forwarders[:FAN_OUT]
    holders: dict[PeerId, list[PeerId]] = {}

    def attach(peer: PeerId, parent: PeerId, fallbacks: Sequence[PeerId]) -> None:
        if parent != leader:
            others = (*draw_peers(fallbacks, _FALLBACK_FORWARDERS, peer), *draw_peers(roots, _FALLBACK_ROOTS, peer))
            holders[peer] = list(dict.fromkeys((parent, *others, leader)))

    # The first 8 forwarders are below the leader, the next 8 below forwarder 0, the next 8 below forwarder 1, and so
    # on. A forwarder asks only those before it, so that no two forwarders wait for each other.
    for position, peer in enumerate(forwarders[FAN_OUT:], FAN_OUT):
        attach(peer, forwarders[position // FAN_OUT - 1], forwarders[:position])

    parents = forwarders if len(roots) == FAN_OUT else [*forwarders, leader]
    for position, peer in enumerate(leaves):
        attach(peer, parents[position % len(parents)], forwarders)
    return holders


def draw_peers(peers: Sequence[PeerId], count: int, salt: str) -> list[PeerId]:
    """Draw up to `count` different peers, in a pseudo-random order that depends on `salt`."""
    remaining = list(peers)
    entropy = int.from_bytes(hashlib.sha256(f"{salt}/{count}".encode()).digest())
    chosen: list[PeerId] = []
    while remaining and len(chosen) < count:
        entropy, position = divmod(entropy, len(remaining))
        chosen.append(remaining.pop(position))
    return chosen


def are_many(peers: int) -> bool:
    """Return whether there are too many peers to send each its own copy of a long message."""
    return peers > MAX_DIRECT_COPIES


def is_long(data: bytes) -> bool:
    """Return whether a message is long enough to be worth a notice."""
    return len(data) > SHORT_BYTES


def _notice(round_number: int, cached: CachedFrame, holders: Sequence[PeerId], wait_s: float) -> wire.FetchFrom:
    return wire.FetchFrom(round_number, cached.digest, len(cached.data), tuple(holders), wait_s)


def _holder_wait_s(run: Run, sent_bytes: int) -> float:
    """Return how long a holder on the slowest link needs to send these bytes. One such wait misses no deadline."""
    return run.charter.deadlines.floor_s / 2 + 8 * sent_bytes / deadline_rule(run).slowest_bps


class Broadcast:
    """This peer's part in distributing long messages: as a leader, as a forwarder and as a recipient."""

    def __init__(self, peer: LocalPeer, replica: Replica) -> None:
        self._peer = peer
        self._replica = replica
        self.cache = FrameCache(peer.caller, peer.sink)

    # --- as a leader --------------------------------------------------------------------------------------------------

    def send_to_all(self, followers: Sequence[FollowerConnection], frame: wire.Frame) -> None:
        """Send a message to followers, along a tree if they are many and the message is long."""
        notices: dict[PeerId, wire.FetchFrom] = {}
        if are_many(len(followers)):
            data = wire.encode(frame)
            if is_long(data):
                notices = self._plan_tree(followers, data)
        for follower in followers:
            follower.send(notices.get(follower.peer, frame))

    def _plan_tree(self, followers: Sequence[FollowerConnection], data: bytes) -> dict[PeerId, wire.FetchFrom]:
        """Cache a message, and return a notice for each follower that does not get it directly."""
        cached = self.cache.put(data)
        cached.max_copies = MAX_DIRECT_COPIES
        committee = self._committee()
        round_number = self._replica.round

        # Rotate the leaves, so that a bad forwarder delays different peers in each round.
        undialable = [follower.peer for follower in followers if not follower.participant.dialable]
        leaves = [peer for peer in undialable if peer not in committee]
        rotation = round_number % max(1, len(leaves))
        leaves = leaves[rotation:] + leaves[:rotation]
        holders = holders_for(self._peer.me, self._rank_forwarders(followers, committee), leaves)

        children_by_parent = Counter(asked[0] for asked in holders.values())
        max_children = max(children_by_parent.values(), default=0)
        wait_s = _holder_wait_s(self._replica.run, max_children * len(data))
        return {peer: _notice(round_number, cached, holders[peer], wait_s) for peer in holders.keys() - committee}

    def _committee(self) -> frozenset[PeerId]:
        """Return the voters if they are few. They get every message directly, so no stranger can delay a vote."""
        max_voters = MAX_VOTERS if self._replica.run.charter.quorum.spread else VOTERS
        voters = self._replica.voter_set.peers
        return voters if len(voters) <= max_voters else frozenset()

    def _rank_forwarders(self, followers: Sequence[FollowerConnection], committee: frozenset[PeerId]) -> list[PeerId]:
        """Return the dialable followers, most trusted first: voters, then members' peers, then by longest service."""
        service = dict(self._replica.voter_set.origin.service)

        def rank(participant: Participant) -> tuple[bool, bool, int]:
            is_volunteer = participant.member == OPEN_MEMBER
            return participant.peer not in committee, is_volunteer, -service.get(participant.peer, 0)

        dialable = [follower.participant for follower in followers if follower.participant.dialable]
        return [participant.peer for participant in sorted(dialable, key=rank)]

    def send_record(
        self, record: bytes, roster: Roster, followers: Sequence[FollowerConnection], unconnected: Sequence[PeerId]
    ) -> None:
        """Send a new record to the followers that lack its value, and push it to peers that have not joined."""
        committed = wire.Committed(record)
        pushed = wire.PushRecord(record)
        notices: dict[PeerId, wire.FetchFrom] = {}
        if are_many(len(followers) + len(unconnected)):
            recipients = {*(follower.peer for follower in followers), *unconnected}
            referred = recipients - self._committee() - self._replica.voter_set.witnesses
            cached = self.cache.put(wire.encode(committed))
            notices = self._refer_to_roster(cached, roster, referred)
            cached.max_copies = MAX_DIRECT_COPIES
        for follower in followers:
            follower.send(notices.get(follower.peer, committed))

        async def push() -> None:
            await all_of(*(self._peer.push([peer], notices.get(peer, pushed)) for peer in unconnected))

        self._peer.in_background(push())

    def _refer_to_roster(
        self, cached: CachedFrame, roster: Roster, peers: Collection[PeerId]
    ) -> dict[PeerId, wire.FetchFrom]:
        """Return notices that refer `peers` to the dialable participants of a record's roster."""
        me = self._peer.me
        holders = [entry.peer for entry in roster.participants if entry.dialable and entry.peer != me]
        if not holders:
            return {}

        # A participant serves the record only once it has computed the record's state, which takes one pass.
        run = self._replica.run
        copies_per_holder = 1 + len(peers) // len(holders)
        wait_s = _holder_wait_s(run, len(cached.data) * copies_per_holder) + run.state_pass_s

        notices: dict[PeerId, wire.FetchFrom] = {}
        for peer in peers:
            chosen = draw_peers(holders, MAX_HOLDERS - 1, f"{peer}/{monotonic_s()}")
            notices[peer] = _notice(roster.round, cached, [*chosen, me], wait_s)
        return notices

    # --- as a forwarder -----------------------------------------------------------------------------------------------

    def pass_on(self, frame: wire.Frame) -> None:
        """Cache a leader's message for the peers that will ask this one for it."""
        if self._peer.is_dialable and isinstance(frame, _FORWARDED_FRAMES):
            self.cache.put(wire.encode(frame))

    async def serve_frame(self, stream: AuditedStream, request: wire.GetPassed) -> None:
        """Answer another peer's request for a cached message."""
        await self.cache.serve(stream, request.digest, _LONGEST_WAIT_S + self._replica.run.state_pass_s)

    def last_record_for(self, peer: PeerId) -> wire.Committed | wire.FetchFrom | None:
        """Return the head's record for the first few peers that ask, and a notice for later ones.

        The result is None if this peer does not have the record.
        """
        record = self._replica.store.load_record(self._replica.head.round)
        if record is None:
            return None
        committed = wire.Committed(record)
        cached = self.cache.put(wire.encode(committed))
        if len(cached.recipients | {peer}) <= MAX_DIRECT_COPIES:
            cached.recipients.add(peer)
            return committed

        last = self._replica.archive.committed(self._replica.head.round)
        if last is None:
            return committed
        return self._refer_to_roster(cached, last.roster, [peer]).get(peer, committed)

    def is_chosen_by_lot(self) -> bool:
        """Draw lots for a task that all peers could do but a few suffice for. Return whether this peer should do it."""
        me = self._peer.me
        peers = sorted({me, *self._peer.announced(), *dict(self._replica.voter_set.origin.service)})
        return (
            me in self._committee()
            or len(peers) <= MAX_DIRECT_COPIES
            or me in draw_peers(peers, MAX_DIRECT_COPIES, f"{me}/{monotonic_s()}")
        )

    # --- as a recipient -----------------------------------------------------------------------------------------------

    async def fetch_frame(self, notice: wire.FetchFrom) -> wire.LeaderFrame | None:
        """Fetch the message that a notice names. Return None if no holder supplies it.

        Raises:
            ProtocolError: The notice exceeds the limits, or names bytes that are no leader's message.
        """
        is_in_range = 0 < notice.size <= wire.MAX_CONTROL_BYTES and notice.wait_s > 0
        if not is_in_range or len(notice.holders) > MAX_HOLDERS:
            raise ProtocolError("a notice of a frame beyond the limits")
        holders = [peer for peer in notice.holders if peer != self._peer.me]
        data = await self.cache.fetch(notice.digest, notice.size, holders, min(notice.wait_s, _LONGEST_WAIT_S))
        return None if data is None else wire.decode(data, _FORWARDED_FRAMES)

    async def fetch_record(self, sender: PeerId, notice: wire.FetchFrom) -> None:
        """Fetch the open round's record into the inbox. If no holder supplies it, start a catch-up instead."""
        if notice.round != self._replica.round:
            return
        try:
            frame = await self.fetch_frame(notice)
            if isinstance(frame, wire.Committed):
                self._replica.receive_record(frame.record)
            elif notice.round == self._replica.round:  # the head may have moved during the fetch
                self._replica.note_claimed_head(sender, notice.round)
        except ProtocolError as error:
            self._peer.sink(events.FrameRefused(peer=sender, reason=str(error)))
