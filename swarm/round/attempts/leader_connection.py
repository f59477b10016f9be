"""Holds a follower's stream to its leader, and decides when to give up on that leader.

One stream carries the whole attempt. The follower opens it with its *join*, a signed request to take part, and the
leader sends heartbeats whenever it has nothing else to send. A leader can therefore fail in three ways:

    dead      the stream ends, which the follower notices at once
    silent    several heartbeats in a row are missing
    stuck     heartbeats keep coming, but the next message misses the deadline that the current phase has set
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.transport import StreamLostError
from swarm.reduce.deadline_factory import deadline_rule
from swarm.round.attempts.followers import HEARTBEAT_S
from swarm.round.context import Context
from swarm.round.local_peer import SHORT_CALL_S
from swarm.round.monitoring.polling import follow_leaders_documents
from swarm.round.outcome import AttemptError
from swarm.round.timing.deadlines import Phase
from swarm.round.timing.due import update_grace_s
from swarm.round.timing.empty_records import NOT_NEEDED, postpone_record
from swarm.sovereignty.permit import Permit

_HEARTBEATS_MISSED = 8
"""Where heartbeats are rare, a leader counts as silent after this many are missed."""


@dataclass
class JoinTimes:
    """When peers joined the attempt, as far as the leader's heartbeats show. The join deadline learns from this."""

    own_join_s: float = 0.0
    last_join_s: float = 0.0
    """When `peer_count` last rose."""
    too_early_until_s: float = 0.0
    """Until this time, too many peers were still at their inner steps for the attempt to succeed."""
    peer_count: int = 1

    def spread_s(self, roster_size: int, roster_s: float) -> float:
        """Return the time from this peer's join to the last one, given the roster's size and when it arrived.

        The leader's wait for peers that never came does not count, nor does the time by which this peer was too early.
        """
        has_unreported_joins = roster_size > self.peer_count
        last_join_s = roster_s if has_unreported_joins else self.last_join_s
        return max(0.0, last_join_s - self.too_early_until_s)


