"""The quality stage of an attempt, between the reduction and the proposal: members score the candidate base.

    leader      tells its guests which state the results lead to, scores it itself, and collects their votes until all
                have answered or the deadline is over; the votes go into the value (swarm.chain.quality counts them)
    follower    computes the candidate from the results it holds, has its trainer score it, and sends its vote to the
                leader and every elector (swarm.round.direct_votes)
    elector     votes for no value whose outcome would be the other one with the votes that members told it

A member without held-out data, or with other results than the leader's, answers that it gives no vote.

No peer can check a vote: it is a member's word about its own data. It takes more than half of them to reject a base.

An elector also objects to a value if it is in the roster and was not asked about the candidate, or if it has objected
to the value before. An objection stands for as many attempts as `direct_votes.objection_applies` says. After that it stands against
the value's own leader only, since voters may have decided the value. A peer never objects to one that it has voted for.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from swarm import events
from swarm.chain.quality import tally_of
from swarm.chain.records import value_digest
from swarm.chain.roster import Roster
from swarm.charter.manifest import NoFloor
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.tasks import Signal
from swarm.round.broadcast import Broadcast
from swarm.round.deadlines import AdaptiveDeadlines, Phase
from swarm.round.direct_votes import DirectVotes, objection_applies
from swarm.round.followers import FollowerConnection
from swarm.round.local_peer import LocalPeer
from swarm.round.outcome import ComputedState
from swarm.round.replica import Replica
from swarm.round.scorer import Scorer
from swarm.sovereignty.permit import Denied, Permit
from swarm.storage.head import Successor, unchanged

_ON_ITS_WAY = 0.5
"""As a share of the charter's least deadline."""


@dataclass(frozen=True)
class QualityOutcome:
    """The members' votes on a candidate and what follows from them, as a value states it."""

    candidate: bytes
    votes: tuple[wire.Sealed, ...]
    is_rejected: bool
    successor: Successor
    """The state that the round leads to: the candidate, or the head unchanged."""


@dataclass(frozen=True)
class QualityAnswer:
    """A vote on a candidate, or that there is none, with the gate's permit."""

    frame: wire.CastQuality | wire.NoQuality
    permit: Permit | None = None


