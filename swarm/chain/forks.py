"""Decides whether two commit records prove that the run has forked, and who is to blame.

Two records prove a fork if both verify after the same predecessor, belong to the same term, and have different values.
Records of different terms prove nothing, because the founders may restart a run from any round. Nor do records under
the `available` quorum, which lets both sides of a partition continue.

Any two quorums share a voter, so somebody has signed both records. That alone is no fault:

  - In one ballot, an honest voter signs one value. Whoever has signed two has *equivocated*, and the votes prove it.
  - In a later ballot, an honest voter may sign another value. Paxos relies on that ballot's leader to propose a decided
    value again, so the leader is the suspect. It is innocent if a voter has hidden or lost its earlier vote, and the
    records cannot tell these cases apart.
"""

from dataclasses import dataclass

from swarm.chain.position import ChainPosition
from swarm.chain.records import Decided, count_votes, read_record
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire


@dataclass(frozen=True)
class Certificate:
    """The verified votes in one record."""

    digest: bytes
    """The digest of the value that they are for."""
    ballot: wire.Ballot
    """The ballot in which a quorum has voted."""
    signers_by_ballot: dict[wire.Ballot, frozenset[PeerId]]
    """All votes. A record may also hold surplus votes from other ballots."""

    @property
    def signers(self) -> frozenset[PeerId]:
        return frozenset[PeerId]().union(*self.signers_by_ballot.values())


@dataclass(frozen=True)
class ProvenFork:
    """Two certificates for different values of one round."""

    round: int
    voter_set: VoterSet
    """The voters of that round."""
    first: Certificate
    second: Certificate

    @property
    def term(self) -> int:
        return self.voter_set.term

    @property
    def signed_both(self) -> frozenset[PeerId]:
        """The voters that have signed both values, in any ballots."""
        return self.first.signers & self.second.signers

    @property
    def equivocators(self) -> frozenset[PeerId]:
        """The voters that have signed both values in the same ballot."""
        found = set[PeerId]()
        for ballot, signers in self.first.signers_by_ballot.items():
            found |= signers & self.second.signers_by_ballot.get(ballot, frozenset())
        return frozenset(found)

    @property
    def suspect(self) -> PeerId:
        """The leader of the later ballot, or of the only one."""
        return max(self.first.ballot, self.second.ballot).leader


def may_fork_by_design(run: Run) -> bool:
    """Return whether the run's quorum lets both sides of a partition commit rounds."""
    return run.charter.quorum.kind == "available"


def prove_fork(run: Run, position: ChainPosition, first_record: bytes, second_record: bytes) -> ProvenFork:
    """Verify two records of the round after `position`, and return the fork that they prove.

    Raises:
        ProtocolError: They prove none.
    """
    if may_fork_by_design(run.under(position.rules)):
        raise ProtocolError("this run's quorum is `available`, under which a partition may fork it")
    first = position.verify(run, first_record)
    second = position.verify(run, second_record)
    if first.digest == second.digest:
        raise ProtocolError("both records decide the same value")

    assert first.voters is not None and second.voters is not None, "a verified record names its voters"
    # In runs of early releases, two restarts may have the same term. They then differ in their voters.
    if first.voters.term != second.voters.term or first.voters.voters != second.voters.voters:
        raise ProtocolError("a restart by the founders separates the two records, so both are legitimate")
    voter_set = first.voters
    return ProvenFork(
        position.round + 1, voter_set, _certificate_of(run, voter_set, first), _certificate_of(run, voter_set, second)
    )


def _certificate_of(run: Run, voter_set: VoterSet, decided: Decided) -> Certificate:
    votes = read_record(decided.record).votes
    signers_by_ballot = count_votes(votes, run, decided.value.round, decided.digest)
    deciding_ballot = max(signers_by_ballot, key=lambda ballot: voter_set.vote_weights.count(signers_by_ballot[ballot]))
    return Certificate(decided.digest, deciding_ballot, signers_by_ballot)
