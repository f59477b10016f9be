"""The leader's side of one attempt: form a group, close its roster, propose a value, count votes, give the certificate.

Each round is one Paxos decision. If a leader finds votes among its quorum of promises, it must propose the value of the
highest one again. Only without any vote may it make a value of its own.
"""

import asyncio
import math
from collections.abc import Iterable
from contextlib import suppress

import msgspec

from swarm import events
from swarm.chain import records
from swarm.chain.committee import Service, service_after
from swarm.chain.roster import Roster, read_join, read_roster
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
from swarm.storage.head import unchanged

_NO_UPDATE = "nobody gave an update"


class Leader:
    """The phases of an attempt that this peer leads."""

    def __init__(self, ctx: Context, trainer: TrainerLink, ballot: wire.Ballot, offer: Offer | None) -> None:
        self._ctx = ctx
        self._trainer = trainer
        self._ballot = ballot
        self._offer = offer
        self._forming = Forming(ctx, ballot, has_update=offer is not None)
        self._asking: list[asyncio.Task[None]] = []
        self._told: set[FollowerConnection] = set()
        """Guests that have this attempt's roster, so that a proposal need not repeat it."""
        self.has_voted = False
        self._watching: asyncio.Task[None] | None = None
        self._has_begun = False

    async def form(self) -> None:
        """Promises this ballot, and collects joins until a roster can be closed."""
        ctx, acceptor = self._ctx, self._ctx.replica.acceptor
        if not ctx.peer.is_dialable:
            raise AttemptError("this peer cannot be dialled, so nobody can join it")
        if acceptor.promised_in(ctx.round) == self._ballot:
            # It may have proposed a value without voting for it, and one ballot must never carry two.
            raise AttemptError("this peer has led this attempt before")
        if not await acceptor.promise(ctx.round, self._ballot):
            raise AttemptError("this peer has promised a later attempt")
        await ctx.aggregator.weigh(self._offer)
        self._own_join = make_signed_join(ctx, self._ballot, self._offer, self._trainer.held_out)
        self._has_begun = True
        await self._forming.run()
        ctx.open_round.is_forming = False

    async def reduce(self) -> None:
        """Makes the value to vote on, or takes the one that earlier votes force on this leader."""
        ctx, guests = self._ctx, [guest.peer for guest in self._forming.guests]
        present, promised = {ctx.me, *guests}, self._forming.promises.keys()
        accepted = vote_to_propose_again(ctx.replica, self._ballot.attempt, self._accepted(), present, promised)
        if accepted is None:
            self._held = await self._make_value()
        elif (reason := ctx.quality.objection(self._ballot, accepted.value)) is not None:
            raise AttemptError(f"{reason}, and too few electors are here to tell that it was not decided")
        else:
            self._held = await verify_candidate(ctx, accepted.value, guests)

    def explain(self, error: Exception) -> str:
        return str(error)

    def close(self) -> None:
        self._forming.close()
        for task in self._asking if self._watching is None else (*self._asking, self._watching):
            task.cancel()
        for guest in self._forming.guests if self._has_begun else ():
            guest.dismiss()

    def _accepted(self) -> dict[PeerId, wire.Accepted]:
        """The highest vote of each voter whose promise this leader holds. Reports of other peers' votes are ignored."""
        ctx = self._ctx
        voters = ctx.voter_set.voters
        found = {ctx.me: ctx.replica.acceptor.accepted_in(ctx.round)}
        found |= {guest.peer: guest.join.accepted for guest in self._forming.guests if guest.peer in voters}
        found |= {peer: promise.accepted for peer, promise in self._forming.promises.items()}
        return {peer: vote for peer, vote in found.items() if vote is not None}

    # --- guests that owe a vote ---------------------------------------------------------------------------------------

    def _watch(self) -> None:
        """Begins to watch the guests, which owe their votes now: a silent one is given up before the deadline."""
        if self._watching is None and self._ctx.run.charter.deadlines.are_scaled:
            hidden = {guest.peer for guest in self._forming.guests if not guest.participant.dialable}
            silence = SilenceDetector(self._ctx.peer.caller, self._ctx.voter_set.undialable | hidden, self._give_up)
            self._watching = asyncio.create_task(silence.watch(self._owing))

    def _owing(self) -> dict[PeerId, float]:
        return {guest.peer: math.inf for guest in self._forming.guests if guest.vote is None}

    def _give_up(self, peer: PeerId) -> None:
        for guest in self._forming.guests:
            if guest.peer == peer:
                guest.give_up()
        self._ctx.followers.changed.fire()

    def _may_decide(self, votes: Iterable[PeerId], members: frozenset[PeerId]) -> bool:
        """Whether the remaining voters could make a certificate. Without a watch only the deadline tells."""
        voter_set = self._ctx.voter_set
        here = {guest.peer for guest in self._forming.guests}
        return self._watching is None or voter_set.decides({*votes, *here, *voter_set.witnesses}, members)

    # --- reducing -----------------------------------------------------------------------------------------------------

    async def _make_value(self) -> Candidate:
        """Closes the roster, and makes the value to vote on."""
        ctx = self._ctx
        _, own_participant = read_join(self._own_join, ctx.run)
        joins = (
            (self._own_join, own_participant),
            *((guest.sealed, guest.participant) for guest in self._forming.guests),
        )
        refused, groups = ctx.means.suspects.statements, ()
        if ctx.run.charter.quorum.spread:
            hosts, own = {guest.peer: guest.host for guest in self._forming.guests}, ctx.peer.announced().get(ctx.me)
            groups = group_by_address(hosts, ctx.me, own.addresses if own else ())
        sealed = ctx.peer.seal(build_roster(ctx.run, ctx.voter_set, ctx.round, self._ballot, joins, refused, groups))
        roster = read_roster(sealed, ctx.run, ctx.head.state_digest)
        empty = records.Value(
            run_id=ctx.run.id,
            epoch=ctx.run.rules.epoch,
            round=ctx.round,
            previous=ctx.head.record_digest,
            base_digest=ctx.head.state_digest,
            roster=sealed,
            weights=(),
            chunk_digests=(),
            contributors=(),
            state_digest=ctx.head.state_digest,
            documents=ctx.replica.rulebook.brings,
            amended_in=ctx.head.rules.since,
            service=service_after(ctx.voter_set.origin.service, roster, ()),
            lengths=ctx.means.recorded_lengths(),
            ranges=ctx.aggregator.current_ranges(),
            step=ctx.head.step,
        )
        if roster.has_updates:
            return await self._reduce(roster, empty)
        if not is_record_needed(ctx, roster):
            postpone_record(ctx)
            for guest in self._forming.guests:
                guest.send(wire.Refusal(NOT_NEEDED, _NO_UPDATE))
            raise ProtocolError(_NO_UPDATE)
        self._tell_roster(roster, sealed)
        data = records.pack_value(empty)
        return Candidate(data, records.value_digest(data), empty, (), unchanged(ctx.head))

    def _tell_roster(self, roster: Roster, sealed: wire.Sealed) -> None:
        self._ctx.open_round.seated(roster)
        seated = [guest for guest in self._forming.guests if guest.peer in roster.index]
        self._ctx.broadcast.send_to_all(seated, wire.RosterClosed(sealed))
        self._told.update(seated)

    async def _reduce(self, roster: Roster, empty: records.Value) -> Candidate:
        """Reduces under the roster, and puts the outcome into its value."""
        ctx = self._ctx
        reduction = await begin_reduction(ctx, roster, self._offer, form_s=monotonic_s() - self._forming.began_s)
        self._tell_roster(roster, empty.roster)
        await reduce(ctx, reduction)
        self._watch()
        results = [reduction.results[chunk] for chunk in range(ctx.run.grid.chunks)]
        contributors = tuple(result.contributors for result in results)
        if not any(any(bitmap) for bitmap in contributors):
            raise ProtocolError(_NO_UPDATE)
        records.check_contributors(ctx.run, roster, contributors)
        ctx.aggregator.check_counted(ctx.run, roster, contributors)
        service = service_after(ctx.voter_set.origin.service, roster, contributors)
        if not self._could_go_on(roster, service):
            raise ProtocolError("too many of this roster were lost on the way to commit anything after it")
        encoded = [result.data for result in results]
        digests = reduction.results.digests()
        await ctx.hardware.ensure_unflipped()
        run = ctx.replica.run_of(empty)  # a finish gets its rounds only from the value that carries it
        step = ctx.replica.step_for(run, roster, contributors)
        successor = await ctx.replica.compute(encoded, roster.effective_peers(contributors), step)
        scored = ComputedState(digests, encoded, successor)
        verdict = await ctx.quality.put_to_members(roster, self._forming.guests, scored, self._trainer.scorer)
        value = msgspec.structs.replace(
            empty,
            chunk_digests=digests,
            contributors=contributors,
            state_digest=verdict.successor.state_digest,
            candidate=verdict.candidate,
            quality=verdict.votes,
            is_rejected=verdict.is_rejected,
            service=service,
            ranges=empty.ranges if verdict.is_rejected else verdict.successor.ranges,
            step=ctx.replica.step_for(run, roster, contributors, is_rejected=verdict.is_rejected),
        )
        value = msgspec.structs.replace(value, lengths=await ctx.means.summary(value, roster, encoded))
        data = records.pack_value(value)
        results = () if verdict.is_rejected else encoded
        return Candidate(data, records.value_digest(data), value, results, verdict.successor)

    def _could_go_on(self, roster: Roster, service: Service) -> bool:
        """Whether enough of the roster is still here to be the next round's quorum. If not, a new roster is formed.

        A committed value makes its roster the electorate, and an electorate without a quorum is stuck. A peer that
        withheld its update counts as here while its stream is open.
        """
        present = {self._ctx.me, *(guest.peer for guest in self._forming.guests)}
        after = VoterSet.after(self._ctx.run, roster, self._ctx.voter_set, service)
        return after.allows_minority or after.has_quorum(present | self._forming.promises.keys())

    # --- deciding -----------------------------------------------------------------------------------------------------

    async def vote(self) -> None:
        """Proposes the value, and collects the votes of a quorum."""
        ctx, held = self._ctx, self._held
        self._watch()
        until_s = monotonic_s() + ctx.limit_s(Phase.VOTE, self._ballot.attempt)
        voter_set = ctx.voter_set
        _, roster = ctx.head.mark.read(ctx.run, held.encoded)
        proposal = ctx.peer.seal(wire.Proposal(ctx.run.id, ctx.round, self._ballot, held.digest))
        guests: list[FollowerConnection] = []
        if roster.ballot == self._ballot:
            await save_results(ctx, held)
            guests = self._propose(proposal, held)
            await self._confirm(held, guests, until_s)
        own_vote = await vote(ctx, self._ballot, held)
        if own_vote is None:
            raise AttemptError("this peer has promised a later attempt")
        self.has_voted = True
        guests = guests or self._propose(proposal, held)
        members = frozenset(roster.peers)
        # If the value withdraws a voter's passport, that voter counts only if its roster seats it on another one.
        silent = voter_set.withdrawn(records.rules_after(ctx.head.rules, held.value)) - members
        votes = {ctx.me: own_vote}
        asked_witnesses = False
        while True:
            for guest in guests:
                is_new = guest.peer not in votes and guest.peer not in silent
                if guest.vote is not None and is_new and self._is_vote(guest, held.digest):
                    votes[guest.peer] = guest.vote
            is_again = roster.ballot < self._ballot
            if not asked_witnesses and (is_again or roster.vote_weights.is_majority(votes)):
                asked_witnesses = True
                # The votes that convince a witness. For a value proposed again, voters outside its roster vote too.
                shown = (own_vote,) if is_again else tuple(votes[peer] for peer in sorted(members & votes.keys()))
                question = wire.AskVote(proposal, held.encoded, shown)
                for peer in sorted(voter_set.witnesses - {ctx.me}):
                    self._asking.append(asyncio.create_task(self._ask_vote(peer, question, held, votes)))
            if voter_set.decides(votes, members):
                break
            if not self._may_decide(votes, members):
                raise AttemptError("too many voters have left or fallen silent")
            left_s = until_s - monotonic_s()
            if left_s <= 0 or not await ctx.followers.changed.wait_within(left_s):
                raise AttemptError("too few votes came back in time")
            await asyncio.sleep(PAUSE_PER_FOLLOWER_S * len(guests))
        voters = sorted(voter_set.voters & votes.keys())
        counted = voters if voter_set.allows_minority else voter_set.first_quorum(voters)
        self._decided = tuple(votes[peer] for peer in counted), roster, guests

    async def commit(self) -> Committed:
        """Stores the record, and sends it to all guests, voters and announced peers."""
        ctx, voter_set, held = self._ctx, self._ctx.voter_set, self._held
        certificate, roster, guests = self._decided
        record = wire.encode(records.Record(held.encoded, certificate, voter_set.restarts))
        outcome = await commit(ctx, record, held, [])
        # A committee decides before most guests have answered. They read the proposal first.
        brief = wire.encode(records.Record(records.VALUE_LEFT_OUT, certificate, voter_set.restarts))
        ctx.broadcast.send_to_all(guests, wire.Committed(brief))
        told = set(guests)
        without = [guest for guest in self._forming.guests if guest not in told]
        here = {ctx.me, *(guest.peer for guest in (*guests, *without))}
        others = (voter_set.voters | ctx.peer.announced().keys()) - here
        ctx.broadcast.send_record(record, roster, without, sorted(others))
        return outcome

    def _propose(self, proposal: wire.Sealed, held: Candidate) -> list[FollowerConnection]:
        """Sends the proposal to the guests that are here, and returns them. Of many late ones, most get the record."""
        ctx, guests = self._ctx, self._forming.guests
        seated = [guest for guest in guests if guest in self._told]
        late = [guest for guest in guests if guest not in self._told]
        if seated and broadcast.are_many(len(late)):
            late = sorted(late, key=lambda guest: guest.peer not in ctx.voter_set.voters)[: broadcast.FEW]
        ctx.broadcast.send_to_all(seated, wire.Propose(proposal, records.without_roster(held.encoded)))
        ctx.broadcast.send_to_all(late, wire.Propose(proposal, held.encoded))
        return sorted((*seated, *late), key=lambda guest: guest.peer)

    async def _confirm(self, held: Candidate, guests: list[FollowerConnection], until_s: float) -> None:
        """Waits until a guest has computed the same digest. A leader without guests computes it a second time.

        Later leaders must propose a value with votes again. If no other machine can compute it, the run stands still.

        Raises:
            ProtocolError: the digest is not confirmed.
        """
        ctx = self._ctx
        # One faulty guest must not stop a sole voter that could train alone.
        could_be_alone = len(guests) == 1 and ctx.voter_set.voters <= {ctx.me} and self._offer is not None
        trusts_itself = not guests or (could_be_alone and self._ballot.attempt > 1)
        while not any(self._is_vote(guest, held.digest) for guest in guests):
            is_awaited = any(not guest.is_lost and guest.vote is None for guest in guests)
            if is_awaited and await ctx.followers.changed.wait_within(until_s - monotonic_s()):
                continue
            again = held.successor
            if not held.value.keeps_base:
                again = await ctx.hardware.compute_again(held.value, held.results, held.successor)
            if not trusts_itself or again.state_digest != held.value.state_digest:
                raise ProtocolError("the state that this leader has computed was not confirmed")
            return

    def _is_vote(self, guest: FollowerConnection, digest: bytes) -> bool:
        sealed = guest.vote
        if sealed is None or sealed.author != guest.peer:
            return False
        try:
            given = wire.unseal(sealed, wire.Vote)
        except ProtocolError as error:
            self._ctx.sink(events.FrameRefused(peer=guest.peer, reason=str(error)))
            return False
        return given == wire.Vote(self._ctx.run.id, self._ctx.round, self._ballot, digest)

    async def _ask_vote(
        self, peer: PeerId, question: wire.AskVote, held: Candidate, votes: dict[PeerId, wire.Sealed]
    ) -> None:
        ctx = self._ctx
        wanted = wire.Vote(ctx.run.id, ctx.round, self._ballot, held.digest)
        with suppress(StreamLostError, ProtocolError):  # a witness that cannot be reached has not voted
            given = await ask_vote(ctx.peer, ctx.replica, peer, question, wanted)
            if given is not None:
                votes[peer] = given
                ctx.followers.changed.fire()
