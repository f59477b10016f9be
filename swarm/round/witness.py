"""A witness: an acceptor that holds no state and votes for leaders it has not joined.

A witness follows the chain of records. So it knows the open round, the leader of each attempt, and the values that may
follow. No peer can make it promise a round that is not next, or another peer's ballot.

A witness does not hold the results. So it votes only for values that have votes from more than half of the roster's
voices (swarm.chain.participant). A majority of the holders then has the results on disk. A value proposed again by a
later attempt needs its leader's vote only: members are missing, and no other value may replace it.

Like an elector, a witness refuses a value if the quality votes that members told it would turn the outcome.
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
"""Answers of a witness if the round is not the one after its last record, or if the peer does not lead it."""


@dataclass(frozen=True)
class Witness:
    """Promises and votes in rounds, and takes no other part in them."""

    run: Run
    identity: Identity
    acceptor: Acceptor
    chain: StoredChain
    direct_votes: DirectVotes = field(default_factory=DirectVotes)
    """Quality votes that members have told this witness directly."""

    async def learn(self, record: bytes) -> None:
        """Follows the chain by one record. Raises ProtocolError if it is for the open round and not valid."""
        await self.chain.advance(record)

    def hear(self, author: PeerId, word: wire.CastQuality | wire.NoQuality) -> None:
        """Keeps a member's vote on a candidate base. Raises ProtocolError for a vote that is not the member's own."""
        self.direct_votes.note(self.run, self.chain.mark.round + 1, author, word)

    async def restart(self, documents: tuple[bytes, ...]) -> None:
        """Follows a founders' restart to another electorate. Raises ProtocolError for one that is not valid here."""

        async def going_back(mark: ChainPosition) -> None:
            await self.acceptor.begin_term(mark.round, mark.voter_set.term)

        await self.chain.restart(documents, going_back)

    async def prepare(self, request: wire.Prepare, remote: PeerId) -> wire.PromiseIs | Elsewhere:
        """Promises, durably, to vote in no lower ballot of the open round."""
        elsewhere = self._elsewhere(request.round, request.ballot, remote)
        if elsewhere is not None:
            return elsewhere
        if not await self.acceptor.promise(request.round, request.ballot):
            return wire.Refusal("promised", "a later attempt has this witness's promise")
        promise = wire.Promise(self.run.id, request.round, request.ballot, self.acceptor.accepted_in(request.round))
        return wire.PromiseIs(wire.seal(self.identity, promise))

    async def vote(self, request: wire.AskVote, remote: PeerId) -> wire.CastVote | Elsewhere:
        """Votes, durably, for a value of the open round that more than half of its roster's voices hold."""
        proposal = wire.unseal(request.proposal, wire.Proposal)
        digest = value_digest(request.value)
        if request.proposal.author != proposal.ballot.leader or proposal.run_id != self.run.id:
            raise ProtocolError("a proposal that is not its leader's, or of another run")
        if proposal.value_digest != digest:
            raise ProtocolError("a proposal whose value is another one")
        elsewhere = self._elsewhere(proposal.round, proposal.ballot, remote)
        if elsewhere is not None:
            return elsewhere
        value, roster = self.chain.mark.read(self.run, request.value)
        if len(request.votes) > len(roster.participants):
            raise ProtocolError("more votes than there are peers in the roster")
        by_ballot = count_votes(request.votes, self.run, proposal.round, digest)
        voted = by_ballot.get(proposal.ballot, frozenset())
        is_again = proposal.ballot > roster.ballot and proposal.ballot.leader in voted
        if not roster.vote_weights.is_majority(voted) and not is_again:
            return wire.Refusal("too_few_holders", "no more than half of the roster's voices are for this value")
        run = self.run.under(rules_after(self.chain.mark.rules, value))
        if objection_applies(roster.ballot, proposal.ballot) and self.direct_votes.left_out(run, roster, value):
            return wire.Refusal("votes_left_out", "its outcome would be the other one with all its quality votes")
        if not await self.acceptor.accept(proposal.round, proposal.ballot, request.value):
            return wire.Refusal("promised", "a later attempt has this witness's promise")
        vote = wire.Vote(self.run.id, proposal.round, proposal.ballot, digest)
        return wire.CastVote(wire.seal(self.identity, vote))

    def _elsewhere(self, round_number: int, ballot: wire.Ballot, remote: PeerId) -> Elsewhere | None:
        """None if this is the open round and `remote` leads this ballot of it."""
        mark = self.chain.mark
        if not 1 <= round_number <= wire.MAX_ROUND:
            raise ProtocolError(f"there is no round {round_number}")
        if remote != ballot.leader:
            return wire.Refusal("not_the_leader", "only the leader of a ballot may ask about it")
        if round_number > mark.round + 1:
            return wire.NeedRecords(mark.round + 1)
        record = self.chain.record(round_number)
        if record is not None:
            return wire.RecordIs(record)
        if not mark.voter_set.has_ballot(self.run.id, round_number, ballot):
            return wire.Refusal("no_such_ballot", f"no attempt of round {round_number} has this ballot")
        return None
