"""The leader's side of one attempt: form a group, close its roster, propose a value, count votes, give the certificate.

Each round is one Paxos decision. If a leader finds votes among its quorum of promises, it must propose the value of the
highest one again. Only without any vote may it make a value of its own.
"""

import asyncio
import math
from collections.abc import Iterable

import msgspec

from swarm import events
from swarm.chain.committee import Service, service_after
from swarm.chain.electorate import Electorate
from swarm.chain.records import (
    VALUE_LEFT_OUT,
    Record,
    Value,
    check_contributors,
    packed,
    rules_after,
    stated_weights,
    value_digest,
    without_roster,
)
from swarm.chain.roster import Roster, read_join, read_roster
from swarm.chain.seating import roster_for
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.reduce.flow import Silence
from swarm.round import hardware, lengths, spreading, successors
from swarm.round.aggregation import check_counted, current_ranges, weigh
from swarm.round.context import Context
from swarm.round.deadlines import Phase
from swarm.round.forming import Forming
from swarm.round.handover import NOT_NEEDED, is_record_needed, rest
from swarm.round.joining import sealed_join
from swarm.round.objecting import objection
from swarm.round.outcome import Aborted, InDoubt, Offer, Outcome
from swarm.round.quality import put_to_members
from swarm.round.reproposing import to_propose_again
from swarm.round.seats import LOOK_S_PER_GUEST, Guest
from swarm.round.shared_steps import Candidate, begin_reduction, candidate, commit, hold, reduce, vote
from swarm.round.successors import ComputedState
from swarm.round.witnesses import ask_vote
from swarm.storage.head import unchanged

_NO_UPDATE = "nobody gave an update"


async def lead(ctx: Context, ballot: wire.Ballot, offer: Offer | None) -> Outcome:
    if not ctx.is_dialable:
        return Aborted("this peer cannot be dialled, so nobody can join it")
    if ctx.run.charter.is_clocked and ctx.acceptor.promised_in(ctx.round) == ballot:
        # It may have proposed a value without voting for it, and one ballot must never carry two.
        return Aborted("this peer has led this attempt before")
    if not await ctx.acceptor.promise(ctx.round, ballot):
        return Aborted("this peer has promised a later attempt")
    await weigh(ctx, offer)
    leader = _Leader(ctx, ballot, offer)
    try:
        return await leader.run()
    except (StreamLostError, ProtocolError) as error:
        return InDoubt(str(error)) if leader.has_voted else Aborted(str(error))
    finally:
        leader.close()


