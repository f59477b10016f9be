"""Runs a follower's side of one attempt: join the leader, reduce, vote on its proposal, and receive the certificate.

One stream to the leader carries the whole attempt, so a follower notices a dead leader at once, and a silent one after
a few missed heartbeats. The leader sends `RosterClosed`, `AskQuality`, `Propose` and `Committed` in that order, but may
skip any of the first three. For example, a peer that joins late gets no roster.

A leader that is alive but stuck is given up at `_until_s`, which each phase sets anew and each heartbeat checks.
"""

import asyncio
from contextlib import suppress
from typing import TypeVar

from swarm import events
from swarm.chain.compact_entries import matches_join
from swarm.chain.joins import read_join
from swarm.chain.records import VALUE_LEFT_OUT, Record, value_digest, with_roster
from swarm.chain.roster import Roster, read_roster
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError, RulesApartError
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.transport import StreamLostError
from swarm.reduce.reduction import Reduction
from swarm.round.context import Context
from swarm.round.deadlines import Phase
from swarm.round.due import update_grace_s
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
"""A leader counts as dead after this many missed heartbeats."""
_HEARTBEATS_MISSED_SCALED = 30
"""The same limit if deadlines scale with the model's size, so that rounds may be long. Heartbeats share a link with the
updates there, and a new attempt would have to send all updates again."""


