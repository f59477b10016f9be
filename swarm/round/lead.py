"""Runs the leader's side of one attempt, which is the proposer of Paxos.

    form      promise the ballot, and collect a quorum of promises, which arrive with the peers' joins    (phase 1)
    reduce    choose the value: one that voters report from an earlier ballot, or else a new one from an all-reduce
    vote      propose the value, and collect a quorum of votes, which form the certificate                (phase 2)
    commit    store the record, which is the value with its certificate, and send it to everybody

A *join* is a peer's signed request to take part, and the *value* is the round's outcome (`swarm.chain.records.Value`).
Each phase leaves its outcome in attributes for the next: `form` sets `_own_join`, `reduce` sets `_candidate`, and
`vote` sets `_certificate`, `_roster` and `_have_value`.

A leader that finds earlier votes among its promises must propose the value of the highest one again, because that value
may already be decided. Only if there is no such vote may it make a value of its own.
"""

import asyncio
import math
from collections.abc import Iterable
from contextlib import suppress

import msgspec

from swarm import events
from swarm.chain import records
from swarm.chain.committee import Service, service_after
from swarm.chain.joins import read_join
from swarm.chain.roster import Roster, read_roster
from swarm.chain.voter_set import VoterSet, build_roster
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.reduce.silence import SilenceDetector
from swarm.round import broadcast
from swarm.round.context import Context
from swarm.round.deadlines import Phase
from swarm.round.followers import PAUSE_PER_FOLLOWER_S, FollowerConnection, group_by_address
from swarm.round.forming import Forming
from swarm.round.handover import NOT_NEEDED, is_record_needed, postpone_record
from swarm.round.joining import make_signed_join, vote_to_propose_again
from swarm.round.outcome import AttemptError, Committed, ComputedState, Offer, TrainerLink
from swarm.round.shared_steps import Candidate, begin_reduction, commit, reduce, save_results, verify_candidate, vote
from swarm.round.witness_client import ask_vote
from swarm.storage.head import unchanged_successor

_NO_UPDATE = "nobody gave an update"


