"""A follower's side of one attempt: join the leader, reduce, vote on what it proposes, take the certificate.

One stream carries all of it. So a follower notices a dead leader at once, and a silent one after a few heartbeats.
"""

import asyncio
from contextlib import suppress
from typing import TypeVar

from swarm import events
from swarm.chain.participant import matches_join
from swarm.chain.records import VALUE_LEFT_OUT, Record, value_digest, with_roster
from swarm.chain.roster import Roster, read_join, read_roster
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError, RulesApartError
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.transport import StreamLostError
from swarm.reduce.reduction import Reduction
from swarm.round.context import Context
from swarm.round.deadlines import Phase
from swarm.round.due import grace_s
from swarm.round.followers import HEARTBEAT_S
from swarm.round.handover import NOT_NEEDED, postpone_record
from swarm.round.joining import make_signed_join
from swarm.round.local_peer import SHORT_CALL_S
from swarm.round.outcome import AttemptError, Committed, Offer, TrainerLink
from swarm.round.polling import ask_documents, receive_documents
from swarm.round.shared_steps import Candidate, EarlyStep, begin_reduction, commit, reduce, verify_candidate, vote
from swarm.sovereignty.permit import Permit

F = TypeVar("F", bound=wire.Frame)
_HEARTBEATS_MISSED = 8
_HEARTBEATS_MISSED_SIZED = 30
"""The same where rounds may be long: heartbeats share a link with parts, and a new attempt sends all parts again."""


