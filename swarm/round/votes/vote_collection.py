"""Proposes a leader's value, and collects votes until they form a certificate. This is phase 2 of Paxos.

A *value* is the outcome that a leader proposes for a round, and a *certificate* is a quorum of signed votes for it.
Followers send their votes on the streams with which they joined. *Witnesses*, the voters that hold no model, never
join, and are asked separately. If the run tolerates faults, *endorsements* are collected first, in the same way.
`swarm.round.attempts.lead` calls the methods of `VoteCollection` in the order in which they appear here.
"""

import asyncio
from collections.abc import Callable, Mapping, Set
from contextlib import suppress

from swarm import events
from swarm.chain import records
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import StreamLostError
from swarm.round.attempts import broadcast
from swarm.round.attempts.followers import PAUSE_PER_FOLLOWER_S, FollowerConnection
from swarm.round.attempts.shared_steps import Candidate
from swarm.round.context import Context
from swarm.round.outcome import AttemptError
from swarm.round.timing.deadlines import Phase
from swarm.round.votes.witness_client import ask_signature

_Statement = wire.Endorsement | wire.Vote
_Signatures = dict[PeerId, wire.Sealed]
"""Verified signatures of one statement, by author."""
_MakeQuestion = Callable[[Mapping[PeerId, wire.Sealed]], wire.AskEndorsement | wire.AskVote | None]
"""Given the signatures so far, returns the request for the witnesses, or None if it would not convince them yet."""


