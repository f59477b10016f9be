"""Implements a witness: a voter that holds no model, and answers leaders without joining their groups.

A witness follows the chain of records, so it knows the open round, the leader of each attempt, and which values may
follow. No peer can make it promise a round that is not next, or another peer's ballot.

A value is a round's proposed outcome, and names its *results*, the averaged chunks, only by their digests. A witness
does not hold the results. It therefore votes only for a value that already has the votes of more than half of its
roster's vote weight, so that a majority of the holders has the results on disk. A value that a later attempt proposes
again needs only that leader's vote, because members are then missing, and no other value may replace it.

If the run tolerates faults, a witness endorses and locks like any voter, but only after voters of which one must be
honest have done so. It checks no means. It also helps the voters to agree on an attempt, by repeating their claims.

Like any voter, a witness refuses a value if the quality votes that members sent it directly would reverse the outcome.
"""

from dataclasses import dataclass, field

from swarm.chain.endorsements import check_vote_endorsements, read_endorsements, read_justification
from swarm.chain.position import ChainPosition
from swarm.chain.records import count_votes, rules_after, value_digest
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.round.timing.claims import Claims
from swarm.round.votes.acceptor import Acceptor
from swarm.round.votes.direct_votes import DirectVotes, objection_applies
from swarm.storage.stored_chain import StoredChain

Elsewhere = wire.NeedRecords | wire.RecordIs | wire.Refusal
"""A witness's answers when a request is not about its open round, or does not come from the ballot's leader."""
_PROMISED = wire.Refusal("promised", "a later attempt has this witness's promise")
_TOO_FEW_HOLDERS = wire.Refusal("too_few_holders", "too few of the peers that hold its results are for this value")
_VOTES_LEFT_OUT = wire.Refusal("votes_left_out", "its outcome would be the other one with all its quality votes")


