"""Runs the leader's side of one attempt, which is the proposer of Paxos.

    form      promise the ballot, and collect a quorum of promises, which arrive with the peers' joins    (phase 1)
    reduce    choose the value: one that voters report from an earlier ballot, or else a new one from an all-reduce
    vote      propose the value, and collect a quorum of votes, which form the certificate                (phase 2)
    commit    store the record, which is the value with its certificate, and send it to everybody

A *join* is a peer's signed request to take part, and a *follower* is a peer that has joined this leader. A *witness* is
a voter without a model, which only promises and votes. The *value* is the round's outcome: its roster, the digests of
its means, and the digest of the new state (`swarm.chain.records.Value`). The waiting in phase 1 is done by
`forming.py`, and that in phase 2 by `swarm.round.votes.vote_collection`.

A leader that finds earlier votes among its promises must propose the value of the highest one again, because that value
may already be decided. Only if there is no such vote may it make a value of its own.

If the run tolerates faulty members, a quorum must *endorse* the proposal before anybody votes for it. A value that is
proposed again comes with its earlier endorsements, its *justification* (`swarm.chain.endorsements`).

A plain "vote" is always one of Paxos. Some charters also ask for *quality votes*, in which the members score the new
model on their own data. Those are cast before the proposal, become part of the value, and can reject the new model.
"""

import asyncio
import math
from collections.abc import Set

import msgspec

from swarm.chain import records
from swarm.chain.committee import Service, service_after
from swarm.chain.joins import read_join
from swarm.chain.restarts import postponed_finish
from swarm.chain.roster import Roster, read_roster
from swarm.chain.voter_set import VoterSet, build_roster
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.reduce.silence import SilenceDetector
from swarm.round.attempts.followers import FollowerConnection, group_by_address
from swarm.round.attempts.forming import Forming
from swarm.round.attempts.joining import make_signed_join, vote_to_propose_again
from swarm.round.attempts.roster_choice import choose_followers
from swarm.round.attempts.shared_steps import (
    Candidate,
    begin_reduction,
    commit,
    endorse,
    reduce,
    save_results,
    verify_candidate,
    vote,
)
from swarm.round.context import Context
from swarm.round.monitoring.polling import check_own_choice
from swarm.round.outcome import AttemptError, Committed, ComputedState, Offer, TrainerLink
from swarm.round.timing.deadlines import Phase
from swarm.round.timing.empty_records import NOT_NEEDED, is_record_needed, postpone_record
from swarm.round.votes.vote_collection import VoteCollection
from swarm.storage.head import unchanged_successor

_NO_UPDATE = "nobody gave an update"


