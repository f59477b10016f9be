"""Verifies endorsements, the first of the two signatures that a voter gives a value in a run that tolerates faults.

Paxos trusts a leader to propose again whatever may have been decided. A run with `quorum.faults` cannot, so its voters
first *endorse* a value, and vote for it only once a quorum has endorsed it in the same ballot. That quorum is a proof
which anybody can check. A voter stores it with its vote, and reports both to later leaders. This is the scheme of
Tendermint and HotStuff-2, and `spec/` has a model of it.
"""

from collections.abc import Sequence
from functools import partial

from swarm.chain.position import ChainPosition
from swarm.chain.records import rules_after, value_digest
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire

MAX_ENDORSEMENT_BYTES = 512


def read_endorsements(
    endorsements: Sequence[wire.Sealed], run: Run, position: ChainPosition, value: bytes
) -> tuple[wire.Ballot, frozenset[PeerId]]:
    """Verify endorsements of an encoded value that follows `position`. Return their ballot and the authors that count.

    Raises:
        ProtocolError: There are none or too many, or one is forged, a stranger's, or for another value or ballot.
    """
    voter_set = position.voter_set
    if not 1 <= len(endorsements) <= len(voter_set.voters):
        raise ProtocolError(f"{len(endorsements)} endorsements, where {len(voter_set.voters)} peers vote")

    subject = (run.id, position.round + 1, value_digest(value))
    ballots: set[wire.Ballot] = set()
    for signed in endorsements:
        if signed.author not in voter_set.voters or len(signed.payload) > MAX_ENDORSEMENT_BYTES:
            raise ProtocolError("an endorsement that is a stranger's, or too long")
        endorsement = wire.unseal(signed, wire.Endorsement)
        if (endorsement.run_id, endorsement.round, endorsement.value_digest) != subject:
            raise ProtocolError("an endorsement of something else")
        ballots.add(endorsement.ballot)

    # As with votes, endorsements from different ballots do not add up.
    ballot = ballots.pop()
    if ballots or ballot.term != voter_set.term:
        raise ProtocolError("endorsements of several ballots, or of another term")

    decoded, roster = position.read(run, value)
    disqualified = voter_set.withdrawn(rules_after(position.rules, decoded)).difference(roster.peers)
    return ballot, frozenset(signed.author for signed in endorsements) - disqualified


def check_endorsed(
    endorsements: Sequence[wire.Sealed], run: Run, position: ChainPosition, value: bytes, ballot: wire.Ballot
) -> None:
    """Check that a quorum has endorsed an encoded value in `ballot`, and raise ProtocolError otherwise."""
    endorsed_in, authors = read_endorsements(endorsements, run, position, value)
    if endorsed_in != ballot or not position.voter_set.has_quorum(authors):
        raise ProtocolError("a value that no quorum has endorsed in its ballot")


def check_vote_endorsements(
    endorsements: Sequence[wire.Sealed], run: Run, position: ChainPosition, value: bytes, ballot: wire.Ballot
) -> None:
    """Check that a vote for an encoded value has the endorsements that its round demands, which may be none."""
    verify = partial(check_endorsed, endorsements, run, position, value, ballot)
    position.voter_set.rule.check_endorsements(endorsements, verify)


def read_justification(
    justification: Sequence[wire.Sealed], run: Run, position: ChainPosition, value: bytes, ballot: wire.Ballot
) -> wire.Ballot | None:
    """Return the earlier ballot in which a quorum endorsed a value that is proposed in `ballot`, or None if it is new.

    Raises:
        ProtocolError: The justification is invalid, or is missing although the value is from an earlier ballot.
    """
    _, roster = position.read(run, value)
    if not justification and roster.ballot == ballot:
        return None

    def verify() -> wire.Ballot:
        if not justification:  # Voters can recompute the means of a value only in the attempt that made it.
            raise ProtocolError("a value of another attempt that no quorum has endorsed")
        endorsed_in, authors = read_endorsements(justification, run, position, value)
        if not endorsed_in < ballot or not position.voter_set.has_quorum(authors):
            raise ProtocolError("a justification that is no quorum of endorsements from an earlier attempt")
        return endorsed_in

    return position.voter_set.rule.check_endorsements(justification, verify)