class Leader:
    """The four phases of an attempt that this peer leads. `take_part` calls them in order."""

    def __init__(self, ctx: Context, trainer: TrainerLink, ballot: wire.Ballot, offer: Offer | None) -> None:
        self._ctx = ctx
        self._trainer = trainer
        self._ballot = ballot
        self._offer = offer
        self._forming = Forming(ctx, ballot, has_update=offer is not None)
        self._witness_tasks: list[asyncio.Task[None]] = []
        self._have_roster: set[FollowerConnection] = set()
        """The followers that have received this attempt's roster, so that the proposal need not repeat it."""
        self.has_voted = False
        self._silence_watch: asyncio.Task[None] | None = None
        self._has_begun_forming = False

    async def form(self) -> None:
        """Promise this ballot, and collect joins until a roster can be closed."""
        ctx = self._ctx
        acceptor = ctx.replica.acceptor
        if not ctx.peer.is_dialable:
            raise AttemptError("this peer cannot be dialled, so nobody can join it")

        # One ballot must never carry two values. If this peer promised the ballot before, for example before a crash,
        # it may have proposed a value without voting for it, and then it has no trace of that value.
        if acceptor.promised_in(ctx.round) == self._ballot:
            raise AttemptError("this peer has led this attempt before")
        if not await acceptor.promise(ctx.round, self._ballot):
            raise AttemptError("this peer has promised a later attempt")

        await ctx.aggregator.measure_for_secure_sum(
            self._offer
        )  # measures the update's norm, which a join to a secure sum depends on
        self._own_join = make_signed_join(ctx, self._ballot, self._offer, self._trainer.held_out)
        self._has_begun_forming = True
        await self._forming.run()
        ctx.open_round.finish_forming()

    async def reduce(self) -> None:
        """Choose the value to vote on: the one that earlier votes force on this leader, or else a new one."""
        ctx = self._ctx
        follower_peers = [follower.peer for follower in self._forming.followers]
        present = {ctx.me, *follower_peers}
        witnesses = self._forming.promises.keys()
        earlier_vote = vote_to_propose_again(
            ctx.replica, self._ballot.attempt, self._reported_votes(), present, witnesses
        )
        if earlier_vote is None:
            self._candidate = await self._make_value()
            return

        # The earlier value may be decided, so a leader that objects to it gives up instead of proposing another.
        objection = ctx.quality.objection(self._ballot, earlier_vote.value)
        if objection is not None:
            raise AttemptError(f"{objection}, and too few voters are present to show that it was not decided")
        self._candidate = await verify_candidate(ctx, earlier_vote.value, follower_peers)

    async def vote(self) -> None:
        """Propose the value, and collect the votes of a quorum."""
        ctx = self._ctx
        chosen = self._candidate
        self._watch_for_silence()
        until_s = monotonic_s() + ctx.limit_s(Phase.VOTE, self._ballot.attempt)
        voter_set = ctx.voter_set
        _, roster = ctx.head.position.read(ctx.run, chosen.encoded)
        proposal = ctx.peer.seal(wire.Proposal(ctx.run.id, ctx.round, self._ballot, chosen.digest))

        # A vote binds later leaders to its value. So before it votes for a new value, the leader waits for a second
        # opinion on the state: one that a faulty processor has computed could be neither committed nor replaced.
        asked: list[FollowerConnection] = []
        if roster.ballot == self._ballot:  # the value is new, and not one from an earlier ballot
            await save_results(ctx, chosen)
            asked = self._propose(proposal)
            await self._confirm_state(asked, until_s)

        own_vote = await vote(ctx, self._ballot, chosen)
        if own_vote is None:
            raise AttemptError("this peer has promised a later attempt")
        self.has_voted = True
        if not asked:
            asked = self._propose(proposal)

        votes = await self._collect_votes(voter_set, roster, proposal, own_vote, asked, until_s)
        voters = sorted(voter_set.voters & votes.keys())
        signers = voters if voter_set.allows_minority else voter_set.first_quorum(voters)
        self._certificate = tuple(votes[peer] for peer in signers)
        self._roster = roster
        self._have_value = asked

    async def commit(self) -> Committed:
        """Store the record, and send it to all followers, voters and announced peers."""
        ctx = self._ctx
        voter_set = ctx.voter_set
        record = wire.encode(records.Record(self._candidate.encoded, self._certificate, voter_set.restarts))
        outcome = await commit(ctx, record, self._candidate, [])

        # Followers that were sent the proposal get the record without its value. That holds even for those that have
        # not answered yet, because the proposal is ahead of the record on their stream.
        brief_record = wire.encode(records.Record(records.VALUE_LEFT_OUT, self._certificate, voter_set.restarts))
        ctx.broadcast.send_to_all(self._have_value, wire.Committed(brief_record))

        have_value = set(self._have_value)
        lack_value = [follower for follower in self._forming.followers if follower not in have_value]
        connected = {ctx.me, *(follower.peer for follower in (*have_value, *lack_value))}
        unconnected = (voter_set.voters | ctx.peer.announced().keys()) - connected
        ctx.broadcast.send_record(record, self._roster, lack_value, sorted(unconnected))
        return outcome

    def explain(self, error: Exception) -> str:
        """Return the reason why this attempt has failed."""
        return str(error)

    def close(self) -> None:
        """Cancel this attempt's tasks, and dismiss its followers."""
        self._forming.close()
        for task in self._witness_tasks:
            task.cancel()
        if self._silence_watch is not None:
            self._silence_watch.cancel()
        if self._has_begun_forming:
            for follower in self._forming.followers:
                follower.dismiss()

    # --- choosing the value -------------------------------------------------------------------------------------------

    def _reported_votes(self) -> dict[PeerId, wire.Accepted]:
        """Return the highest earlier vote of each voter that has promised this ballot."""
        ctx = self._ctx
        voters = ctx.voter_set.voters
        votes = {ctx.me: ctx.replica.acceptor.accepted_in(ctx.round)}
        for follower in self._forming.followers:
            # Only voters can have decided a value, so no other peer may force one on this leader.
            if follower.peer in voters:
                votes[follower.peer] = follower.join.accepted
        for witness, promise in self._forming.promises.items():
            votes[witness] = promise.accepted
        return {peer: accepted for peer, accepted in votes.items() if accepted is not None}

    async def _make_value(self) -> Candidate:
        """Close the roster and make a new value, by an all-reduce if the roster has any update."""
        ctx = self._ctx
        signed_roster = self._sign_roster()
        roster = read_roster(signed_roster, ctx.run, ctx.head.state_digest)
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
        followers = self._forming.followers
        _, own_participant = read_join(self._own_join, ctx.run)
        joins = [(self._own_join, own_participant)]
        joins += [(follower.sealed, follower.participant) for follower in followers]

        address_groups = ()
        if ctx.run.charter.quorum.spread:
            hosts = {follower.peer: follower.host for follower in followers}
            own_announcement = ctx.peer.announced().get(ctx.me)
            own_addresses = own_announcement.addresses if own_announcement else ()
            address_groups = group_by_address(hosts, ctx.me, own_addresses)

        statements = ctx.means.suspects.statements
        roster = build_roster(ctx.run, ctx.voter_set, ctx.round, self._ballot, joins, statements, address_groups)
        return ctx.peer.seal(roster)

    def _empty_value(self, roster: Roster, signed_roster: wire.Sealed) -> records.Value:
        """Return a value with this roster and no results, which leaves the state unchanged."""
        ctx = self._ctx
        return records.Value(
            run_id=ctx.run.id,
            epoch=ctx.run.rules.epoch,
            round=ctx.round,
            previous=ctx.head.record_digest,
            base_digest=ctx.head.state_digest,
            roster=signed_roster,
            weights=(),
            chunk_digests=(),
            contributors=(),
            state_digest=ctx.head.state_digest,
            documents=ctx.replica.rulebook.unrecorded,
            amended_in=ctx.head.rules.since,
            service=service_after(ctx.voter_set.origin.service, roster, ()),
            lengths=ctx.means.recorded_lengths(),
            ranges=ctx.aggregator.current_ranges(),
            step=ctx.head.step_settings,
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
        self._watch_for_silence()

        chunk_results = [reduction.results[chunk] for chunk in range(ctx.run.grid.chunks)]
        contributors = tuple(result.contributors for result in chunk_results)
        service = self._check_contributors(roster, contributors)

        means = [result.data for result in chunk_results]
        digests = reduction.results.digests()
        await ctx.hardware.ensure_unflipped()
        run = ctx.replica.run_of(empty_value)  # the rules including the amendments that this value carries
        step = ctx.replica.step_for(run, roster, contributors)
        successor = await ctx.replica.compute(means, roster.effective_peers(contributors), step)

        computed = ComputedState(digests, means, successor)
        quality = await ctx.quality.hold_quality_vote(roster, self._forming.followers, computed, self._trainer.scorer)
        value = msgspec.structs.replace(
            empty_value,
            chunk_digests=digests,
            contributors=contributors,
            state_digest=quality.successor.state_digest,
            candidate=quality.candidate,
            quality=quality.votes,
            is_rejected=quality.is_rejected,
            service=service,
            ranges=empty_value.ranges if quality.is_rejected else quality.successor.ranges,
            step=ctx.replica.step_for(run, roster, contributors, is_rejected=quality.is_rejected),
        )
        value = msgspec.structs.replace(value, lengths=await ctx.means.summary(value, roster, means))

        encoded = records.pack_value(value)
        results = () if quality.is_rejected else means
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
        next_voters = VoterSet.after(ctx.run, roster, ctx.voter_set, service)
        if not (next_voters.allows_minority or next_voters.has_quorum(present | self._forming.promises.keys())):
            raise ProtocolError("too many peers of this roster were lost for the next round to have a quorum")
        return service

    # --- collecting votes ---------------------------------------------------------------------------------------------

    def _propose(self, proposal: wire.Sealed) -> list[FollowerConnection]:
        """Send the proposal to the followers, and return those that it went to.

        Followers that joined too late for the roster need the whole value. If there are many of them, only a few get
        the proposal, voters first, and the rest wait for the record.
        """
        ctx = self._ctx
        followers = self._forming.followers
        listed = [follower for follower in followers if follower in self._have_roster]
        late = [follower for follower in followers if follower not in self._have_roster]
        if listed and broadcast.are_many(len(late)):
            late.sort(key=lambda follower: follower.peer not in ctx.voter_set.voters)
            late = late[: broadcast.MAX_DIRECT_COPIES]

        encoded = self._candidate.encoded
        ctx.broadcast.send_to_all(listed, wire.Propose(proposal, records.without_roster(encoded)))
        ctx.broadcast.send_to_all(late, wire.Propose(proposal, encoded))
        return sorted((*listed, *late), key=lambda follower: follower.peer)

    async def _confirm_state(self, followers: list[FollowerConnection], until_s: float) -> None:
        """Wait until a follower has computed the same state. A leader without followers computes it a second time.

        Raises:
            ProtocolError: The state is not confirmed.
        """
        ctx = self._ctx
        chosen = self._candidate
        # One faulty follower must not stop a sole voter that could train alone.
        could_be_alone = len(followers) == 1 and ctx.voter_set.voters <= {ctx.me} and self._offer is not None
        may_confirm_itself = not followers or (could_be_alone and self._ballot.attempt > 1)

        while not any(self._has_valid_vote(follower) for follower in followers):
            may_still_vote = any(not follower.is_lost and follower.vote is None for follower in followers)
            if may_still_vote and await ctx.followers.changed.wait_within(until_s - monotonic_s()):
                continue

            # Even a leader that may not confirm itself computes again, because that finds and repairs its own faults.
            recomputed = chosen.successor
            if not chosen.value.keeps_base:
                recomputed = await ctx.hardware.compute_again(chosen.value, chosen.results, chosen.successor)
            if not may_confirm_itself or recomputed.state_digest != chosen.value.state_digest:
                raise ProtocolError("the state that this leader has computed was not confirmed")
            return

    async def _collect_votes(
        self,
        voter_set: VoterSet,
        roster: Roster,
        proposal: wire.Sealed,
        own_vote: wire.Sealed,
        followers: list[FollowerConnection],
        until_s: float,
    ) -> dict[PeerId, wire.Sealed]:
        """Wait until the votes of followers and witnesses decide the value, and return them by author.

        Raises:
            AttemptError: Too few voters are left, or the time is up.
        """
        ctx = self._ctx
        roster_peers = frozenset(roster.peers)
        is_proposed_again = roster.ballot < self._ballot
        # If the value withdraws a voter's passport, that voter counts only if the roster lists it with a new one.
        disqualified = voter_set.withdrawn(records.rules_after(ctx.head.rules, self._candidate.value)) - roster_peers

        votes = {ctx.me: own_vote}
        has_asked_witnesses = False
        while True:
            for follower in followers:
                is_new = follower.peer not in votes and follower.peer not in disqualified
                if follower.vote is not None and is_new and self._has_valid_vote(follower):
                    votes[follower.peer] = follower.vote

            # A witness holds no results, so it votes only on evidence that others do (see `witness.py`): the votes of
            # most of the roster, or the leader's own vote for a value that is proposed again.
            if not has_asked_witnesses and (is_proposed_again or roster.vote_weights.is_majority(votes)):
                has_asked_witnesses = True
                if is_proposed_again:
                    evidence = (own_vote,)
                else:
                    evidence = tuple(votes[peer] for peer in sorted(roster_peers & votes.keys()))
                question = wire.AskVote(proposal, self._candidate.encoded, evidence)
                for witness in sorted(voter_set.witnesses - {ctx.me}):
                    self._witness_tasks.append(asyncio.create_task(self._ask_witness(witness, question, votes)))

            if voter_set.decides(votes, roster_peers):
                return votes
            if not self._can_still_decide(votes, roster_peers):
                raise AttemptError("too many voters have left or fallen silent")
            left_s = until_s - monotonic_s()
            if left_s <= 0 or not await ctx.followers.changed.wait_within(left_s):
                raise AttemptError("too few votes came back in time")
            await asyncio.sleep(PAUSE_PER_FOLLOWER_S * len(followers))

    def _expected_vote(self) -> wire.Vote:
        """Return the only vote that counts in this attempt: one for this run, round, ballot and value."""
        return wire.Vote(self._ctx.run.id, self._ctx.round, self._ballot, self._candidate.digest)

    def _has_valid_vote(self, follower: FollowerConnection) -> bool:
        """Return whether a follower has sent the expected vote, signed by itself."""
        signed_vote = follower.vote
        if signed_vote is None or signed_vote.author != follower.peer:
            return False
        try:
            received = wire.unseal(signed_vote, wire.Vote)
        except ProtocolError as error:
            self._ctx.sink(events.FrameRefused(peer=follower.peer, reason=str(error)))
            return False
        return received == self._expected_vote()

    async def _ask_witness(self, witness: PeerId, question: wire.AskVote, votes: dict[PeerId, wire.Sealed]) -> None:
        """Ask a witness for its vote, and add that vote to `votes`."""
        ctx = self._ctx
        with suppress(StreamLostError, ProtocolError):  # a witness that cannot be reached has not voted
            signed_vote = await ask_vote(ctx.peer, ctx.replica, witness, question, self._expected_vote())
            if signed_vote is not None:
                votes[witness] = signed_vote
                ctx.followers.changed.fire()

    # --- noticing silent followers ------------------------------------------------------------------------------------

    def _watch_for_silence(self) -> None:
        """Start probing the followers that owe a vote, so that a dead one is dropped before the deadline."""
        ctx = self._ctx
        if self._silence_watch is not None or not ctx.run.charter.deadlines.are_scaled:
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

    def _can_still_decide(self, votes: Iterable[PeerId], roster_peers: frozenset[PeerId]) -> bool:
        """Return whether the remaining voters could complete a certificate."""
        if self._silence_watch is None:
            return True  # without probes, only the deadline tells
        voter_set = self._ctx.voter_set
        connected = {follower.peer for follower in self._forming.followers}
        return voter_set.decides({*votes, *connected, *voter_set.witnesses}, roster_peers)