class Follower:
    """The phases of an attempt that another peer leads. A peer that joins late gets only the later ones."""

    def __init__(self, ctx: Context, trainer: TrainerLink, ballot: wire.Ballot, offer: Offer | None) -> None:
        self._ctx = ctx
        self._trainer = trainer
        self._ballot = ballot
        self._offer = offer
        self._stream: AuditedStream | None = None
        self._frame: wire.LeaderFrame | None = None
        """The leader's next frame, which no phase has taken yet."""
        self._reducing: asyncio.Task[None] | None = None
        self._reducing_since_s = 0.0
        self._scoring: asyncio.Task[None] | None = None
        self._asked_s: float | None = None
        self._early_step: EarlyStep | None = None
        self._roster: tuple[Roster, wire.Sealed] | None = None
        """The roster that this attempt's leader has closed."""
        self._held: Candidate | None = None
        self.has_voted = False
        rule = ctx.run.charter.deadlines
        missed = _HEARTBEATS_MISSED_SIZED if rule.are_scaled else _HEARTBEATS_MISSED
        self._silence_s = max(rule.floor_s, missed * HEARTBEAT_S, _HEARTBEATS_MISSED * ctx.run.beat_s)
        # A leader waits at most a ceiling before it begins, and another one for its quorum. A follower that left
        # earlier would also be too early for the next leader.
        self._patience_s = 2 * ctx.ceiling_s(Phase.JOIN) + self._silence_s + 3 * grace_s(ctx.run)
        self._joined_s = self._until_s = self._last_join_s = 0.0
        self._early_s = 0.0
        """Until this time, too many peers were at their inner steps for this attempt to succeed."""
        self._joined = 1

    async def form(self) -> None:
        """Promises the ballot, joins its leader, and waits for the roster."""
        ctx, leader = self._ctx, self._ballot.leader
        if leader in ctx.attendance.unadmitted:
            raise AttemptError("the leader's passport has expired, is revoked, or of no member in force")
        if leader in ctx.attendance.outdated():
            raise AttemptError("the leader has yet to upgrade")
        if ctx.is_voter and not await ctx.replica.acceptor.promise(ctx.round, self._ballot):
            raise AttemptError("this peer has promised a later attempt")
        await ctx.aggregator.weigh(self._offer)
        self._join = make_signed_join(ctx, self._ballot, self._offer, self._trainer.held_out)
        request = wire.JoinRound(self._join, ctx.means.suspects.for_join)
        try:
            self._stream = await ctx.peer.caller.open(leader, request, SHORT_CALL_S)
        except StreamLostError as error:
            raise AttemptError(f"the leader cannot be reached: {error}") from None
        self._joined_s = self._early_s = self._last_join_s = monotonic_s()
        self._until_s = self._joined_s + self._patience_s
        if (closed := await self._take(wire.RosterClosed)) is not None:
            self._roster = self._checked(closed.roster), closed.roster

    async def reduce(self) -> None:
        """Runs the all-reduce beside the leader's stream, and scores the candidate base if the leader asks."""
        if self._roster is not None and self._roster[0].has_updates:
            await self._begin_reducing(self._roster[0])
        if (asked := await self._take(wire.AskQuality)) is not None:
            ctx, attempt = self._ctx, self._ballot.attempt
            self._asked_s = monotonic_s()
            ctx.quality.direct_votes.put(ctx.round, asked)
            self._until_s = self._asked_s + 2 * ctx.limit_s(Phase.SCORE, attempt) + ctx.limit_s(Phase.VOTE, attempt)
            self._scoring = asyncio.create_task(self._say_quality(asked))  # the leader's proposal does not wait for it

    async def vote(self) -> None:
        if (proposed := await self._take(wire.Propose)) is not None:
            await self._vote(proposed.proposal, proposed.value)

    async def commit(self) -> Committed:
        committed = await self._take(wire.Committed)
        if committed is None:
            raise ProtocolError(f"a second {type(self._frame).__name__} in one attempt, or one out of order")
        if self._early_step is not None:
            self._early_step.cancel()  # it has ended, unless no proposal came
        return await commit(self._ctx, self._completed(committed.record), self._held, [self._ballot.leader])

    def explain(self, error: Exception) -> str:
        """The reason why this attempt has failed. Notes what it says about the leader."""
        ctx, leader = self._ctx, self._ballot.leader
        if isinstance(error, StreamLostError):
            ctx.open_round.parted.add(leader)
        elif isinstance(error, ProtocolError):
            if isinstance(error, RulesApartError):
                ctx.peer.in_background(ask_documents(ctx, leader))
            ctx.sink(events.FrameRefused(peer=leader, reason=str(error)))
        return str(error)

    def close(self) -> None:
        if self._stream is not None:
            self._stream.close()
        for task in (self._reducing, self._scoring, self._early_step):
            if task is not None:
                task.cancel()

    async def _take(self, kind: type[F]) -> F | None:
        """The leader's next frame, if it is of this kind. Another kind is left for a later phase."""
        while self._frame is None:
            self._frame = await self._receive()
        if not isinstance(frame := self._frame, kind):
            return None
        self._frame = None
        return frame

    async def _receive(self) -> wire.LeaderFrame | None:
        """A frame that belongs to a phase; None after one that only keeps the attempt going. Raises AttemptError."""
        ctx = self._ctx
        assert self._stream is not None
        try:
            async with asyncio.timeout(self._silence_s):
                frame = await self._stream.receive(wire.LeaderFrame, wire.MAX_CONTROL_BYTES)
        except TimeoutError:
            raise AttemptError(f"the leader was silent for {self._silence_s:.1f} s") from None
        ctx.broadcast.pass_on(frame)
        if isinstance(frame, wire.FetchFrom) and (frame := await ctx.broadcast.fetched(frame)) is None:
            raise AttemptError("no peer has passed on the leader's frame")
        match frame:
            case wire.Waiting(joined):
                self._hear_heartbeat(joined)
            case wire.RestartsAre(documents):
                ctx.replica.receive_restarts(documents)
                raise AttemptError("the leader is in a later term")
            case wire.DocumentsAre(documents):
                if not receive_documents(ctx, documents):  # otherwise the attempt begins again under the new rules
                    raise AttemptError("the leader goes by other rules")
            case wire.Refusal(code, reason):
                if code == "ahead":
                    ctx.inbox.note_peer_ahead(ctx.round)
                elif code == NOT_NEEDED:
                    postpone_record(ctx)
                raise AttemptError(f"the leader refused: {reason}")
            case _:
                return frame
        return None

    def _hear_heartbeat(self, joined: int) -> None:
        if joined > self._joined:
            self._joined, self._last_join_s = joined, monotonic_s()
        gone = (self._ctx.attendance.unheard() | self._ctx.attendance.shunned()) - {self._ballot.leader}
        if self._ctx.open_round.is_forming and self._ctx.due.needs_training(gone):
            self._until_s = monotonic_s() + self._patience_s
            if joined <= len(self._ctx.voter_set.peers) // 2:  # whatever those guests still announce
                self._early_s = monotonic_s()
        if monotonic_s() > self._until_s:
            awaited = "roster" if self._ctx.open_round.is_forming else "certificate" if self.has_voted else "proposal"
            raise AttemptError(f"the leader lives and no {awaited} came from it in time")

    def _checked(self, sealed: wire.Sealed) -> Roster:
        """The leader's roster, in which this peer takes its seat. Raises ProtocolError."""
        ctx = self._ctx
        roster = read_roster(sealed, ctx.run, ctx.head.state_digest)
        if (roster.round, roster.ballot) != (ctx.round, self._ballot) or ctx.me not in roster.index:
            raise ProtocolError("a roster for another attempt, or without this peer")
        own = roster.participants[roster.index[ctx.me]]
        if own.is_compact and not matches_join(own, read_join(self._join, ctx.run)[1]):
            raise ProtocolError("a roster in which this peer's seat differs from its join")
        now_unix_s = ctx.peer.wall_clock()
        for participant in roster.participants:
            if participant.expires_s <= now_unix_s:
                raise ProtocolError(f"a roster with {participant.peer}, whose passport has expired")
        ctx.open_round.is_forming = False
        ctx.open_round.seated(roster)
        return roster

    async def _begin_reducing(self, roster: Roster) -> None:
        ctx, now_s = self._ctx, monotonic_s()
        # The time from this peer's join to the last one. The leader's wait for peers that never came does not count,
        # nor does the time by which this peer came too early.
        last_join_s = now_s if len(roster.participants) > self._joined else self._last_join_s
        ctx.deadlines.observe(Phase.JOIN, max(0.0, last_join_s - self._early_s))
        reduction = await begin_reduction(ctx, roster, self._offer, form_s=now_s - self._joined_s)
        # Twice, since an owner may fail at its deadline and its heir then reduces its chunks anew.
        self._until_s = now_s + 2 * reduction.limit_s + ctx.limit_s(Phase.VOTE, self._ballot.attempt)
        self._reducing = asyncio.create_task(_quiet_reduce(ctx, reduction))
        self._early_step = EarlyStep(ctx.replica, reduction, self._reducing)
        self._reducing_since_s = now_s

    async def _say_quality(self, asked: wire.AskQuality) -> None:
        await self._await_results()
        # Missing results are not fetched for scoring: they come by digest once there is a proposal.
        own = None if self._early_step is None else await self._early_step.on(asked.chunk_digests)
        is_same = own is not None and own.successor.state_digest == asked.candidate
        word = await self._ctx.quality.own_answer(own if is_same else None, asked.candidate, self._trainer.scorer)
        self._ctx.quality.spread(word, self._ballot.leader)
        await self._send(word.frame, word.permit)

    async def _end_scoring(self) -> None:
        """Stops scoring: there is a proposal, so a score would come too late."""
        if self._scoring is None or self._asked_s is None:
            return
        self._ctx.deadlines.observe(Phase.SCORE, monotonic_s() - self._asked_s)
        if self._scoring.done():
            self._scoring.result()
        self._scoring.cancel()
        await asyncio.wait([self._scoring])

    async def _await_results(self) -> None:
        """Waits for the last results: asking for them again would send them over the border twice.

        The wait is at most as long as a reduction usually takes.
        """
        if self._reducing is not None:
            usual_s = self._ctx.deadlines.usual_s(Phase.REDUCE) or monotonic_s() - self._reducing_since_s
            await asyncio.wait([self._reducing], timeout=usual_s)

    def _completed(self, record: bytes) -> bytes:
        """Puts the value back into a record that comes without one: it is the value that this peer has voted for."""
        brief = wire.decode(record, Record)
        if brief.value != VALUE_LEFT_OUT:
            return record
        if self._held is None:
            raise ProtocolError("a certificate without its value, for which this peer has not voted")
        return wire.with_fields(record, value=self._held.encoded)

    async def _vote(self, sealed: wire.Sealed, encoded: bytes) -> None:
        ctx = self._ctx
        if self._roster is not None:
            encoded = with_roster(encoded, self._roster[1])
        proposal = wire.unseal(sealed, wire.Proposal)
        if sealed.author != self._ballot.leader or (proposal.round, proposal.ballot) != (ctx.round, self._ballot):
            raise ProtocolError("a proposal that is not this attempt's leader's")
        if proposal.run_id != ctx.run.id or proposal.value_digest != value_digest(encoded):
            raise ProtocolError("a proposal whose value is another one")
        ctx.open_round.is_forming = False
        asked_s = monotonic_s() if self._asked_s is None else self._asked_s
        await ctx.quality.hear_members(self._ballot, asked_s, encoded)
        await self._end_scoring()
        await self._await_results()
        if self._reducing is not None:
            self._reducing.cancel()  # the leader holds every result: what is missing here comes by digest
        self._held = await verify_candidate(ctx, encoded, [self._ballot.leader], self._early_step)
        sealed_vote = await vote(ctx, self._ballot, self._held)
        if sealed_vote is None:
            raise AttemptError("this peer has promised a later attempt")
        self.has_voted = True
        self._until_s = monotonic_s() + 2 * ctx.limit_s(Phase.VOTE, self._ballot.attempt)
        # A quorum may have voted without this peer. Then the leader is gone, and its certificate waits to be read.
        await self._send(wire.CastVote(sealed_vote))

    async def _send(self, frame: wire.Frame, permit: Permit | None = None) -> None:
        assert self._stream is not None
        with suppress(StreamLostError):
            await self._stream.send(frame, permit)


async def _quiet_reduce(ctx: Context, reduction: Reduction) -> None:
    """Runs a follower's reduction. If it fails, the leader decides what follows; results can still come by digest."""
    try:
        await reduce(ctx, reduction)
    except (StreamLostError, ProtocolError) as error:
        ctx.sink(events.PeerLost(round=reduction.roster.round, peer=ctx.me, role="member", reason=str(error)))
