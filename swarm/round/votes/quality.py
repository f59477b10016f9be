"""Lets the members vote on the quality of a candidate base, between an attempt's all-reduce and its proposal.

This happens only if the charter sets a *quality floor*. The *candidate* is the Shared Base that the round would lead
to, and a member *scores* it by comparing its loss on held-out data with that of the present base.

    leader      tells its followers which state the results lead to, scores it itself, and collects their votes until
                all have answered or time is up. The votes go into the value, and `swarm.chain.quality` counts them.
    follower    computes the candidate from its own results, has its trainer score it, and sends its vote to the leader
                and to every voter (`direct_votes.py`)
    voter       refuses any value whose outcome the votes that it received directly would reverse

A member without held-out data, or with other results than the leader's, answers that it casts no vote. Nobody can check
a quality vote, because it is a member's claim about its own data, so rejecting a base takes more than half of them.

A voter also objects to a value if it is in the roster but was not asked to score the candidate, or if it has objected
to that value before. After a few attempts (`objection_applies`), an objection holds only against the value's own
leader, because the other voters may have decided the value. A peer never objects to a value that it has voted for.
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
from swarm.round.attempts.broadcast import Broadcast
from swarm.round.attempts.followers import FollowerConnection
from swarm.round.local_peer import LocalPeer
from swarm.round.outcome import ComputedState
from swarm.round.replica import Replica
from swarm.round.timing.deadlines import AdaptiveDeadlines, Phase
from swarm.round.votes.direct_votes import DirectVotes, objection_applies
from swarm.round.votes.scorer import Scorer
from swarm.sovereignty.permit import Denied, Permit
from swarm.storage.head import Successor, unchanged_successor

_IN_TRANSIT_SHARE = 0.5
"""How long a voter waits after a proposal for quality votes in transit, as a share of the charter's shortest deadline
(`floor_s`, which is unrelated to the quality floor)."""


@dataclass(frozen=True)
class QualityOutcome:
    """The members' votes on a candidate and what follows from them, as a value states it."""

    candidate: bytes
    votes: tuple[wire.Sealed, ...]
    is_rejected: bool
    successor: Successor
    """The state that the round leads to: the candidate, or the unchanged head if it is rejected."""


@dataclass(frozen=True)
class QualityAnswer:
    """A peer's vote on a candidate with the gate's permit to send it, or its statement that it casts no vote."""

    frame: wire.CastQuality | wire.NoQuality
    permit: Permit | None = None