@dataclass(frozen=True)
class Witness:
    """A peer that promises and votes in rounds, and takes no other part in them."""

    run: Run
    identity: Identity
    acceptor: Acceptor
    chain: StoredChain
    direct_votes: DirectVotes = field(default_factory=DirectVotes)
    """The quality votes that members have sent to this witness."""
    _attempt_claims: dict[tuple[int, int], Claims] = field(default_factory=dict[tuple[int, int], Claims])
    """The attempts that voters claim to be in. The only key is the open round with its term."""

    def status(self, request: wire.GetStatus, remote: PeerId) -> wire.Status:
        """Return this node's status, with the latest attempt that an honest voter is known to have reached."""
        position = self.chain.position
        voter_set = position.voter_set
        if (request.round, request.term) == (position.round + 1, voter_set.term):
            self._open_claims().note(voter_set, remote, max(0, min(request.attempt, wire.MAX_ROUND)))
        return wire.Status(position.round, position.digest, self._credible_attempt(), "bootstrap", term=voter_set.term)

    def _credible_attempt(self) -> int:
        return int(self._open_claims().credible(self.chain.position.voter_set) or 0)

    def _open_claims(self) -> Claims:
        position = self.chain.position
        open_round = (position.round + 1, position.voter_set.term)
        if open_round not in self._attempt_claims:
            self._attempt_claims.clear()
            self._attempt_claims[open_round] = Claims()
        return self._attempt_claims[open_round]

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
        """Report the highest vote in the open round, and if the ballot is credible, promise it durably first."""
        redirect = self._redirect(request.round, request.ballot, remote)
        if redirect is not None:
            return redirect

        # A faulty leader could ask for a promise that nobody can outbid. Locks keep the run safe without promises, so
        # the witness then makes one only for an attempt that an honest voter has reached.
        voter_set = self.chain.position.voter_set
        is_credible = voter_set.rule.believes({remote}) or request.ballot.attempt <= max(1, self._credible_attempt())
        if is_credible and not await self.acceptor.promise(request.round, request.ballot):
            return _PROMISED
        accepted = self.acceptor.vote_to_report(request.round, voter_set)
        promise = wire.Promise(self.run.id, request.round, request.ballot, accepted)
        return wire.PromiseIs(wire.seal(self.identity, promise))

    async def endorse(self, request: wire.AskEndorsement, remote: PeerId) -> wire.CastEndorsement | Elsewhere:
        """Endorse a value of the open round durably, if an honest voter has checked it and no lock forbids it."""
        proposal = self._read_proposal(request.proposal, request.value)
        redirect = self._redirect(proposal.round, proposal.ballot, remote)
        if redirect is not None:
            return redirect

        position = self.chain.position
        voter_set = position.voter_set
        ballot, authors = read_endorsements(request.endorsements, self.run, position, request.value)
        has_honest_holder = ballot == proposal.ballot and voter_set.includes_honest(authors & voter_set.peers)
        if not voter_set.faults or not has_honest_holder:
            return _TOO_FEW_HOLDERS
        justified_in = read_justification(request.justification, self.run, position, request.value, ballot)
        if justified_in is None and self._objects_to(request.value, ballot):
            return _VOTES_LEFT_OUT

        if not await self.acceptor.endorse(proposal.round, ballot, request.value, justified_in):
            return wire.Refusal("locked", "this witness is bound by a later attempt, or by its vote for another value")
        endorsement = wire.Endorsement(self.run.id, proposal.round, ballot, proposal.value_digest)
        return wire.CastEndorsement(wire.seal(self.identity, endorsement))

    async def vote(self, request: wire.AskVote, remote: PeerId) -> wire.CastVote | Elsewhere:
        """Vote durably for a value of the open round, if the request shows that enough peers hold its results."""
        proposal = self._read_proposal(request.proposal, request.value)
        ballot = proposal.ballot
        redirect = self._redirect(proposal.round, ballot, remote)
        if redirect is not None:
            return redirect

        if not self._has_enough_holders(request, proposal):
            return _TOO_FEW_HOLDERS
        check_vote_endorsements(request.endorsements, self.run, self.chain.position, request.value, ballot)
        # Endorsers have had their chance to object.
        if not request.endorsements and self._objects_to(request.value, ballot):
            return _VOTES_LEFT_OUT

        if not await self.acceptor.accept(proposal.round, ballot, request.value, request.endorsements):
            return _PROMISED
        vote = wire.Vote(self.run.id, proposal.round, ballot, proposal.value_digest)
        return wire.CastVote(wire.seal(self.identity, vote))

    def _read_proposal(self, signed: wire.Sealed, value: bytes) -> wire.Proposal:
        """Return a proposal, or raise ProtocolError unless its ballot's leader has signed it for this value."""
        proposal = wire.unseal(signed, wire.Proposal)
        if signed.author != proposal.ballot.leader or proposal.run_id != self.run.id:
            raise ProtocolError("a proposal that is not its leader's, or of another run")
        if proposal.value_digest != value_digest(value):
            raise ProtocolError("a proposal whose value is another one")
        return proposal

    def _has_enough_holders(self, request: wire.AskVote, proposal: wire.Proposal) -> bool:
        """Return whether enough peers have voted. A peer saves the results before it votes, so each one holds them."""
        position = self.chain.position
        rule = position.voter_set.rule
        _, roster = position.read(self.run, request.value)
        if len(request.votes) > len(rule.possible_holders(roster)):
            raise ProtocolError("more votes than there are peers in the roster")

        voters_by_ballot = count_votes(request.votes, self.run, proposal.round, proposal.value_digest)
        signers = voters_by_ballot.get(proposal.ballot, frozenset())
        return bool(rule.convincing_holders(signers, roster, proposal.ballot))

    def _objects_to(self, encoded: bytes, ballot: wire.Ballot) -> bool:
        """Return whether a value omits quality votes that would reverse its outcome."""
        position = self.chain.position
        value, roster = position.read(self.run, encoded)
        run = self.run.under(rules_after(position.rules, value))
        return objection_applies(roster.ballot, ballot) and bool(self.direct_votes.left_out(run, roster, value))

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
