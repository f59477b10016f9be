"""Counts a run's votes, and describes how many faulty members its charter tolerates (`quorum.faults`).

The figures are for people who found, sign or amend a charter, and assume that every member takes part. The quorum of an
actual round comes from its voters (`swarm.chain.voter_set`).
"""

from dataclasses import dataclass

from swarm.charter.manifest import Charter, SecureSum
from swarm.charter.revocation import NO_RETRACTIONS, Retractions
from swarm.charter.rules import SECURE_MEMBERS


@dataclass(frozen=True)
class FaultTolerance:
    """What a run with the quorum `majority` tolerates."""

    votes: int
    """The number of votes. Each member has one, as have each witness and all volunteers together."""
    faults: int
    """The number of those that may be dishonest. It is below `quorum.faults` if the votes are too few."""

    @property
    def quorum(self) -> int:
        """The number of votes that a round needs."""
        return (self.votes + self.faults) // 2 + 1


def max_faults(votes: int) -> int:
    """Return the largest number of dishonest voters that this many votes can tolerate."""
    return max(0, votes - 1) // 3


def fault_tolerance(charter: Charter, revoked: Retractions = NO_RETRACTIONS) -> FaultTolerance:
    """Return the votes of a charter's members that have not been revoked, and the faults that these tolerate."""
    votes = sum(1 for member in charter.members if not revoked.has_member(member))
    if charter.volunteers_may_vote:
        votes += 1
    if votes > 1:  # The witnesses of a single member share its vote (`swarm.chain.vote_weights`).
        votes += len(charter.genesis.witnesses)
    return FaultTolerance(votes, min(charter.quorum.faults, max_faults(votes)))


def describe_faults(charter: Charter, revoked: Retractions = NO_RETRACTIONS) -> str:
    """Return one line on the votes that a round needs, and on what a dishonest member can do."""
    tolerance = fault_tolerance(charter, revoked)
    is_masked = isinstance(charter.aggregation, SecureSum)
    if is_masked:
        risk = "can spoil, stop or fork the run"  # Verification cannot see what a mask hides.
    elif charter.reduce.verified:
        risk = "can stop the run, or fork or forge it until detected"
    else:
        risk = "can stop, fork or forge the run"
    if charter.quorum.kind != "majority" or tolerance.votes < 2:
        return f"one dishonest voter {risk}"

    need = f"a round needs {tolerance.quorum} of {tolerance.votes} votes"
    if is_masked and tolerance.quorum < SECURE_MEMBERS:
        need += f" and {SECURE_MEMBERS} updates"
    if not tolerance.faults:
        return f"{need}; one dishonest member {risk}"
    # Anybody can be a volunteer, so a dishonest member can cast the volunteers' vote besides its own.
    if charter.volunteers_may_vote and tolerance.faults == 1:
        return f"{need}; one dishonest member that also votes as a volunteer {risk}"

    spare_votes = tolerance.votes - tolerance.quorum
    if spare_votes == tolerance.faults:
        tolerated = f"{tolerance.faults} may lie or be offline"
    else:
        tolerated = f"{spare_votes} may fail, {tolerance.faults} of them by lying"
    if charter.volunteers_may_vote:
        tolerated += " (a member that also votes as a volunteer counts twice)"
    # Attempts can leave a liar out only if three other members remain. A witness has a vote, but no update.
    members = sum(1 for member in charter.members if not revoked.has_member(member))
    if charter.masks_in_groups and members > SECURE_MEMBERS and tolerance.faults == 1:
        return f"{need}, so {tolerated}; a liar can spoil some sums, but neither stop nor inflate them"
    if charter.masks_in_groups and members > SECURE_MEMBERS:
        return f"{need}, so {tolerated}; one liar can spoil some sums, and several can stop them"
    if is_masked:
        return f"{need}, so {tolerated}; a liar can still spoil the sums"
    return f"{need}, so {tolerated}, and the run neither forks nor stops"
