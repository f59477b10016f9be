"""Proposes a leader's value, and collects votes until they form a certificate. This is phase 2 of Paxos.

A *value* is the outcome that a leader proposes for a round, and a *certificate* is a quorum of signed votes for it.
Followers send their votes on the streams with which they joined. *Witnesses*, the voters that hold no model, never
join, and are asked separately. `lead.py` calls the methods of `VoteCollection` in the order in which they appear here.
"""

import asyncio
from collections.abc import Set
from contextlib import suppress

from swarm import events
from swarm.chain import records
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.round import broadcast
from swarm.round.context import Context
from swarm.round.deadlines import Phase
from swarm.round.followers import PAUSE_PER_FOLLOWER_S, FollowerConnection
from swarm.round.outcome import AttemptError
from swarm.round.shared_steps import Candidate
from swarm.round.witness_client import ask_vote


class VoteCollection:
    """The vote on one value in one attempt that this peer leads. Its deadline begins when it is created."""

    def __init__(self, ctx: Context, ballot: wire.Ballot, candidate: Candidate) -> None:
        self._ctx = ctx
        self._ballot = ballot
        self._candidate = candidate
        self._deadline_s = monotonic_s() + ctx.limit_s(Phase.VOTE, ballot.attempt)
        self._voter_set = ctx.voter_set
        _, self.roster = ctx.head.position.read(ctx.run, candidate.encoded)
        self._roster_peers = frozenset(self.roster.peers)
        self._proposal = ctx.peer.seal(wire.Proposal(ctx.run.id, ctx.round, ballot, candidate.digest))

        self.recipients: list[FollowerConnection] = []
        """The followers that have been sent the proposal."""
        self._votes: dict[PeerId, wire.Sealed] = {}
        """The verified votes so far, by author."""
        self._witness_tasks: list[asyncio.Task[None]] = []

    def send_proposal(self, have_roster: Set[FollowerConnection]) -> None:
        """Send the proposal to the followers. Those in `have_roster` get the value without its roster.

        The other followers joined too late for the roster, and need the whole value. If there are many of them, only a
        few get the proposal, voters first, and the rest wait for the record.
        """
        ctx = self._ctx
        followers = ctx.followers.connected(ctx.round, self._ballot)
        punctual = [follower for follower in followers if follower in have_roster]
        late = [follower for follower in followers if follower not in have_roster]
        if punctual and broadcast.are_many(len(late)):
            late.sort(key=lambda follower: follower.peer not in ctx.voter_set.voters)
            late = late[: broadcast.MAX_DIRECT_COPIES]

        encoded = self._candidate.encoded
        ctx.broadcast.send_to_all(punctual, wire.Propose(self._proposal, records.without_roster(encoded)))
        ctx.broadcast.send_to_all(late, wire.Propose(self._proposal, encoded))
        self.recipients = sorted((*punctual, *late), key=lambda follower: follower.peer)

    async def wait_for_first_vote(self) -> bool:
        """Wait until a follower has voted for the value. Return False if none is left to do so, or the time is up."""
        while not any(self._has_valid_vote(follower) for follower in self.recipients):
            may_still_vote = any(not follower.is_lost and follower.vote is None for follower in self.recipients)
            if not may_still_vote:
                return False
            if not await self._ctx.followers.changed.wait_within(self._deadline_s - monotonic_s()):
                return False
        return True

    async def collect(self, own_vote: wire.Sealed, *, drops_silent_followers: bool) -> tuple[wire.Sealed, ...]:
        """Wait until the votes decide the value, and return the certificate.

        Args:
            drops_silent_followers: Whether the leader probes its followers and drops those that do not answer. It then
                knows before the deadline if too few are left.

        Raises:
            AttemptError: Too few voters are left, or the time is up.
        """
        ctx = self._ctx
        # If the value withdraws a voter's passport, that voter counts only if the roster lists it with a new one.
        rules = records.rules_after(ctx.head.rules, self._candidate.value)
        disqualified = self._voter_set.withdrawn(rules) - self._roster_peers

        self._votes[ctx.me] = own_vote
        has_asked_witnesses = False
        while True:
            self._take_followers_votes(disqualified)
            if not has_asked_witnesses:
                evidence = self._evidence_for_witnesses(own_vote)
                if evidence is not None:
                    has_asked_witnesses = True
                    self._ask_witnesses(evidence)

            if self._voter_set.decides(self._votes, self._roster_peers):
                return self._certificate()
            if drops_silent_followers and not self._can_still_decide():
                raise AttemptError("too many voters have left or fallen silent")
            left_s = self._deadline_s - monotonic_s()
            if left_s <= 0 or not await ctx.followers.changed.wait_within(left_s):
                raise AttemptError("too few votes came back in time")
            await asyncio.sleep(PAUSE_PER_FOLLOWER_S * len(self.recipients))

    def close(self) -> None:
        """Stop asking witnesses."""
        for task in self._witness_tasks:
            task.cancel()

    def _certificate(self) -> tuple[wire.Sealed, ...]:
        """Return just enough votes for a quorum, or all voters' votes if the charter lets a minority decide."""
        voter_set = self._voter_set
        voters = sorted(voter_set.voters & self._votes.keys())
        signers = voters if voter_set.allows_minority else voter_set.first_quorum(voters)
        return tuple(self._votes[peer] for peer in signers)

    def _can_still_decide(self) -> bool:
        """Return whether the remaining voters could complete a certificate."""
        ctx = self._ctx
        connected = {follower.peer for follower in ctx.followers.connected(ctx.round, self._ballot)}
        return ctx.voter_set.decides({*self._votes, *connected, *ctx.voter_set.witnesses}, self._roster_peers)

    def _expected_vote(self) -> wire.Vote:
        """Return the only vote that counts in this attempt: one for this run, round, ballot and value."""
        return wire.Vote(self._ctx.run.id, self._ctx.round, self._ballot, self._candidate.digest)

    # --- followers ----------------------------------------------------------------------------------------------------

    def _take_followers_votes(self, disqualified: Set[PeerId]) -> None:
        for follower in self.recipients:
            is_new = follower.peer not in self._votes and follower.peer not in disqualified
            if follower.vote is not None and is_new and self._has_valid_vote(follower):
                self._votes[follower.peer] = follower.vote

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

    # --- witnesses ----------------------------------------------------------------------------------------------------

    def _evidence_for_witnesses(self, own_vote: wire.Sealed) -> tuple[wire.Sealed, ...] | None:
        """Return the votes that will convince a witness, or None if there are not enough yet.

        A witness does not store the round's means, so it votes only on evidence that others do (`witness.py`). That is
        the votes of most of the roster, or for a value from an earlier attempt, the leader's own vote.
        """
        if self.roster.ballot < self._ballot:
            return (own_vote,)
        if self.roster.vote_weights.is_majority(self._votes):
            return tuple(self._votes[peer] for peer in sorted(self._roster_peers & self._votes.keys()))
        return None

    def _ask_witnesses(self, evidence: tuple[wire.Sealed, ...]) -> None:
        question = wire.AskVote(self._proposal, self._candidate.encoded, evidence)
        for witness in sorted(self._voter_set.witnesses - {self._ctx.me}):
            self._witness_tasks.append(asyncio.create_task(self._ask_witness(witness, question)))

    async def _ask_witness(self, witness: PeerId, question: wire.AskVote) -> None:
        ctx = self._ctx
        with suppress(StreamLostError, ProtocolError):  # a witness that cannot be reached has not voted
            signed_vote = await ask_vote(ctx.peer, ctx.replica, witness, question, self._expected_vote())
            if signed_vote is not None:
                self._votes[witness] = signed_vote
                ctx.followers.changed.fire()