class _Leader:
    def __init__(self, ctx: Context, ballot: wire.Ballot, offer: Offer | None) -> None:
        self._ctx = ctx
        self._ballot = ballot
        self._offer = offer
        self._own_join = sealed_join(ctx, ballot, offer)
        self._forming = Forming(ctx, ballot)
        self._asking: list[asyncio.Task[None]] = []
        self._told: set[Guest] = set()
        """Guests that have this attempt's roster, so that a proposal need not repeat it."""
        self.has_voted = False
        self._step_s = 0.0
        self._watching: asyncio.Task[None] | None = None

    async def run(self) -> Outcome:
        self._ctx.open.is_forming = True
        aborted = await self._forming.run()
        if aborted is not None:
            return aborted
        self._ctx.open.is_forming = False
        guests = {guest.peer for guest in self._forming.guests}
        accepted = to_propose_again(self._ctx, self._accepted(), {self._ctx.me, *guests}, self._forming.promises.keys())
        if accepted is None:
            return await self._decide(await self._make_value())
        reason = objection(self._ctx, self._ballot, accepted.value)
        if reason is not None:
            return Aborted(f"{reason}, and too few electors are here to tell that it was not decided")
        holders = [guest.peer for guest in self._forming.guests]
        return await self._decide(await candidate(self._ctx, accepted.value, holders))

    def close(self) -> None:
        self._forming.close()
        for task in self._asking if self._watching is None else (*self._asking, self._watching):
            task.cancel()
        for guest in self._forming.guests:
            guest.dismiss()

    def _accepted(self) -> dict[PeerId, wire.Accepted]:
        """The highest vote of each voter whose promise this leader holds. Reports of other peers' votes are ignored."""
        ctx = self._ctx
        voters = ctx.electorate.voters
        found = {ctx.me: ctx.acceptor.accepted_in(ctx.round)}
        found |= {guest.peer: guest.join.accepted for guest in self._forming.guests if guest.peer in voters}
        found |= {peer: promise.accepted for peer, promise in self._forming.promises.items()}
        return {peer: vote for peer, vote in found.items() if vote is not None}

    # --- guests that owe a vote ---------------------------------------------------------------------------------------

    def _watch(self) -> None:
        """Begins to watch the guests, which owe their votes now: a silent one is given up before the deadline."""
        if self._watching is None and self._ctx.run.charter.deadlines.slowest_bps:
            hidden = {guest.peer for guest in self._forming.guests if not guest.seat.dialable}
            silence = Silence(self._ctx.caller, self._ctx.electorate.undialable | hidden, self._give_up)
            self._watching = asyncio.create_task(silence.watch(self._owing))

    def _owing(self) -> dict[PeerId, float]:
        return {guest.peer: math.inf for guest in self._forming.guests if guest.vote is None}

    def _give_up(self, peer: PeerId) -> None:
        for guest in self._forming.guests:
            if guest.peer == peer:
                guest.give_up()
        self._ctx.seats.changed.fire()

    def _may_decide(self, votes: Iterable[PeerId], members: frozenset[PeerId]) -> bool:
        """Whether the remaining voters could make a certificate. Without a watch only the deadline tells."""
        electorate = self._ctx.electorate
        here = {guest.peer for guest in self._forming.guests}
        return self._watching is None or electorate.decides({*votes, *here, *electorate.witnesses}, members)

    # --- reducing -----------------------------------------------------------------------------------------------------

    async def _make_value(self) -> Candidate:
        """Closes the roster, and makes the value to vote on."""
        ctx = self._ctx
        _, own_seat = read_join(self._own_join, ctx.run)
        joins = ((self._own_join, own_seat), *((guest.sealed, guest.seat) for guest in self._forming.guests))
        sealed = ctx.seal(roster_for(ctx.run, ctx.electorate, ctx.round, self._ballot, joins, ctx.suspects.statements))
        roster = read_roster(sealed, ctx.run, ctx.head.state_digest)
        empty = Value(
            run_id=ctx.run.id,
            epoch=ctx.run.rules.epoch,
            round=ctx.round,
            previous=ctx.head.record_digest,
            base_digest=ctx.head.state_digest,
            roster=sealed,
            weights=stated_weights(ctx.run, roster),
            chunk_digests=(),
            contributors=(),
            state_digest=ctx.head.state_digest,
            documents=ctx.rulebook.brings,
            amended_in=ctx.head.rules.since,
            service=service_after(ctx.run, ctx.electorate.origin.service, roster, ()),
            lengths=lengths.on_record(ctx),
        )
        if roster.has_updates or not ctx.run.charter.is_clocked:
            return await self._reduce(roster, empty)
        if not is_record_needed(ctx, roster):
            rest(ctx)
            for guest in self._forming.guests:
                guest.tell(wire.Refusal(NOT_NEEDED, _NO_UPDATE))
            raise ProtocolError(_NO_UPDATE)
        self._tell_roster(roster, sealed)
        data = packed(ctx.run, empty)
        return Candidate(data, value_digest(data), empty, (), unchanged(ctx.head))

    def _tell_roster(self, roster: Roster, sealed: wire.Sealed) -> None:
        self._ctx.open.seated(roster)
        seated = [guest for guest in self._forming.guests if guest.peer in roster.index]
        spreading.tell_all(self._ctx, seated, wire.RosterClosed(sealed))
        self._told.update(seated)

    async def _reduce(self, roster: Roster, empty: Value) -> Candidate:
        """Reduces under the roster, and puts the outcome into its value."""
        ctx = self._ctx
        ctx.sink(
            events.RosterReady(
                round=ctx.round,
                attempt=self._ballot.attempt,
                leader=ctx.me,
                peers=roster.peers,
                form_s=monotonic_s() - self._forming.began_s,
                capped=roster.capped,
            )
        )
        reduction = await begin_reduction(ctx, roster, self._offer)
        self._tell_roster(roster, empty.roster)
        await reduce(ctx, reduction)
        self._watch()
        chunks = range(ctx.run.grid.chunks)
        results = [reduction.results[chunk] for chunk in chunks]
        contributors = tuple(result.contributors for result in results)
        if not any(any(bitmap) for bitmap in contributors):
            raise ProtocolError(_NO_UPDATE)
        check_contributors(ctx.run, roster, contributors)
        check_counted(ctx, ctx.run, roster, contributors)
        service = service_after(ctx.run, ctx.electorate.origin.service, roster, contributors)
        if not self._could_go_on(roster, service):
            raise ProtocolError("too many of this roster were lost on the way to commit anything after it")
        encoded = [result.data for result in results]
        digests = tuple(digest for chunk in chunks if (digest := reduction.results.digest(chunk)) is not None)
        await hardware.ensure_intact(ctx)
        began_s = monotonic_s()
        successor = await successors.compute(ctx, encoded, roster.effective_peers(contributors))
        self._step_s = monotonic_s() - began_s
        scored = ComputedState(digests, encoded, successor)
        verdict = await put_to_members(ctx, roster, self._forming.guests, scored)
        value = msgspec.structs.replace(
            empty,
            chunk_digests=digests,
            contributors=contributors,
            state_digest=verdict.successor.state_digest,
            candidate=verdict.candidate,
            quality=verdict.votes,
            is_rejected=verdict.is_rejected,
            service=service,
            ranges=current_ranges(ctx) if verdict.is_rejected else verdict.successor.ranges,
        )
        value = msgspec.structs.replace(value, lengths=await lengths.summary(ctx, value, roster, encoded))
        data = packed(ctx.run, value)
        results = () if verdict.is_rejected else encoded
        return Candidate(data, value_digest(data), value, results, verdict.successor)

    def _could_go_on(self, roster: Roster, service: Service) -> bool:
        """Whether enough of the roster is still here to be the next round's quorum. If not, a new roster is formed.

        A committed value makes its roster the electorate, and an electorate without a quorum is stuck. A peer that
        withheld its update counts as here while its stream is open.
        """
        present = {self._ctx.me, *(guest.peer for guest in self._forming.guests)}
        after = Electorate.after(self._ctx.run, roster, self._ctx.electorate, service)
        return after.may_thin or after.has_quorum(present | self._forming.promises.keys())

    # --- deciding -----------------------------------------------------------------------------------------------------

    async def _decide(self, held: Candidate) -> Outcome:
        """Proposes a value, counts votes, and sends the certificate to all guests, voters and announced peers."""
        ctx = self._ctx
        began_s = monotonic_s()
        self._watch()
        until_s = began_s + ctx.limit_s(Phase.VOTE, self._ballot.attempt)
        electorate = ctx.electorate
        _, roster = ctx.head.mark.read(ctx.run, held.encoded)
        proposal = ctx.seal(wire.Proposal(ctx.run.id, ctx.round, self._ballot, held.digest))
        guests: list[Guest] = []
        if ctx.run.charter.is_clocked and roster.ballot == self._ballot:
            await hold(ctx, held)
            guests = self._propose(proposal, held)
            await self._confirm(held, guests, until_s)
        own_vote = await vote(ctx, self._ballot, held)
        if own_vote is None:
            return Aborted("this peer has promised a later attempt")
        self.has_voted = True
        guests = guests or self._propose(proposal, held)
        members = frozenset(roster.peers)
        # If the value withdraws a voter's passport, that voter counts only if its roster seats it on another one.
        silent = electorate.withdrawn(rules_after(ctx.head.rules, held.value)) - members
        votes = {ctx.me: own_vote}
        asked_witnesses = False
        while True:
            for guest in guests:
                is_new = guest.peer not in votes and guest.peer not in silent
                if guest.vote is not None and is_new and self._is_vote(guest, held.digest):
                    votes[guest.peer] = guest.vote
            is_again = roster.ballot < self._ballot
            if not asked_witnesses and (is_again or roster.voices.is_majority(votes)):
                asked_witnesses = True
                # The votes that convince a witness. For a value proposed again, voters outside its roster vote too.
                shown = (own_vote,) if is_again else tuple(votes[peer] for peer in sorted(members & votes.keys()))
                question = wire.AskVote(proposal, held.encoded, shown)
                for peer in sorted(electorate.witnesses - {ctx.me}):
                    self._asking.append(asyncio.create_task(self._ask_vote(peer, question, held, votes)))
            if electorate.decides(votes, members):
                break
            if not self._may_decide(votes, members):
                return InDoubt("too many voters have left or fallen silent")
            left_s = until_s - monotonic_s()
            if left_s <= 0 or not await ctx.seats.changed.wait_within(left_s):
                return InDoubt("too few votes came back in time")
            await asyncio.sleep(LOOK_S_PER_GUEST * len(guests))
        # The deadline must leave room for a voter whose outer step begins only at the proposal.
        ctx.book.observe(Phase.VOTE, self._step_s + monotonic_s() - began_s)
        voters = sorted(electorate.voters & votes.keys())
        counted = voters if electorate.may_thin else electorate.first_quorum(voters)
        certificate = tuple(votes[peer] for peer in counted)
        record = wire.encode(Record(held.encoded, certificate, electorate.restarts))
        outcome = await commit(ctx, record, held, [])
        # A committee decides before most guests have answered. They read the proposal first.
        is_clocked = ctx.run.charter.is_clocked
        with_value = [
            guest for guest in guests if is_clocked or (guest.vote is not None and guest.vote is votes.get(guest.peer))
        ]
        brief = wire.encode(Record(VALUE_LEFT_OUT, certificate, electorate.restarts))
        spreading.tell_all(ctx, with_value, wire.Committed(brief))
        told = set(with_value)
        without = [guest for guest in (self._forming.guests if is_clocked else guests) if guest not in told]
        others = (electorate.voters | ctx.announced().keys()) - {ctx.me, *(guest.peer for guest in (*guests, *without))}
        spreading.tell_record(ctx, record, roster, without, sorted(others))
        return outcome

    def _propose(self, proposal: wire.Sealed, held: Candidate) -> list[Guest]:
        """Sends the proposal to the guests that are here, and returns them. Of many late ones, most get the record."""
        ctx, guests = self._ctx, self._forming.guests
        seated = [guest for guest in guests if guest in self._told]
        late = [guest for guest in guests if guest not in self._told]
        if seated and spreading.are_many(ctx.run, len(late)):
            late = sorted(late, key=lambda guest: guest.peer not in ctx.electorate.voters)[: spreading.FEW]
        spreading.tell_all(ctx, seated, wire.Propose(proposal, without_roster(held.encoded)))
        spreading.tell_all(ctx, late, wire.Propose(proposal, held.encoded))
        return sorted((*seated, *late), key=lambda guest: guest.peer)

    async def _confirm(self, held: Candidate, guests: list[Guest], until_s: float) -> None:
        """Waits until a guest has computed the same digest. A leader without guests computes it a second time.

        Later leaders must propose a value with votes again. If no other machine can compute it, the run stands still.

        Raises:
            ProtocolError: the digest is not confirmed.
        """
        ctx = self._ctx
        # One faulty guest must not stop a sole voter that could train alone.
        could_be_alone = len(guests) == 1 and ctx.electorate.voters <= {ctx.me} and self._offer is not None
        trusts_itself = not guests or (could_be_alone and self._ballot.attempt > 1)
        while not any(self._is_vote(guest, held.digest) for guest in guests):
            is_awaited = any(not guest.is_lost and guest.vote is None for guest in guests)
            if is_awaited and await ctx.seats.changed.wait_within(until_s - monotonic_s()):
                continue
            again = held.successor
            if not held.value.keeps_base:
                again = await hardware.compute_again(ctx, held.value, held.results, held.successor)
            if not trusts_itself or again.state_digest != held.value.state_digest:
                raise ProtocolError("the state that this leader has computed was not confirmed")
            return

    def _is_vote(self, guest: Guest, digest: bytes) -> bool:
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
        try:
            given = await ask_vote(ctx, peer, question, wanted)
            if given is not None:
                votes[peer] = given
                ctx.seats.changed.fire()
        except (StreamLostError, ProtocolError):
            return  # a witness that cannot be reached has not voted