class LeaderConnection:
    """A follower's connection to the leader of one attempt."""

    def __init__(self, ctx: Context, ballot: wire.Ballot) -> None:
        self._ctx = ctx
        self._ballot = ballot
        self._leader = ballot.leader
        self._stream: AuditedStream | None = None
        self._next_frame: wire.LeaderFrame | None = None
        """A message from the leader that no phase has taken yet."""
        self.join_times = JoinTimes()

        heartbeats_s = deadline_rule(ctx.run).missed_heartbeats * HEARTBEAT_S
        rare_heartbeats_s = _HEARTBEATS_MISSED * ctx.run.min_heartbeat_s
        self._max_silence_s = max(ctx.run.charter.deadlines.floor_s, heartbeats_s, rare_heartbeats_s)
        # A leader takes at most the longest join deadline before it begins, and as long again for its quorum. A
        # follower that left sooner would also be too early for the next leader.
        self._roster_wait_s = 2 * ctx.ceiling_s(Phase.JOIN) + self._max_silence_s + 3 * update_grace_s(ctx.run)
        self._deadline_s = 0.0
        """When this peer gives up on a leader that sends nothing but heartbeats."""
        self._awaited = "proposal"
        """The message that is due by then, once the roster has come."""

    async def open(self, request: wire.JoinRound) -> None:
        """Send this peer's join on a new stream, and start the deadline for the roster."""
        try:
            self._stream = await self._ctx.peer.caller.open(self._leader, request, SHORT_CALL_S)
        except StreamLostError:
            raise AttemptError(f"the leader {self._leader} cannot be reached") from None
        now_s = monotonic_s()
        self.join_times = JoinTimes(own_join_s=now_s, last_join_s=now_s, too_early_until_s=now_s)
        self._deadline_s = now_s + self._roster_wait_s

    def expect_by(self, message: Literal["proposal", "certificate"], deadline_s: float) -> None:
        """Set the time by which the leader has to send this message."""
        self._awaited = message
        self._deadline_s = deadline_s

    async def receive_if[F: wire.Frame](self, kind: type[F]) -> F | None:
        """Wait for the leader's next message, and return it if it is of this kind. Otherwise keep it for a later call.

        Raises:
            AttemptError: The leader is silent or stuck, refuses this peer, or is in another term or under other rules.
        """
        while self._next_frame is None:
            frame = await self._read_frame()
            if not self._handle_control_frame(frame):
                self._next_frame = frame
        frame = self._next_frame
        if not isinstance(frame, kind):
            return None
        self._next_frame = None
        return frame

    async def receive_record(self) -> bytes:
        """Wait for the attempt's last message, and return its record. Any other message raises `ProtocolError`."""
        committed = await self.receive_if(wire.Committed)
        if committed is None:
            raise ProtocolError(f"a second {type(self._next_frame).__name__} in one attempt, or one out of order")
        return committed.record

    async def try_send(self, frame: wire.Frame, permit: Permit | None = None) -> None:
        """Send a message to the leader, unless the stream has ended."""
        assert self._stream is not None
        with suppress(StreamLostError):
            await self._stream.send(frame, permit)

    def close(self) -> None:
        """Close the stream, if it was opened."""
        if self._stream is not None:
            self._stream.close()

    async def _read_frame(self) -> wire.LeaderFrame:
        assert self._stream is not None
        try:
            async with asyncio.timeout(self._max_silence_s):
                frame = await self._stream.receive(wire.LeaderFrame, wire.MAX_CONTROL_BYTES)
        except TimeoutError:
            raise AttemptError(f"the leader was silent for {self._max_silence_s:.1f} s") from None

        # In a large group, long messages travel along a tree of followers (see `broadcast.py`).
        self._ctx.broadcast.pass_on(frame)
        if isinstance(frame, wire.FetchFrom):
            frame = await self._ctx.broadcast.fetch_frame(frame)
            if frame is None:
                raise AttemptError("no peer has passed on the leader's frame")
        return frame

    def _handle_control_frame(self, frame: wire.LeaderFrame) -> bool:
        """Act on a message that may come in any phase. Return False if the message is not of that kind."""
        ctx = self._ctx
        match frame:
            case wire.Waiting(joined):
                self._on_heartbeat(joined)
            case wire.RestartsAre(documents):
                ctx.replica.receive_restarts(documents)
                raise AttemptError("the leader is in a later term")
            case wire.DocumentsAre(documents):
                follow_leaders_documents(ctx, self._ballot, documents)
                raise AttemptError("the leader follows other rules")  # If this peer now does too, it joins again.
            case wire.Refusal(code, reason):
                if code == "ahead":
                    ctx.replica.note_claimed_head(self._leader, ctx.round)
                elif code == NOT_NEEDED:
                    postpone_record(ctx)
                raise AttemptError(f"the leader refused: {reason}")
            case _:
                return False
        return True

    def _on_heartbeat(self, joined_peers: int) -> None:
        """Note how many peers have joined, and give up on a leader that is alive but makes no progress."""
        ctx = self._ctx
        if joined_peers > self.join_times.peer_count:
            self.join_times.peer_count = joined_peers
            self.join_times.last_join_s = monotonic_s()

        # While the round needs peers that are still training, any other leader would have to wait too.
        absent = (ctx.attendance.unannounced_voters() | ctx.attendance.unadmitted) - {self._leader}
        if ctx.open_round.is_forming and ctx.due.needs_training(absent):
            self._deadline_s = monotonic_s() + self._roster_wait_s
            # Once most voters have joined, this peer is no longer early, whatever they still announce.
            if joined_peers <= len(ctx.voter_set.peers) // 2:
                self.join_times.too_early_until_s = monotonic_s()

        if monotonic_s() > self._deadline_s:
            awaited = "roster" if ctx.open_round.is_forming else self._awaited
            raise AttemptError(f"the leader is alive, but no {awaited} came from it in time")