class Leader:
    """The four phases of an attempt that this peer leads. `round.take_part` calls them in order."""

    # Each phase leaves its outcome here for the next.
    _own_join: wire.Sealed
    _candidate: Candidate
    """The value to propose, with the state that it leads to."""
    _certificate: tuple[wire.Sealed, ...]

    def __init__(self, ctx: Context, trainer: TrainerLink, ballot: wire.Ballot, offer: Offer | None) -> None:
        self._ctx = ctx
        self._trainer = trainer
        self._ballot = ballot
        self._offer = offer
        self.has_voted = False

        self._forming = Forming(ctx, ballot, has_update=offer is not None)
        self._has_begun_forming = False
        self._have_roster: set[FollowerConnection] = set()
        """The followers that have received this attempt's roster, so that the proposal need not repeat it."""
        self._earlier_vote: wire.Accepted | None = None
        """The reported vote whose value this leader proposes again, if there is one."""
        self._voting: VoteCollection | None = None
        self._silence_watch: asyncio.Task[None] | None = None
        """Probes the followers that owe a vote, in runs whose deadlines are too long to wait out."""

    async def form(self) -> None:
        """Promise this ballot, and collect joins until a roster can be closed."""
        ctx = self._ctx
        acceptor = ctx.replica.acceptor
        if not ctx.peer.is_dialable:
            raise AttemptError("this peer cannot be dialled, so nobody can join it")

        # One ballot must never carry two values. If this peer promised the ballot before, for example before a crash,
        # it may have proposed a value without voting for it, and then it has no trace of that value.
        # Only this process can know that it has left the attempt before it had a roster.
        if acceptor.promised_in(ctx.round) == self._ballot and ctx.open_round.unclosed != self._ballot:
            raise AttemptError("this peer has led this attempt before")
        ctx.open_round.note_unclosed(self._ballot)
        if not await acceptor.promise(ctx.round, self._ballot):
            raise AttemptError("this peer has promised a later attempt")
        await check_own_choice(ctx)

        await ctx.aggregator.measure_update(self._offer)
        self._own_join = make_signed_join(ctx, self._ballot, self._offer, self._trainer.held_out)
        self._has_begun_forming = True
        await self._forming.run()
        ctx.open_round.note_unclosed(None)
        ctx.open_round.finish_forming()

    async def reduce(self) -> None:
        """Choose the value to vote on: the one that earlier votes force on this leader, or else a new one."""
        ctx = self._ctx
        follower_peers = [follower.peer for follower in self._forming.followers]
        present = {ctx.me, *follower_peers}
        witnesses = self._forming.promises.keys()
        votes = self._reported_votes()
        while True:
            earlier_vote = vote_to_propose_again(ctx.replica, self._ballot.attempt, votes, present, witnesses)
            if earlier_vote is None:
                self._candidate = await self._make_value()
                return

            reporters = {peer for peer, reported in votes.items() if reported.value == earlier_vote.value}
            candidate = await self._adopt_if_available(earlier_vote, reporters, follower_peers)
            if candidate is not None:
                self._candidate = candidate
                self._earlier_vote = earlier_vote
                return
            votes = {peer: reported for peer, reported in votes.items() if peer not in reporters}

    async def vote(self) -> None:
        """Propose the value, and collect the votes of a quorum."""
        ctx = self._ctx
        self._watch_for_silence()
        justification = () if self._earlier_vote is None else self._earlier_vote.endorsements
        voting = VoteCollection(
            ctx, self._ballot, self._candidate, justification, drops_silent_followers=self._silence_watch is not None
        )
        self._voting = voting

        endorsements: tuple[wire.Sealed, ...] = ()
        if ctx.voter_set.faults:
            endorsements = await self._propose_and_endorse(voting)
        elif self._earlier_vote is None:
            await self._propose_and_confirm(voting)

        own_vote = await vote(ctx, self._ballot, self._candidate, endorsements)
        if own_vote is None:
            raise AttemptError("this peer has promised a later attempt")
        self.has_voted = True

        # Without endorsements, an adopted value is proposed only now. So is a new one that had no follower before.
        is_proposal_sent = bool(voting.recipients or endorsements)
        if not is_proposal_sent:
            voting.send_proposal(self._have_roster)
        self._certificate = await voting.collect_votes(own_vote)

    async def commit(self) -> Committed:
        """Store the record, and send it to all followers, voters and announced peers."""
        assert self._voting is not None
        ctx = self._ctx
        voter_set = ctx.voter_set
        record = wire.encode(records.Record(self._candidate.encoded, self._certificate, voter_set.restarts))
        # `holders` are peers to fetch missing results from, and a leader already has those of its own candidate.
        outcome = await commit(ctx, record, self._candidate, holders=[])

        # Followers that were sent the proposal get the record without its value. That holds even for those that have
        # not answered yet, because the proposal is ahead of the record on their stream.
        brief_record = wire.encode(records.Record(records.VALUE_LEFT_OUT, self._certificate, voter_set.restarts))
        ctx.broadcast.send_to_all(self._voting.recipients, wire.Committed(brief_record))

        have_value = set(self._voting.recipients)
        lack_value = [follower for follower in self._forming.followers if follower not in have_value]
        connected = {ctx.me, *(follower.peer for follower in (*have_value, *lack_value))}
        unconnected = (voter_set.voters | ctx.peer.announced().keys()) - connected
        ctx.broadcast.send_record(record, self._voting.roster, lack_value, sorted(unconnected))
        return outcome

    def explain(self, error: Exception) -> str:
        """Return the reason why this attempt has failed."""
        return str(error)

    def close(self) -> None:
        """Cancel this attempt's tasks, and dismiss its followers."""
        self._forming.close()
        if self._voting is not None:
            self._voting.close()
        if self._silence_watch is not None:
            self._silence_watch.cancel()
        # Those that have joined under the leader's revised documents stay, since it begins this attempt again.
        begins_again = self._ctx.open_round.unclosed == self._ballot and self._ctx.has_other_documents(self._ballot)
        if self._has_begun_forming and not begins_again:
            for follower in self._forming.followers:
                follower.dismiss()

    # --- choosing the value -------------------------------------------------------------------------------------------

    def _reported_votes(self) -> dict[PeerId, wire.Accepted]:
        """Return the highest earlier vote of each voter that has promised this ballot."""
        ctx = self._ctx
        voters = ctx.voter_set.voters
        votes = {ctx.me: ctx.replica.acceptor.vote_to_report(ctx.round, ctx.voter_set)}
        for follower in self._forming.followers:
            # Only voters can have decided a value, so no other peer may force one on this leader.
            if follower.peer in voters:
                votes[follower.peer] = follower.join.accepted
        for witness, promise in self._forming.promises.items():
            votes[witness] = promise.accepted
        return {peer: accepted for peer, accepted in votes.items() if accepted is not None}

    async def _adopt_if_available(
        self, earlier_vote: wire.Accepted, reporters: Set[PeerId], follower_peers: list[PeerId]
    ) -> Candidate | None:
        """Adopt a value that these voters have voted for, or return None if they may all be faulty and withhold it.

        Giving up on it is safe, because the locks of honest voters protect a decided value from any leader.
        """
        ctx = self._ctx
        if ctx.me in reporters or ctx.voter_set.includes_honest(reporters):
            return await self._adopt_value(earlier_vote, follower_peers)
        try:
            async with asyncio.timeout(ctx.ceiling_s(Phase.JOIN)):
                return await self._adopt_value(earlier_vote, follower_peers)
        except StreamLostError, TimeoutError:
            return None

    async def _adopt_value(self, earlier_vote: wire.Accepted, follower_peers: list[PeerId]) -> Candidate:
        """Verify a value from an earlier ballot, so that this leader can propose it again.

        Raises:
            AttemptError: This peer objects to the value, for example because it omits some members' quality votes.
        """
        # `vote_to_propose_again` has already discarded such a value if the promises prove that it was not decided. So
        # this one may be decided, and a leader that objects can only give up. It must not propose another.
        # If the value is endorsed, a quorum has already had its chance to object.
        objection = self._ctx.quality.objection(self._ballot, earlier_vote.value)
        if objection is not None and not earlier_vote.endorsements:
            raise AttemptError(f"{objection}, and too few voters are present to show that it was not decided")
        return await verify_candidate(self._ctx, earlier_vote.value, follower_peers)

    async def _make_value(self) -> Candidate:
        """Close the roster and make a new value, by an all-reduce if the roster has any update."""
        ctx = self._ctx
        signed_roster = self._sign_roster()
        roster = read_roster(signed_roster, ctx.run, ctx.head.state_digest)
        ctx.check_admitted(roster)
        empty_value = self._empty_value(roster, signed_roster)
        if roster.has_updates:
            return await self._average_updates(roster, empty_value)

        if not is_record_needed(ctx, roster):
            postpone_record(ctx)
            for follower in self._forming.followers:
                follower.send(wire.Refusal(NOT_NEEDED, _NO_UPDATE))
            raise ProtocolError(_NO_UPDATE)

        self._send_roster(roster, signed_roster)
        encoded = records.pack_value(empty_value)
        return Candidate(encoded, records.value_digest(encoded), empty_value, (), unchanged_successor(ctx.head))

    def _sign_roster(self) -> wire.Sealed:
        """Return the signed roster of this leader and its current followers."""
        ctx = self._ctx
        followers = choose_followers(ctx, self._forming.followers)
        _, own_participant = read_join(self._own_join, ctx.run)
        joins = [(self._own_join, own_participant)]
        joins += [(follower.sealed, follower.participant) for follower in followers]

        address_groups = ()
        if ctx.run.charter.quorum.spread:
            hosts = {follower.peer: follower.host for follower in followers}
            own_announcement = ctx.peer.announced().get(ctx.me)
            own_addresses = own_announcement.addresses if own_announcement else ()
            address_groups = group_by_address(hosts, ctx.me, own_addresses)

        refused = ctx.means.suspects.for_roster  # the statements of owners that should get no chunks
        roster = build_roster(ctx.run, ctx.voter_set, ctx.round, self._ballot, joins, refused, address_groups)
        return ctx.peer.seal(roster)

    def _empty_value(self, roster: Roster, signed_roster: wire.Sealed) -> records.Value:
        """Return a value with this roster and no results, which leaves the state unchanged."""
        ctx = self._ctx
        service_so_far = ctx.voter_set.origin.service  # in how many rounds each peer has helped
        return records.Value(
            run_id=ctx.run.id,
            epoch=ctx.run.rules.epoch,  # the number of the amendment in force
            round=ctx.round,
            previous=ctx.head.record_digest,
            base_digest=ctx.head.state_digest,
            roster=signed_roster,
            weights=(),
            chunk_digests=(),
            contributors=(),
            state_digest=ctx.head.state_digest,
            documents=ctx.replica.attempt_documents,
            amended_in=ctx.head.rules.since,  # the last round whose record has such documents
            service=service_after(service_so_far, roster, ()),
            lengths=ctx.means.recorded_lengths(),  # the norms of recent means, which limit the next ones
            ranges=ctx.aggregator.current_ranges(),  # the clipping ranges of secure sums
            step=ctx.head.step_settings,  # the outer learning rate and momentum, if they adapt
            absent=ctx.voter_set.absent_from(ctx.run, roster),
            finish_from=postponed_finish(ctx.run, ctx.voter_set, ctx.replica.attempt_documents),
        )

    def _send_roster(self, roster: Roster, signed_roster: wire.Sealed) -> None:
        """Send the roster to the followers that are in it. Others have joined since it was closed."""
        self._ctx.open_round.note_roster(roster)
        listed = [follower for follower in self._forming.followers if follower.peer in roster.index]
        self._ctx.broadcast.send_to_all(listed, wire.RosterClosed(signed_roster))
        self._have_roster.update(listed)

    async def _average_updates(self, roster: Roster, empty_value: records.Value) -> Candidate:
        """Run the all-reduce, take the outer step, and fill `empty_value` with the outcome."""
        ctx = self._ctx
        reduction = await begin_reduction(ctx, roster, self._offer, form_s=monotonic_s() - self._forming.began_s)
        self._send_roster(roster, empty_value.roster)
        await reduce(ctx, reduction)
        if ctx.open_round.undelivered_in == self._ballot.attempt:
            raise AttemptError("most means are empty, because announced updates have not arrived or were left out")
        self._watch_for_silence()

        chunk_results = [reduction.results[chunk] for chunk in range(ctx.run.grid.chunks)]
        contributors = tuple(result.contributors for result in chunk_results)
        service = self._check_contributors(roster, contributors)

        # Take the outer step. `successor` is the state that it leads to.
        means = [result.data for result in chunk_results]
        digests = reduction.results.digests()
        await ctx.hardware.ensure_unflipped()  # checks the old state for bits that faulty memory has flipped
        run = ctx.replica.run_of(empty_value)  # the rules including the amendments that this value carries
        step_settings = ctx.replica.step_for(run, roster, contributors)
        successor = await ctx.replica.compute(run, means, roster.effective_peers(contributors), step_settings)

        # Quality votes may reject that state. The model then stays as it was, and the value states no new outer step.
        computed = ComputedState(digests, means, successor)
        quality = await ctx.quality.hold_quality_vote(roster, self._forming.followers, computed, self._trainer.scorer)
        final_step_settings = ctx.replica.step_for(run, roster, contributors, is_rejected=quality.is_rejected)
        ranges = empty_value.ranges
        if not quality.is_rejected:
            ranges = ctx.aggregator.next_ranges(run, quality.successor.ranges, contributors)
        value = msgspec.structs.replace(
            empty_value,
            chunk_digests=digests,
            contributors=contributors,
            state_digest=quality.successor.state_digest,
            candidate=quality.candidate,  # the digest of the state that the members have scored
            quality=quality.votes,
            is_rejected=quality.is_rejected,
            service=service,
            ranges=ranges,
            step=final_step_settings,
        )
        value = msgspec.structs.replace(value, lengths=await ctx.means.summary(value, roster, means))

        encoded = records.pack_value(value)
        results = () if quality.is_rejected else means
        await ctx.aggregator.check_length(value, results, self._ballot, self._offer)
        return Candidate(encoded, records.value_digest(encoded), value, results, quality.successor)

    def _check_contributors(self, roster: Roster, contributors: tuple[bytes, ...]) -> Service:
        """Check that a value with these contributors is worth proposing, and return the service that it must state.

        *Service* counts for each peer the rounds in which it has helped (`swarm.chain.committee`).

        Raises:
            ProtocolError: No update was counted, the means break the charter, or the next round would have no quorum.
        """
        ctx = self._ctx
        if not any(any(bitmap) for bitmap in contributors):
            raise ProtocolError(_NO_UPDATE)
        records.check_contributors(ctx.run, roster, contributors)
        ctx.aggregator.check_counted(ctx.run, roster, contributors)

        # A committed roster determines the next voters. If too few of them are still here, the run would be stuck, so
        # the attempt fails and a new roster is formed. A peer is here while its stream is open, even without an update.
        service = service_after(ctx.voter_set.origin.service, roster, contributors)
        present = {ctx.me, *(follower.peer for follower in self._forming.followers)}
        next_voters = VoterSet.after(
            ctx.run, roster, ctx.voter_set, service, ctx.voter_set.absent_from(ctx.run, roster)
        )
        if not next_voters.rule.may_continue(present | self._forming.promises.keys()):
            raise ProtocolError("too many peers of this roster were lost for the next round to have a quorum")
        return service

    # --- voting -------------------------------------------------------------------------------------------------------

    async def _propose_and_endorse(self, voting: VoteCollection) -> tuple[wire.Sealed, ...]:
        """Propose the value, and return a quorum's endorsements of it, which also confirm its state."""
        await save_results(self._ctx, self._candidate)
        voting.send_proposal(self._have_roster)

        justified_in = None if self._earlier_vote is None else self._earlier_vote.ballot
        own_endorsement = await endorse(self._ctx, self._ballot, self._candidate, justified_in)
        if own_endorsement is None:
            raise AttemptError("this peer has promised a later attempt")
        return await voting.collect_endorsements(own_endorsement)

    async def _propose_and_confirm(self, voting: VoteCollection) -> None:
        """Propose a new value, and wait for a second opinion on its state before this leader votes for it.

        A vote binds later leaders to its value. If a faulty processor had computed the state, the value could then be
        neither committed nor replaced.
        """
        await save_results(self._ctx, self._candidate)
        voting.send_proposal(self._have_roster)
        if not await voting.wait_for_first_vote():
            await self._confirm_state_alone(len(voting.recipients))

    async def _confirm_state_alone(self, follower_count: int) -> None:
        """Compute the new state a second time, because none of the followers has confirmed it.

        Raises:
            ProtocolError: The state comes out differently, or a follower should have confirmed it.
        """
        ctx = self._ctx
        candidate = self._candidate
        may_confirm_itself = self._may_confirm_itself(follower_count)

        # Even a leader that may not confirm itself computes again, because that finds and repairs its own faults.
        recomputed = candidate.successor
        if not candidate.value.keeps_base:
            recomputed = await ctx.hardware.compute_again(candidate.value, candidate.results, candidate.successor)
        if not may_confirm_itself or recomputed.state_digest != candidate.value.state_digest:
            raise ProtocolError("the state that this leader has computed was not confirmed")

    def _may_confirm_itself(self, follower_count: int) -> bool:
        """Return whether this leader's own second computation may replace a follower's vote as the second opinion."""
        if follower_count == 0:
            return True

        # One faulty follower must not stop a sole voter that could train alone. But the fault may be the leader's, so
        # the round's first attempt fails, and only a later one overrules the follower.
        is_sole_voter = self._ctx.voter_set.voters <= {self._ctx.me}
        has_own_update = self._offer is not None
        is_retry = self._ballot.attempt > 1
        return follower_count == 1 and is_sole_voter and has_own_update and is_retry

    def _watch_for_silence(self) -> None:
        """Start probing the followers that owe a vote, so that a dead one is dropped before the deadline."""
        ctx = self._ctx
        has_long_deadlines = ctx.run.charter.deadlines.are_scaled  # they grow with the model's size
        if self._silence_watch is not None or not has_long_deadlines:
            return
        undialable = {follower.peer for follower in self._forming.followers if not follower.participant.dialable}
        silence = SilenceDetector(ctx.peer.caller, ctx.voter_set.undialable | undialable, self._drop_follower)
        self._silence_watch = asyncio.create_task(silence.watch(self._owing_votes))

    def _owing_votes(self) -> dict[PeerId, float]:
        """Return the followers that have not voted. They have no time limit, and are dropped only if probes fail."""
        return {follower.peer: math.inf for follower in self._forming.followers if follower.vote is None}

    def _drop_follower(self, peer: PeerId) -> None:
        for follower in self._forming.followers:
            if follower.peer == peer:
                follower.give_up()
        self._ctx.followers.changed.fire()