class VoteCollection:
    """The vote on one value in one attempt that this peer leads. Its deadline begins when it is created."""

    def __init__(
        self,
        ctx: Context,
        ballot: wire.Ballot,
        candidate: Candidate,
        justification: tuple[wire.Sealed, ...] = (),
        *,
        drops_silent_followers: bool = False,
    ) -> None:
        """Prepare the vote.

        Args:
            justification: A quorum's endorsements of this value from an earlier attempt, if it has any.
            drops_silent_followers: Whether the leader probes its followers and drops those that do not answer. It then
                knows before the deadline if too few are left.
        """
        self._ctx = ctx
        self._ballot = ballot
        self._candidate = candidate
        self._justification = justification
        self._drops_silent_followers = drops_silent_followers
        self._deadline_s = monotonic_s() + ctx.limit_s(Phase.VOTE, ballot.attempt)
        self._voter_set = ctx.voter_set
        _, self.roster = ctx.head.position.read(ctx.run, candidate.encoded)
        self._roster_peers = frozenset(self.roster.peers)
        self._proposal = ctx.peer.seal(wire.Proposal(ctx.run.id, ctx.round, ballot, candidate.digest))

        self.recipients: list[FollowerConnection] = []
        """The followers that have been sent the proposal."""
        self._expected_vote = wire.Vote(ctx.run.id, ctx.round, ballot, candidate.digest)
        """The only vote that counts in this attempt."""
        self._endorsements: tuple[wire.Sealed, ...] = ()
        self._refused: dict[PeerId, wire.Sealed] = {}
        """Each follower's last invalid signature, so that it is verified and reported only once."""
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
            # If some voters are faulty, a quorum may need all the others.
            late_voters = sum(follower.peer in ctx.voter_set.voters for follower in late) if ctx.voter_set.faults else 0
            late = late[: max(broadcast.MAX_DIRECT_COPIES, late_voters)]

        encoded = self._candidate.encoded
        ctx.broadcast.send_to_all(
            punctual, wire.Propose(self._proposal, records.without_roster(encoded), self._justification)
        )
        ctx.broadcast.send_to_all(late, wire.Propose(self._proposal, encoded, self._justification))
        self.recipients = sorted((*punctual, *late), key=lambda follower: follower.peer)

    async def wait_for_first_vote(self) -> bool:
        """Wait until a follower has voted for the value. Return False if none is left to do so, or the time is up."""
        while not any(self._signature_of(follower, self._expected_vote) for follower in self.recipients):
            may_still_vote = any(not follower.is_lost and follower.vote is None for follower in self.recipients)
            if not may_still_vote:
                return False
            if not await self._ctx.followers.changed.wait_within(self._deadline_s - monotonic_s()):
                return False
        return True

    async def collect_endorsements(self, own_endorsement: wire.Sealed) -> tuple[wire.Sealed, ...]:
        """Wait until a quorum has endorsed the value, and send their endorsements to the voters. Return them too.

        Raises:
            AttemptError: Too few voters are left, or the time is up.
        """
        ctx = self._ctx
        expected = wire.Endorsement(ctx.run.id, ctx.round, self._ballot, self._candidate.digest)
        self._endorsements = await self._collect(expected, own_endorsement, self._request_for_endorsements)
        for follower in self.recipients:
            if follower.peer in self._voter_set.voters:
                follower.send(wire.EndorsementsAre(self._endorsements))
        self._deadline_s = monotonic_s() + ctx.limit_s(Phase.VOTE, self._ballot.attempt)
        return self._endorsements

    async def collect_votes(self, own_vote: wire.Sealed) -> tuple[wire.Sealed, ...]:
        """Wait until the votes decide the value, and return the certificate.

        Raises:
            AttemptError: Too few voters are left, or the time is up.
        """
        return await self._collect(self._expected_vote, own_vote, self._request_for_votes)

    def close(self) -> None:
        """Stop asking witnesses."""
        for task in self._witness_tasks:
            task.cancel()

    async def _collect(
        self, expected: _Statement, own_signature: wire.Sealed, make_question: _MakeQuestion
    ) -> tuple[wire.Sealed, ...]:
        """Wait until a quorum has signed a statement, and return its signatures."""
        ctx = self._ctx
        rule = self._voter_set.rule
        # If the value withdraws a voter's passport, that voter counts only if the roster lists it with a new one.
        rules = records.rules_after(ctx.head.rules, self._candidate.value)
        disqualified = self._voter_set.withdrawn(rules) - self._roster_peers

        signatures: _Signatures = {ctx.me: own_signature}
        has_asked_witnesses = False
        while True:
            for follower in self.recipients:
                if follower.peer not in signatures and follower.peer not in disqualified:
                    signature = self._signature_of(follower, expected)
                    if signature is not None:
                        signatures[follower.peer] = signature
            if not has_asked_witnesses:
                question = make_question(signatures)
                if question is not None:
                    has_asked_witnesses = True
                    self._ask_witnesses(question, expected, signatures)

            if rule.decides(signatures, self._roster_peers):
                return tuple(signatures[peer] for peer in rule.certificate_signers(sorted(signatures)))
            if self._drops_silent_followers and not self._can_still_decide(signatures):
                raise AttemptError("too many voters have left or fallen silent")
            left_s = self._deadline_s - monotonic_s()
            if left_s <= 0 or not await ctx.followers.changed.wait_within(left_s):
                kind = "votes" if isinstance(expected, wire.Vote) else "endorsements"
                raise AttemptError(f"too few {kind} came back in time")
            await asyncio.sleep(PAUSE_PER_FOLLOWER_S * len(self.recipients))

    def _can_still_decide(self, signatures: _Signatures) -> bool:
        """Return whether the remaining voters could complete a certificate."""
        ctx = self._ctx
        connected = {follower.peer for follower in ctx.followers.connected(ctx.round, self._ballot)}
        return ctx.voter_set.rule.decides({*signatures, *connected, *ctx.voter_set.witnesses}, self._roster_peers)

    def _signature_of(self, follower: FollowerConnection, expected: _Statement) -> wire.Sealed | None:
        """Return a follower's own signature of the expected statement, or None if it has not sent one."""
        signed = follower.vote if isinstance(expected, wire.Vote) else follower.endorsement
        if signed is None or signed.author != follower.peer or signed == self._refused.get(follower.peer):
            return None
        try:
            if wire.unseal(signed, type(expected)) == expected:
                return signed
        except ProtocolError as error:
            self._ctx.sink(events.FrameRefused(peer=follower.peer, reason=str(error)))
        self._refused[follower.peer] = signed
        return None

    # --- witnesses ----------------------------------------------------------------------------------------------------
    # A witness does not store the round's means, so it signs only on evidence that other peers do (`witness.py`).

    def _request_for_endorsements(self, endorsements: Mapping[PeerId, wire.Sealed]) -> wire.AskEndorsement | None:
        evidence = self._evidence_of_holders(endorsements)
        if not evidence:
            return None
        return wire.AskEndorsement(self._proposal, self._candidate.encoded, evidence, self._justification)

    def _request_for_votes(self, votes: Mapping[PeerId, wire.Sealed]) -> wire.AskVote | None:
        evidence = self._evidence_of_holders(votes)
        if not evidence:
            return None
        return wire.AskVote(self._proposal, self._candidate.encoded, evidence, self._endorsements)

    def _evidence_of_holders(self, signatures: Mapping[PeerId, wire.Sealed]) -> tuple[wire.Sealed, ...]:
        """Return the signatures that convince a witness, or none while they are too few."""
        holders = self._voter_set.rule.convincing_holders(signatures.keys(), self.roster, self._ballot)
        return tuple(signatures[peer] for peer in holders)

    def _ask_witnesses(
        self, question: wire.AskEndorsement | wire.AskVote, expected: _Statement, signatures: _Signatures
    ) -> None:
        """Ask all witnesses in the background, and add their answers to `signatures`."""
        ctx = self._ctx

        async def ask(witness: PeerId) -> None:
            with suppress(StreamLostError, ProtocolError):  # a witness that cannot be reached has not signed
                signature = await ask_signature(ctx.peer, ctx.replica, witness, question, expected)
                if signature is not None:
                    signatures[witness] = signature
                    ctx.followers.changed.fire()

        for witness in sorted(self._voter_set.witnesses - {ctx.me}):
            self._witness_tasks.append(asyncio.create_task(ask(witness)))
