"""Runs a follower's side of one attempt. Each of its four phases answers one message from the leader:

    form      send a *join*, the signed request to take part, and wait for the roster           `RosterClosed`
    reduce    start the all-reduce, and score the new base if the run has quality votes         `AskQuality`
    vote      recompute the state that the proposed outcome, the *value*, leads to, and vote    `Propose`
              (if the run tolerates faults, first endorse it, and wait for a quorum to do so    `EndorsementsAre`)
    commit    receive the record, which is the value with a quorum's votes, and store it        `Committed`

The leader may skip any of the first three messages. For example, a peer that joins late gets no roster. The stream to
the leader, and the decision to give up on it, are in `leader_connection.py`.
"""

import asyncio
from dataclasses import dataclass

from swarm import events
from swarm.chain.compact_entries import matches_join
from swarm.chain.endorsements import check_endorsed, read_justification
from swarm.chain.joins import read_join
from swarm.chain.records import VALUE_LEFT_OUT, Record, value_digest, with_roster
from swarm.chain.roster import Roster, read_roster
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError, RulesApartError
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.reduce.reduction import Reduction
from swarm.round.attempts.joining import make_signed_join
from swarm.round.attempts.leader_connection import LeaderConnection
from swarm.round.attempts.shared_steps import (
    Candidate,
    EarlyStep,
    begin_reduction,
    commit,
    endorse,
    reduce,
    verify_candidate,
    vote,
)
from swarm.round.context import Context
from swarm.round.monitoring.polling import ask_documents
from swarm.round.outcome import AttemptError, Committed, Offer, TrainerLink
from swarm.round.timing.deadlines import Phase


@dataclass(frozen=True)
class _TimedTask:
    """Work that runs in the background, and when it began."""

    task: asyncio.Task[None]
    began_s: float