class QualityFloor:
    def __init__(
        self, peer: LocalPeer, replica: Replica, broadcast: Broadcast, book: AdaptiveDeadlines, changed: Signal
    ) -> None:
        """`changed` fires whenever a guest or a member has answered."""
        self._peer, self._replica, self._broadcast, self._book, self._changed = peer, replica, broadcast, book, changed
        self.direct_votes = DirectVotes()

    async def put_to_members(
        self, roster: Roster, guests: Sequence[FollowerConnection], held: ComputedState, scorer: Scorer | None
    ) -> QualityOutcome:
        """The leader's half: collects the roster's votes and counts them. Without a quality floor it asks no member."""
        if isinstance(self._replica.run.charter.quality, NoFloor):
            return QualityOutcome(b"", (), False, held.successor)
        candidate = held.successor.state_digest
        votes = await self._collect(roster, guests, held, scorer)
        found = tally_of(self._replica.run, roster, votes, base=self._replica.head.state_digest, candidate=candidate)
        successor = unchanged(self._replica.head) if found.is_rejected else held.successor
        return QualityOutcome(candidate, votes, found.is_rejected, successor)

    async def own_answer(self, scored: ComputedState | None, candidate: bytes, scorer: Scorer | None) -> QualityAnswer:
        """This peer's signed vote on a candidate, or `NoQuality` if it has no results, no held-out data or no
        permit."""
        nothing = QualityAnswer(wire.NoQuality(self._replica.round, candidate))
        rule = self._replica.run.charter.quality
        if scored is None or scored.successor.is_released or scorer is None or isinstance(rule, NoFloor):
            return nothing
        head, successor = self._replica.head, scored.successor
        with head.base_N.pin() as base_N, successor.vectors[0].pin() as candidate_N:
            said = await scorer.opinion(
                (head.state_digest, base_N), (successor.state_digest, candidate_N), rule.tolerance_percent
            )
        if said is None:
            return nothing
        permit = self._peer.gate.check_verdict(round_number=self._replica.round)
        if isinstance(permit, Denied):
            self._peer.note(f"no quality vote of round {self._replica.round}: {permit.reason} ({permit.code})")
            return nothing
        vote = wire.QualityVote(
            run_id=self._replica.run.id,
            round=self._replica.round,
            base_digest=head.state_digest,
            candidate=successor.state_digest,
            accepts=said.accepts,
            change_percent=said.change_percent if self._peer.gate.may_report_loss_change else None,
        )
        return QualityAnswer(wire.CastQuality(self._peer.seal(vote)), permit)

    def spread(self, word: QualityAnswer, leader: PeerId) -> None:
        """Sends this peer's vote to all electors but the leader, so that no leader can leave it out unseen."""
        self.receive_vote(self._peer.me, word.frame)
        electors = self._replica.voter_set.voters - self._replica.voter_set.undialable - {self._peer.me, leader}
        self._peer.in_background(self._peer.push(sorted(electors), word.frame, word.permit))

    def receive_vote(self, author: PeerId, word: wire.CastQuality | wire.NoQuality) -> None:
        """Takes a quality vote from its author. Raises ProtocolError for a vote that is not the author's own."""
        self.direct_votes.note(self._replica.run, self._replica.round, author, word)
        self._changed.fire()

    async def _collect(
        self, roster: Roster, guests: Sequence[FollowerConnection], held: ComputedState, scorer: Scorer | None
    ) -> tuple[wire.Sealed, ...]:
        """Asks all peers of the roster, this leader included, and waits until all have answered or time is up.

        A peer whose stream breaks may still have told other electors. So it gets the least deadline like all others
        (`hear_members`).
        """
        began_s, candidate = monotonic_s(), held.successor.state_digest
        for guest in guests:
            guest.quality = None
        self._broadcast.send_to_all(guests, wire.AskQuality(held.chunk_digests, candidate))
        least_s = began_s + self._replica.run.charter.deadlines.floor_s
        until_s = began_s + self._book.of_run(self._replica.run, Phase.SCORE, roster.ballot.attempt)
        scoring = asyncio.create_task(self._say_own(held, scorer))
        scoring.add_done_callback(lambda _: self._changed.fire())
        try:
            while True:
                silent = [guest for guest in guests if guest.quality is None]
                if scoring.done() and not silent:
                    self._book.observe(Phase.SCORE, monotonic_s() - began_s)
                    break
                waits_on = not scoring.done() or not all(guest.is_lost for guest in silent)
                left_s = (until_s if waits_on else min(least_s, until_s)) - monotonic_s()
                if left_s <= 0:
                    break
                await self._changed.wait_within(left_s)
            if scoring.done():
                scoring.result()
        finally:
            scoring.cancel()
        votes = dict(self.direct_votes.votes(roster, candidate))
        votes |= {guest.peer: guest.quality.vote for guest in guests if isinstance(guest.quality, wire.CastQuality)}
        return tuple(self._good(roster, votes, candidate))

    async def _say_own(self, held: ComputedState, scorer: Scorer | None) -> None:
        self.spread(await self.own_answer(held, held.successor.state_digest, scorer), self._peer.me)

    def _good(self, roster: Roster, votes: dict[PeerId, wire.Sealed], candidate: bytes) -> list[wire.Sealed]:
        """The valid votes, in order of peer id. A single bad vote would make the whole value invalid."""
        good: list[wire.Sealed] = []
        for peer, sealed in sorted(votes.items()):
            try:
                if sealed.author != peer:
                    raise ProtocolError("a quality vote of somebody else")
                tally_of(
                    self._replica.run, roster, (sealed,), base=self._replica.head.state_digest, candidate=candidate
                )
            except ProtocolError as error:
                self._peer.sink(events.FrameRefused(peer=peer, reason=str(error)))
                continue
            good.append(sealed)
        return good

    async def hear_members(self, ballot: wire.Ballot, asked_s: float, encoded: bytes) -> None:
        """Waits for the members whose votes a fresh value lacks, and counts again.

        Members get the charter's least deadline, counted from `asked_s`, as every leader grants it. They also get a
        part of it from the proposal on, since their votes come from other peers and may still be on their way.

        Raises:
            ProtocolError: this peer objects to the value.
        """
        value, roster = self._replica.head.mark.read(self._replica.run, encoded)
        charter = self._replica.run_of(value).charter
        if roster.ballot == ballot and not (isinstance(charter.quality, NoFloor) or value.is_empty):
            floor_s = charter.deadlines.floor_s
            until_s = max(asked_s + floor_s, monotonic_s() + _ON_ITS_WAY * floor_s)
            while self.direct_votes.unheard(roster, value) and (left_s := until_s - monotonic_s()) > 0:
                await self._changed.wait_within(left_s)
        reason = self.objection(ballot, encoded)
        if reason is not None:
            self.direct_votes.objected.add(value_digest(encoded))
            raise ProtocolError(reason)

    def objection(self, ballot: wire.Ballot, encoded: bytes) -> str | None:
        """This peer's objection to a value in a ballot; None if it would vote for it."""
        value, roster = self._replica.head.mark.read(self._replica.run, encoded)
        accepted = self._replica.acceptor.accepted_in(self._replica.round)
        is_voted = accepted is not None and accepted.value == encoded
        run = self._replica.run_of(value)
        is_unscored = isinstance(run.charter.quality, NoFloor) or value.is_empty
        if is_unscored or is_voted or not objection_applies(roster.ballot, ballot):
            return None
        is_its_own = roster.ballot.leader == ballot.leader
        if is_its_own and self._peer.me in roster.index and not self.direct_votes.was_put(value):
            return "a proposal of a base that its leader has not put to the members"
        if left_out := self.direct_votes.left_out(run, roster, value):
            return f"a proposal whose outcome would be the other one with the votes of {', '.join(left_out)}"
        has_objected = value_digest(encoded) in self.direct_votes.objected
        return "a proposal that this peer has objected to before" if has_objected else None