class QualityFloor:
    """This peer's part in quality votes, as a leader, as a member and as a voter."""

    def __init__(
        self, peer: LocalPeer, replica: Replica, broadcast: Broadcast, deadlines: AdaptiveDeadlines, changed: Signal
    ) -> None:
        """The signal `changed` fires whenever a follower or a member has answered."""
        self._peer = peer
        self._replica = replica
        self._broadcast = broadcast
        self._deadlines = deadlines
        self._changed = changed
        self.direct_votes = DirectVotes()

    # --- as a leader --------------------------------------------------------------------------------------------------

    async def hold_quality_vote(
        self, roster: Roster, followers: Sequence[FollowerConnection], computed: ComputedState, scorer: Scorer | None
    ) -> QualityOutcome:
        """Collect and count the roster's votes on a computed state. Without a quality floor, accept it unasked."""
        if isinstance(self._replica.run.charter.quality, NoFloor):
            return QualityOutcome(b"", (), False, computed.successor)

        candidate = computed.successor.state_digest
        votes = await self._collect_votes(roster, followers, computed, scorer)
        tally = tally_of(self._replica.run, roster, votes, base=self._replica.head.state_digest, candidate=candidate)
        successor = unchanged_successor(self._replica.head) if tally.is_rejected else computed.successor
        return QualityOutcome(candidate, votes, tally.is_rejected, successor)

    async def _collect_votes(
        self, roster: Roster, followers: Sequence[FollowerConnection], computed: ComputedState, scorer: Scorer | None
    ) -> tuple[wire.Sealed, ...]:
        """Ask all peers for their votes, including this leader, and wait until all have answered or time is up."""
        began_s = monotonic_s()
        candidate = computed.successor.state_digest
        for follower in followers:
            follower.quality = None
        self._broadcast.send_to_all(followers, wire.AskQuality(computed.chunk_digests, candidate))

        deadline_s = began_s + self._deadlines.limit_for_run(self._replica.run, Phase.SCORE, roster.ballot.attempt)
        # A peer whose stream has broken may still send its vote to the other voters, which wait `floor_s` for it
        # (`check_against_direct_votes`). The leader waits as long, or they would object to its value.
        deadline_for_lost_s = min(began_s + self._replica.run.charter.deadlines.floor_s, deadline_s)

        scoring = asyncio.create_task(self._cast_own_vote(computed, scorer))
        scoring.add_done_callback(lambda _: self._changed.fire())
        try:
            while True:
                silent = [follower for follower in followers if follower.quality is None]
                if scoring.done() and not silent:
                    self._deadlines.observe(Phase.SCORE, monotonic_s() - began_s)
                    break
                are_only_lost_missing = scoring.done() and all(follower.is_lost for follower in silent)
                until_s = deadline_for_lost_s if are_only_lost_missing else deadline_s
                left_s = until_s - monotonic_s()
                if left_s <= 0:
                    break
                await self._changed.wait_within(left_s)
            if scoring.done():
                scoring.result()  # raises the task's error, if it had one
        finally:
            scoring.cancel()

        votes = dict(self.direct_votes.votes(roster, candidate))
        for follower in followers:
            if isinstance(follower.quality, wire.CastQuality):
                votes[follower.peer] = follower.quality.vote
        return tuple(self._valid_votes(roster, votes, candidate))

    async def _cast_own_vote(self, computed: ComputedState, scorer: Scorer | None) -> None:
        answer = await self.own_answer(computed, computed.successor.state_digest, scorer)
        self.send_to_voters(answer, self._peer.me)

    def _valid_votes(self, roster: Roster, votes: dict[PeerId, wire.Sealed], candidate: bytes) -> list[wire.Sealed]:
        """Return the valid votes, sorted by peer id. A single bad vote would make the whole value invalid."""
        base = self._replica.head.state_digest
        valid: list[wire.Sealed] = []
        for peer, vote in sorted(votes.items()):
            try:
                if vote.author != peer:
                    raise ProtocolError("a quality vote of somebody else")
                tally_of(self._replica.run, roster, (vote,), base=base, candidate=candidate)
            except ProtocolError as error:
                self._peer.sink(events.FrameRefused(peer=peer, reason=str(error)))
                continue
            valid.append(vote)
        return valid

    # --- as a member --------------------------------------------------------------------------------------------------

    async def own_answer(
        self, computed: ComputedState | None, candidate: bytes, scorer: Scorer | None
    ) -> QualityAnswer:
        """Return this peer's signed vote on a candidate, or `NoQuality` if it lacks results, data or a permit."""
        no_vote = QualityAnswer(wire.NoQuality(self._replica.round, candidate))
        rule = self._replica.run.charter.quality
        if computed is None or computed.successor.is_released or scorer is None or isinstance(rule, NoFloor):
            return no_vote

        head = self._replica.head
        successor = computed.successor
        with head.base_N.pin() as base_N, successor.vectors[0].pin() as candidate_N:
            opinion = await scorer.opinion(
                (head.state_digest, base_N), (successor.state_digest, candidate_N), rule.tolerance_percent
            )
        if opinion is None:
            return no_vote

        # A vote reveals something about the held-out data, so the data policy decides whether it may leave.
        permit = self._peer.gate.check_verdict(round_number=self._replica.round)
        if isinstance(permit, Denied):
            self._peer.note(f"no quality vote of round {self._replica.round}: {permit.reason} ({permit.code})")
            return no_vote
        vote = wire.QualityVote(
            run_id=self._replica.run.id,
            round=self._replica.round,
            base_digest=head.state_digest,
            candidate=successor.state_digest,
            accepts=opinion.accepts,
            change_percent=opinion.change_percent if self._peer.gate.may_report_loss_change else None,
        )
        return QualityAnswer(wire.CastQuality(self._peer.seal(vote)), permit)

    def send_to_voters(self, answer: QualityAnswer, leader: PeerId) -> None:
        """Send this peer's answer to all dialable voters but the leader, so that no leader can omit it unnoticed."""
        self.receive_vote(self._peer.me, answer.frame)
        voter_set = self._replica.voter_set
        recipients = voter_set.voters - voter_set.undialable - {self._peer.me, leader}
        self._peer.in_background(self._peer.push(sorted(recipients), answer.frame, answer.permit))

    # --- as a voter ---------------------------------------------------------------------------------------------------

    def receive_vote(self, author: PeerId, answer: wire.CastQuality | wire.NoQuality) -> None:
        """Keep an answer that its author has sent directly.

        Raises:
            ProtocolError: The vote is not the author's own.
        """
        self.direct_votes.note(self._replica.run, self._replica.round, author, answer)
        self._changed.fire()

    async def check_against_direct_votes(self, ballot: wire.Ballot, asked_s: float, encoded: bytes) -> None:
        """Wait for the members whose votes a new value lacks, and then check the value against their answers.

        Members get `floor_s` from `asked_s`, as every leader grants them. They also get a part of that from now on,
        because their votes take another path than the proposal and may still be in transit.

        Raises:
            ProtocolError: This peer objects to the value.
        """
        value, roster = self._replica.head.position.read(self._replica.run, encoded)
        if roster.ballot == ballot and value.is_scored:
            floor_s = self._replica.run_of(value).charter.deadlines.floor_s
            until_s = max(asked_s + floor_s, monotonic_s() + _IN_TRANSIT_SHARE * floor_s)
            while self.direct_votes.awaited_peers(roster, value):
                left_s = until_s - monotonic_s()
                if left_s <= 0:
                    break
                await self._changed.wait_within(left_s)

        reason = self.objection(ballot, encoded)
        if reason is not None:
            self.direct_votes.objected.add(value_digest(encoded))
            raise ProtocolError(reason)

    def objection(self, ballot: wire.Ballot, encoded: bytes) -> str | None:
        """Return this peer's objection to a value that is proposed in `ballot`, or None if it has none."""
        value, roster = self._replica.head.position.read(self._replica.run, encoded)
        if not value.is_scored:
            return None

        # A value that may be decided must be able to commit, or the round could never end.
        accepted = self._replica.acceptor.accepted_in(self._replica.round)
        has_voted_for_it = accepted is not None and accepted.value == encoded
        if has_voted_for_it or not objection_applies(roster.ballot, ballot):
            return None

        is_leaders_own = roster.ballot.leader == ballot.leader
        if is_leaders_own and self._peer.me in roster.index and not self.direct_votes.was_requested(value):
            return "a proposal of a base that its leader has not put to the members"
        omitted = self.direct_votes.left_out(self._replica.run_of(value), roster, value)
        if omitted:
            return f"a proposal whose outcome would be the other one with the votes of {', '.join(omitted)}"
        if value_digest(encoded) in self.direct_votes.objected:
            return "a proposal that this peer has objected to before"
        return None