class Follower:
    """The four phases of an attempt that another peer leads. A phase does nothing if the leader skips its message."""

    def __init__(self, ctx: Context, trainer: TrainerLink, ballot: wire.Ballot, offer: Offer | None) -> None:
        self._ctx = ctx
        self._trainer = trainer
        self._ballot = ballot
        self._offer = offer
        self._leader = LeaderConnection(ctx, ballot)
        self.has_voted = False

        # What the phases produce. Each stays None if the leader skips the message that leads to it.
        self._roster: Roster | None = None
        self._signed_roster: wire.Sealed | None = None
        self._reducing: _TimedTask | None = None
        self._early_step: EarlyStep | None = None
        """The outer step, which starts as soon as all results are here instead of waiting for the proposal."""
        self._scoring: _TimedTask | None = None
        self._candidate: Candidate | None = None
        """The proposed value, once this peer has verified it."""

    async def form(self) -> None:
        """Promise the ballot, join its leader, and wait for the roster."""
        ctx = self._ctx
        leader = self._ballot.leader
        if leader in ctx.attendance.unadmitted:
            raise AttemptError("the leader's passport has expired, is revoked, or of no member in force")

        # A voter's join is its Paxos promise, so the promise must be on disk before the join is signed.
        if ctx.is_voter and not await ctx.replica.acceptor.promise(ctx.round, self._ballot):
            raise AttemptError("this peer has promised a later attempt")
        await ctx.aggregator.measure_update(self._offer)
        self._join = make_signed_join(ctx, self._ballot, self._offer, self._trainer.held_out)
        await self._leader.open(wire.JoinRound(self._join, ctx.means.suspects.for_join))

        closed = await self._leader.receive_if(wire.RosterClosed)
        if closed is not None:
            self._roster = self._verify_roster(closed.roster)
            self._signed_roster = closed.roster
            ctx.open_round.finish_forming()
            ctx.open_round.note_roster(self._roster)

    async def reduce(self) -> None:
        """Start the all-reduce in the background, and score the new base on held-out data if the leader asks."""
        if self._roster is not None and self._roster.has_updates:
            await self._begin_reducing(self._roster)

        request = await self._leader.receive_if(wire.AskQuality)
        if request is not None:
            self._begin_scoring(request)

    async def vote(self) -> None:
        """Verify the leader's proposal by computing its state, and vote for it."""
        proposed = await self._leader.receive_if(wire.Propose)
        if proposed is None:
            return
        ctx = self._ctx
        encoded = self._read_proposal(proposed)
        ctx.open_round.finish_forming()

        # If a quorum has endorsed the value in an earlier attempt, it may be decided, and it is too late to object.
        justified_in = read_justification(proposed.justification, ctx.run, ctx.head.position, encoded, self._ballot)
        if justified_in is None:
            asked_s = monotonic_s() if self._scoring is None else self._scoring.began_s
            await ctx.quality.check_against_direct_votes(self._ballot, asked_s, encoded)
        await self._end_scoring()
        await self._await_results()
        if self._reducing is not None:
            self._reducing.task.cancel()  # the leader has every result, so the missing ones can be fetched by digest

        self._candidate = await verify_candidate(ctx, encoded, [self._ballot.leader], self._early_step)
        if ctx.is_voter:
            await ctx.aggregator.check_length(self._candidate.value, self._candidate.results, self._ballot, self._offer)
        endorsements: tuple[wire.Sealed, ...] = ()
        if ctx.is_voter and ctx.voter_set.faults:
            endorsements = await self._exchange_endorsements(self._candidate, justified_in)
            if not endorsements:
                return

        signed_vote = await vote(ctx, self._ballot, self._candidate, endorsements)
        if signed_vote is None:
            raise AttemptError("this peer has promised a later attempt")
        self.has_voted = True
        self._leader.expect_by("certificate", monotonic_s() + 2 * self._limit_s(Phase.VOTE))
        # A failed send is no error. A quorum may have voted without this peer, in which case the leader has closed the
        # stream, and its certificate is waiting to be read.
        await self._leader.try_send(wire.CastVote(signed_vote))

    async def _exchange_endorsements(
        self, candidate: Candidate, justified_in: wire.Ballot | None
    ) -> tuple[wire.Sealed, ...]:
        """Endorse the proposal, and return a quorum's endorsements, or none if the leader sends another message.

        A peer whose lock forbids it to endorse still waits, because the other voters may be a quorum without it.
        """
        ctx = self._ctx
        endorsement = await endorse(ctx, self._ballot, candidate, justified_in)
        self._leader.expect_by("certificate", monotonic_s() + 2 * self._limit_s(Phase.VOTE))
        if endorsement is not None:
            await self._leader.try_send(wire.CastEndorsement(endorsement))

        answer = await self._leader.receive_if(wire.EndorsementsAre)
        if answer is None:
            return ()
        check_endorsed(answer.endorsements, ctx.run, ctx.head.position, candidate.encoded, self._ballot)
        return answer.endorsements

    async def commit(self) -> Committed:
        """Receive the record from the leader, verify it and store it."""
        received = await self._leader.receive_record()
        if self._early_step is not None:
            self._early_step.cancel()  # it has already ended, unless no proposal came
        return await commit(self._ctx, self._restore_value(received), self._candidate, [self._ballot.leader])

    def explain(self, error: Exception) -> str:
        """Return the reason why this attempt has failed, and note what the error reveals about the leader."""
        ctx = self._ctx
        leader = self._ballot.leader
        if isinstance(error, StreamLostError):
            ctx.open_round.note_lost_leader(leader)
            if leader in str(error):  # How the stream ended does not tell these two cases apart.
                return f"the leader {leader} has given up the attempt, or is gone"
        elif isinstance(error, ProtocolError):
            if isinstance(error, RulesApartError):
                ctx.peer.in_background(ask_documents(ctx, leader))
            ctx.sink(events.FrameRefused(peer=leader, reason=str(error)))
        return str(error)

    def close(self) -> None:
        """Close the stream to the leader, and cancel this attempt's tasks."""
        self._leader.close()
        for work in (self._reducing, self._scoring):
            if work is not None:
                work.task.cancel()
        if self._early_step is not None:
            self._early_step.cancel()

    def _limit_s(self, phase: Phase) -> float:
        return self._ctx.limit_s(phase, self._ballot.attempt)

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

        # A volunteer's entry may be a compact one without its signature. Only this peer can tell if that was altered.
        own_entry = roster.participants[roster.index[ctx.me]]
        if own_entry.is_compact:
            _, as_joined = read_join(self._join, ctx.run)
            if not matches_join(own_entry, as_joined):
                raise ProtocolError("a roster in which this peer's entry differs from its join")

        now_unix_s = ctx.peer.wall_clock()
        for participant in roster.participants:
            if participant.expires_s <= now_unix_s:
                raise ProtocolError(f"a roster with {participant.peer}, whose passport has expired")
        ctx.check_admitted(roster)
        return roster

    def _read_proposal(self, proposed: wire.Propose) -> bytes:
        """Return the whole encoded value of a proposal.

        Raises:
            ProtocolError: This attempt's leader has not signed that very value for this round and ballot.
        """
        ctx = self._ctx
        encoded = proposed.value
        if self._signed_roster is not None:  # the leader leaves out the roster for followers that have it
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
        join_times = self._leader.join_times
        ctx.deadlines.observe(Phase.JOIN, join_times.spread_s(len(roster.participants), now_s))

        reduction = await begin_reduction(ctx, roster, self._offer, form_s=now_s - join_times.own_join_s)
        # Allow for two reductions, because an owner may fail at its deadline, and its successor then starts anew.
        reducing_s = 2 * reduction.limit_s + reduction.recovery_s
        self._leader.expect_by("proposal", now_s + reducing_s + self._limit_s(Phase.VOTE))
        self._reducing = _TimedTask(asyncio.create_task(_reduce_or_report(ctx, reduction)), now_s)
        self._early_step = EarlyStep(ctx.replica, reduction, self._reducing.task)

    async def _await_results(self) -> None:
        """Wait for the last results, for at most as long as a reduction usually takes.

        Fetching them by digest instead would send them across a border twice.
        """
        if self._reducing is None:
            return
        usual_s = self._ctx.deadlines.median_s(Phase.REDUCE)
        if usual_s == 0:  # no reduction has been timed yet, so go by this one
            usual_s = monotonic_s() - self._reducing.began_s
        await asyncio.wait([self._reducing.task], timeout=usual_s)

    def _begin_scoring(self, request: wire.AskQuality) -> None:
        """Start scoring the new base. This runs in the background, because the leader's proposal may arrive first."""
        now_s = monotonic_s()
        self._ctx.quality.direct_votes.note_request(self._ctx.round, request)
        self._leader.expect_by("proposal", now_s + 2 * self._limit_s(Phase.SCORE) + self._limit_s(Phase.VOTE))
        self._scoring = _TimedTask(asyncio.create_task(self._send_quality_vote(request)), now_s)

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
        await self._leader.try_send(answer.frame, answer.permit)

    async def _end_scoring(self) -> None:
        """Stop scoring, because the proposal has arrived and a score would come too late."""
        if self._scoring is None:
            return
        self._ctx.deadlines.observe(Phase.SCORE, monotonic_s() - self._scoring.began_s)
        task = self._scoring.task
        if task.done():
            task.result()  # raises the task's error, if it had one
        task.cancel()
        await asyncio.wait([task])


async def _reduce_or_report(ctx: Context, reduction: Reduction) -> None:
    """Run a follower's reduction. A failure is only reported, because the results can still be fetched by digest."""
    try:
        await reduce(ctx, reduction)
    except (StreamLostError, ProtocolError) as error:
        ctx.sink(events.PeerLost(round=reduction.roster.round, peer=ctx.me, role="member", reason=str(error)))
