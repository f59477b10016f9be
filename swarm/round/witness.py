"""Implements a witness: a voter that holds no model, and answers leaders without joining their groups.

A witness follows the chain of records, so it knows the open round, the leader of each attempt, and which values may
follow. No peer can make it promise a round that is not next, or another peer's ballot.

A value is a round's proposed outcome, and names its *results*, the averaged chunks, only by their digests. A witness
does not hold the results. It therefore votes only for a value that already has the votes of more than half of its
roster's vote weight, so that a majority of the holders has the results on disk. A value that a later attempt proposes
again needs only that leader's vote, because members are then missing, and no other value may replace it.

Like any voter, a witness refuses a value if the quality votes that members sent it directly would reverse the outcome.
"""

from dataclasses import dataclass, field

from swarm.chain.position import ChainPosition
from swarm.chain.records import count_votes, rules_after, value_digest
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.round.acceptor import Acceptor
from swarm.round.direct_votes import DirectVotes, objection_applies
from swarm.storage.stored_chain import StoredChain

Elsewhere = wire.NeedRecords | wire.RecordIs | wire.Refusal
"""A witness's answers when a request is not about its open round, or does not come from the ballot's leader."""


@dataclass(frozen=True)
class Witness:
    """A peer that promises and votes in rounds, and takes no other part in them."""

    run: Run
    identity: Identity
    acceptor: Acceptor
    chain: StoredChain
    direct_votes: DirectVotes = field(default_factory=DirectVotes)
    """The quality votes that members have sent to this witness."""

    async def learn(self, record: bytes) -> None:
        """Follow the chain by one record.

        Raises:
            ProtocolError: The record is for the open round, and is invalid.
        """
        await self.chain.advance(record)

    def hear(self, author: PeerId, answer: wire.CastQuality | wire.NoQuality) -> None:
        """Keep a member's quality vote on a candidate base.

        Raises:
            ProtocolError: The vote is not that member's own.
        """
        self.direct_votes.note(self.run, self.chain.position.round + 1, author, answer)

    async def restart(self, documents: tuple[bytes, ...]) -> None:
        """Follow the founders' restart, which names new voters.

        Raises:
            ProtocolError: The restart is not valid on this chain.
        """

        async def begin_term(position: ChainPosition) -> None:
            await self.acceptor.begin_term(position.round, position.voter_set.term)

        await self.chain.restart(documents, begin_term)

    async def prepare(self, request: wire.Prepare, remote: PeerId) -> wire.PromiseIs | Elsewhere:
        """Promise durably to vote in no lower ballot of the open round, and report the highest vote so far."""
        redirect = self._redirect(request.round, request.ballot, remote)
        if redirect is not None:
            return redirect
        if not await self.acceptor.promise(request.round, request.ballot):
            return wire.Refusal("promised", "a later attempt has this witness's promise")
        promise = wire.Promise(self.run.id, request.round, request.ballot, self.acceptor.accepted_in(request.round))
        return wire.PromiseIs(wire.seal(self.identity, promise))

    async def vote(self, request: wire.AskVote, remote: PeerId) -> wire.CastVote | Elsewhere:
        """Vote durably for a value of the open round, if the request shows that enough peers hold its results."""
        proposal = wire.unseal(request.proposal, wire.Proposal)
        digest = value_digest(request.value)
        if request.proposal.author != proposal.ballot.leader or proposal.run_id != self.run.id:
            raise ProtocolError("a proposal that is not its leader's, or of another run")
        if proposal.value_digest != digest:
            raise ProtocolError("a proposal whose value is another one")
        redirect = self._redirect(proposal.round, proposal.ballot, remote)
        if redirect is not None:
            return redirect

        # A peer saves the results before it votes, so each vote in the request proves that its author holds them.
        value, roster = self.chain.position.read(self.run, request.value)
        if len(request.votes) > len(roster.participants):
            raise ProtocolError("more votes than there are peers in the roster")
        voters_by_ballot = count_votes(request.votes, self.run, proposal.round, digest)
        holders = voters_by_ballot.get(proposal.ballot, frozenset())
        is_proposed_again = proposal.ballot > roster.ballot and proposal.ballot.leader in holders
        if not roster.vote_weights.is_majority(holders) and not is_proposed_again:
            return wire.Refusal("too_few_holders", "no more than half of the roster's votes are for this value")

        run = self.run.under(rules_after(self.chain.position.rules, value))
        if objection_applies(roster.ballot, proposal.ballot) and self.direct_votes.left_out(run, roster, value):
            return wire.Refusal("votes_left_out", "its outcome would be the other one with all its quality votes")

        if not await self.acceptor.accept(proposal.round, proposal.ballot, request.value):
            return wire.Refusal("promised", "a later attempt has this witness's promise")
        vote = wire.Vote(self.run.id, proposal.round, proposal.ballot, digest)
        return wire.CastVote(wire.seal(self.identity, vote))

    def _redirect(self, round_number: int, ballot: wire.Ballot, remote: PeerId) -> Elsewhere | None:
        """Return the answer to a misplaced request, or None if `remote` leads this ballot of the open round."""
        position = self.chain.position
        if not 1 <= round_number <= wire.MAX_ROUND:
            raise ProtocolError(f"there is no round {round_number}")
        if remote != ballot.leader:
            return wire.Refusal("not_the_leader", "only the leader of a ballot may ask about it")
        if round_number > position.round + 1:
            return wire.NeedRecords(position.round + 1)

        record = self.chain.record(round_number)
        if record is not None:
            return wire.RecordIs(record)
        if not position.voter_set.has_ballot(self.run.id, round_number, ballot):
            return wire.Refusal("no_such_ballot", f"no attempt of round {round_number} has this ballot")
        return None