class Follower:
    """The four phases of an attempt that another peer leads. A phase does nothing if the leader skips its message."""

    def __init__(self, ctx: Context, trainer: TrainerLink, ballot: wire.Ballot, offer: Offer | None) -> None:
        self._ctx = ctx
        self._trainer = trainer
        self._ballot = ballot
        self._offer = offer
        self.has_voted = False

        self._stream: AuditedStream | None = None
        self._next_frame: wire.LeaderFrame | None = None
        """A message from the leader that no phase has taken yet."""
        self._roster: Roster | None = None
        self._signed_roster: wire.Sealed | None = None
        self._reducing: asyncio.Task[None] | None = None
        self._reducing_since_s = 0.0
        self._early_step: EarlyStep | None = None
        """The outer step, which starts as soon as all results are here instead of waiting for the proposal."""
        self._scoring: asyncio.Task[None] | None = None
        self._scoring_since_s: float | None = None
        self._candidate: Candidate | None = None

        deadlines = ctx.run.charter.deadlines
        heartbeats = _HEARTBEATS_MISSED_SCALED if deadlines.are_scaled else _HEARTBEATS_MISSED
        self._silence_s = max(deadlines.floor_s, heartbeats * HEARTBEAT_S, _HEARTBEATS_MISSED * ctx.run.min_heartbeat_s)
        # How long to wait for the roster. A leader takes at most the longest join deadline before it begins, and as
        # long again for its quorum. A follower that left sooner would also be too early for the next leader.
        self._patience_s = 2 * ctx.ceiling_s(Phase.JOIN) + self._silence_s + 3 * update_grace_s(ctx.run)
        self._until_s = 0.0
        """When this peer gives up on a leader that sends nothing but heartbeats."""

        self._joined_s = 0.0
        self._joined_peers = 1
        """How many peers have joined the leader, according to its heartbeats."""
        self._last_join_s = 0.0
        self._early_s = 0.0
        """Until this time, too many peers were still at their inner steps for the attempt to succeed."""

    async def form(self) -> None:
        """Promise the ballot, join its leader, and wait for the roster."""
        ctx = self._ctx
        leader = self._ballot.leader
        if leader in ctx.attendance.unadmitted:
            raise AttemptError("the leader's passport has expired, is revoked, or of no member in force")
        if leader in ctx.attendance.outdated():
            raise AttemptError("the leader has yet to upgrade")

        # A voter's join is its Paxos promise, so the promise must be on disk before the join is signed.
        if ctx.is_voter and not await ctx.replica.acceptor.promise(ctx.round, self._ballot):
            raise AttemptError("this peer has promised a later attempt")
        await ctx.aggregator.measure_for_secure_sum(
            self._offer
        )  # measures the update's norm, which a join to a secure sum depends on
        self._join = make_signed_join(ctx, self._ballot, self._offer, self._trainer.held_out)

        request = wire.JoinRound(self._join, ctx.means.suspects.for_join)
        try:
            self._stream = await ctx.peer.caller.open(leader, request, SHORT_CALL_S)
        except StreamLostError as error:
            raise AttemptError(f"the leader cannot be reached: {error}") from None
        self._joined_s = monotonic_s()
        self._early_s = self._joined_s
        self._last_join_s = self._joined_s
        self._until_s = self._joined_s + self._patience_s

        closed = await self._take_frame(wire.RosterClosed)
        if closed is not None:
            self._roster = self._verify_roster(closed.roster)
            self._signed_roster = closed.roster
            ctx.open_round.finish_forming()
            ctx.open_round.note_roster(self._roster)

    async def reduce(self) -> None:
        """Start the all-reduce in the background, and score the new base on held-out data if the leader asks."""
        if self._roster is not None and self._roster.has_updates:
            await self._begin_reducing(self._roster)

        request = await self._take_frame(wire.AskQuality)
        if request is None:
            return
        ctx = self._ctx
        attempt = self._ballot.attempt
        self._scoring_since_s = monotonic_s()
        ctx.quality.direct_votes.note_request(ctx.round, request)
        self._until_s = self._scoring_since_s + 2 * ctx.limit_s(Phase.SCORE, attempt) + ctx.limit_s(Phase.VOTE, attempt)
        # Score in the background, because the leader's proposal may arrive first.
        self._scoring = asyncio.create_task(self._send_quality_vote(request))

    async def vote(self) -> None:
        """Verify the leader's proposal by computing its state, and vote for it."""
        proposed = await self._take_frame(wire.Propose)
        if proposed is None:
            return
        ctx = self._ctx
        encoded = self._read_proposal(proposed)
        ctx.open_round.finish_forming()

        asked_s = monotonic_s() if self._scoring_since_s is None else self._scoring_since_s
        await ctx.quality.check_against_direct_votes(self._ballot, asked_s, encoded)
        await self._end_scoring()
        await self._await_results()
        if self._reducing is not None:
            self._reducing.cancel()  # the leader has every result, so the missing ones can be fetched by digest

        self._candidate = await verify_candidate(ctx, encoded, [self._ballot.leader], self._early_step)
        signed_vote = await vote(ctx, self._ballot, self._candidate)
        if signed_vote is None:
            raise AttemptError("this peer has promised a later attempt")
        self.has_voted = True
        self._until_s = monotonic_s() + 2 * ctx.limit_s(Phase.VOTE, self._ballot.attempt)
        # A failed send is no error. A quorum may have voted without this peer, in which case the leader has closed the
        # stream, and its certificate is waiting to be read.
        await self._try_send(wire.CastVote(signed_vote))

    async def commit(self) -> Committed:
        """Receive the record from the leader, verify it and store it."""
        committed = await self._take_frame(wire.Committed)
        if committed is None:
            raise ProtocolError(f"a second {type(self._next_frame).__name__} in one attempt, or one out of order")
        if self._early_step is not None:
            self._early_step.cancel()  # it has already ended, unless no proposal came
        record = self._restore_value(committed.record)
        return await commit(self._ctx, record, self._candidate, [self._ballot.leader])

    def explain(self, error: Exception) -> str:
        """Return the reason why this attempt has failed, and note what the error reveals about the leader."""
        ctx = self._ctx
        leader = self._ballot.leader
        if isinstance(error, StreamLostError):
            ctx.open_round.note_lost_leader(leader)
        elif isinstance(error, ProtocolError):
            if isinstance(error, RulesApartError):
                ctx.peer.in_background(ask_documents(ctx, leader))
            ctx.sink(events.FrameRefused(peer=leader, reason=str(error)))
        return str(error)

    def close(self) -> None:
        """Close the stream to the leader, and cancel this attempt's tasks."""
        if self._stream is not None:
            self._stream.close()
        for task in (self._reducing, self._scoring, self._early_step):
            if task is not None:
                task.cancel()

    # --- the stream to the leader -------------------------------------------------------------------------------------

    async def _take_frame(self, kind: type[F]) -> F | None:
        """Return the leader's next message if it is of this kind. Otherwise leave it for a later phase."""
        while self._next_frame is None:
            self._next_frame = await self._receive()
        frame = self._next_frame
        if not isinstance(frame, kind):
            return None
        self._next_frame = None
        return frame

    async def _receive(self) -> wire.LeaderFrame | None:
        """Receive one message from the leader. Return it if it belongs to a phase, and None if it is handled here.

        Raises:
            AttemptError: The leader is silent, refuses this peer, or is in another term or under other rules.
        """
        ctx = self._ctx
        assert self._stream is not None
        try:
            async with asyncio.timeout(self._silence_s):
                frame = await self._stream.receive(wire.LeaderFrame, wire.MAX_CONTROL_BYTES)
        except TimeoutError:
            raise AttemptError(f"the leader was silent for {self._silence_s:.1f} s") from None

        # In a large group, long messages travel along a tree of followers (see `broadcast.py`).
        ctx.broadcast.pass_on(frame)
        if isinstance(frame, wire.FetchFrom):
            frame = await ctx.broadcast.fetch_frame(frame)
            if frame is None:
                raise AttemptError("no peer has passed on the leader's frame")

        match frame:
            case wire.Waiting(joined):
                self._on_heartbeat(joined)
            case wire.RestartsAre(documents):
                ctx.replica.receive_restarts(documents)
                raise AttemptError("the leader is in a later term")
            case wire.DocumentsAre(documents):
                if not receive_documents(ctx, documents):  # otherwise the attempt begins again under the new rules
                    raise AttemptError("the leader follows other rules")
            case wire.Refusal(code, reason):
                if code == "ahead":
                    ctx.inbox.note_peer_ahead(ctx.round)
                elif code == NOT_NEEDED:
                    postpone_record(ctx)
                raise AttemptError(f"the leader refused: {reason}")
            case _:
                return frame
        return None

    def _on_heartbeat(self, joined_peers: int) -> None:
        """Note how many peers have joined, and give up on a leader that is alive but makes no progress."""
        ctx = self._ctx
        if joined_peers > self._joined_peers:
            self._joined_peers = joined_peers
            self._last_join_s = monotonic_s()

        # While the round needs peers that are still training, any other leader would have to wait too.
        absent = (ctx.attendance.unannounced_voters() | ctx.attendance.excluded_peers()) - {self._ballot.leader}
        if ctx.open_round.is_forming and ctx.due.needs_training(absent):
            self._until_s = monotonic_s() + self._patience_s
            # Once most voters have joined, this peer is no longer early, whatever they still announce.
            if joined_peers <= len(ctx.voter_set.peers) // 2:
                self._early_s = monotonic_s()

        if monotonic_s() > self._until_s:
            raise AttemptError(f"the leader is alive, but no {self._awaited_message()} came from it in time")

    def _awaited_message(self) -> str:
        if self._ctx.open_round.is_forming:
            return "roster"
        return "certificate" if self.has_voted else "proposal"

    async def _try_send(self, frame: wire.Frame, permit: Permit | None = None) -> None:
        assert self._stream is not None
        with suppress(StreamLostError):
            await self._stream.send(frame, permit)

    # --- checking what the leader sends -------------------------------------------------------------------------------

    def _verify_roster(self, signed_roster: wire.Sealed) -> Roster:
        """Decode the leader's roster, and check that this peer may reduce under it.

        Raises:
            ProtocolError: The roster is invalid, is for another attempt, or misstates this peer.
        """
        ctx = self._ctx
        roster = read_roster(signed_roster, ctx.run, ctx.head.state_digest)
        if roster.round != ctx.round or roster.ballot != self._ballot or ctx.me not in roster.index:
            raise ProtocolError("a roster for another attempt, or without this peer")

        # A compact entry carries no signature, so only this peer can tell whether the leader has altered it.
        own_entry = roster.participants[roster.index[ctx.me]]
        if own_entry.is_compact:
            _, as_joined = read_join(self._join, ctx.run)
            if not matches_join(own_entry, as_joined):
                raise ProtocolError("a roster in which this peer's entry differs from its join")

        now_unix_s = ctx.peer.wall_clock()
        for participant in roster.participants:
            if participant.expires_s <= now_unix_s:
                raise ProtocolError(f"a roster with {participant.peer}, whose passport has expired")
        return roster

    def _read_proposal(self, proposed: wire.Propose) -> bytes:
        """Return the whole encoded value of a proposal.

        Raises:
            ProtocolError: This attempt's leader has not signed that very value for this round and ballot.
        """
        ctx = self._ctx
        encoded = proposed.value
        if self._signed_roster is not None:
            encoded = with_roster(encoded, self._signed_roster)

        proposal = wire.unseal(proposed.proposal, wire.Proposal)
        is_for_this_attempt = proposal.round == ctx.round and proposal.ballot == self._ballot
        if proposed.proposal.author != self._ballot.leader or not is_for_this_attempt:
            raise ProtocolError("a proposal that is not this attempt's leader's")
        if proposal.run_id != ctx.run.id or proposal.value_digest != value_digest(encoded):
            raise ProtocolError("a proposal whose value is another one")
        return encoded

    def _restore_value(self, record: bytes) -> bytes:
        """Return the whole record. If the leader has left out the value, it is the one that this peer voted for."""
        if wire.decode(record, Record).value != VALUE_LEFT_OUT:
            return record
        if self._candidate is None:
            raise ProtocolError("a certificate without its value, for which this peer has not voted")
        return wire.with_fields(record, value=self._candidate.encoded)

    # --- reducing and scoring -----------------------------------------------------------------------------------------

    async def _begin_reducing(self, roster: Roster) -> None:
        """Start the all-reduce, and the outer step that follows it, as background tasks."""
        ctx = self._ctx
        now_s = monotonic_s()
        # Observe the time from this peer's join to the last one. The leader's wait for peers that never came does not
        # count, nor does the time by which this peer came too early.
        last_join_s = now_s if len(roster.participants) > self._joined_peers else self._last_join_s
        ctx.deadlines.observe(Phase.JOIN, max(0.0, last_join_s - self._early_s))

        reduction = await begin_reduction(ctx, roster, self._offer, form_s=now_s - self._joined_s)
        # Allow for two reductions, because an owner may fail at its deadline, and its successor then starts anew.
        self._until_s = now_s + 2 * reduction.limit_s + ctx.limit_s(Phase.VOTE, self._ballot.attempt)
        self._reducing = asyncio.create_task(_reduce_or_report(ctx, reduction))
        self._early_step = EarlyStep(ctx.replica, reduction, self._reducing)
        self._reducing_since_s = now_s

    async def _await_results(self) -> None:
        """Wait for the last results, for at most as long as a reduction usually takes.

        Fetching them by digest instead would send them across a border twice.
        """
        if self._reducing is None:
            return
        usual_s = self._ctx.deadlines.median_s(Phase.REDUCE)
        if not usual_s:
            usual_s = monotonic_s() - self._reducing_since_s
        await asyncio.wait([self._reducing], timeout=usual_s)

    async def _send_quality_vote(self, request: wire.AskQuality) -> None:
        """Score the candidate base, and send the answer to the other voters and to the leader."""
        await self._await_results()

        # Missing results are fetched only once there is a proposal, so a peer that lacks any casts no quality vote.
        computed = None
        if self._early_step is not None:
            computed = await self._early_step.result_for(request.chunk_digests)
        if computed is not None and computed.successor.state_digest != request.candidate:
            computed = None

        answer = await self._ctx.quality.own_answer(computed, request.candidate, self._trainer.scorer)
        self._ctx.quality.send_to_voters(answer, self._ballot.leader)
        await self._try_send(answer.frame, answer.permit)

    async def _end_scoring(self) -> None:
        """Stop scoring, because the proposal has arrived and a score would come too late."""
        if self._scoring is None or self._scoring_since_s is None:
            return
        self._ctx.deadlines.observe(Phase.SCORE, monotonic_s() - self._scoring_since_s)
        if self._scoring.done():
            self._scoring.result()  # raises the task's error, if it had one
        self._scoring.cancel()
        await asyncio.wait([self._scoring])


async def _reduce_or_report(ctx: Context, reduction: Reduction) -> None:
    """Run a follower's reduction. A failure is only reported, because the results can still be fetched by digest."""
    try:
        await reduce(ctx, reduction)
    except (StreamLostError, ProtocolError) as error:
        ctx.sink(events.PeerLost(round=reduction.roster.round, peer=ctx.me, role="member", reason=str(error)))
