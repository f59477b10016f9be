"""Counts the members' quality votes on a candidate base, which each of them has scored on its own held-out data.

If the charter has a `[quality]` table, a value carries signed votes from the peers in its roster. They decide whether
the round leads to the candidate or is a *rejection*. A rejection is committed and numbered like any other round, but
leaves the base as it was. Every peer that reads the value counts again, by these rules:

    each member     has one vote, split among those of its peers that voted
    silence         of all of a member's peers counts for or against, as the charter says
    rejection       takes more than half of the members' votes
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from fractions import Fraction

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.manifest import NoFloor, QualityVotes
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire

MAX_CHANGE_PERCENT = 100
"""The largest change in the loss that a vote may state, in whole per cent."""


@dataclass(frozen=True)
class Tally:
    """The count of the members' votes on one candidate."""

    accepting: Fraction
    rejecting: Fraction
    silent: int
    """The number of members that cast no vote."""
    is_rejected: bool


def tally(members: Mapping[PeerId, str], accepts: Mapping[PeerId, bool], rule: QualityVotes) -> Tally:
    """Count the votes in `accepts`. `members` gives the member of every peer that may vote."""
    votes_by_member: dict[str, list[bool]] = {member: [] for member in members.values()}
    for peer, is_in_favour in accepts.items():
        votes_by_member[members[peer]].append(is_in_favour)

    accepting = Fraction(0)
    silent = 0
    for votes in votes_by_member.values():
        if votes:
            accepting += Fraction(votes.count(True), len(votes))
        else:
            silent += 1

    rejecting = len(votes_by_member) - silent - accepting
    against = rejecting + silent if rule.silence == "reject" else rejecting
    return Tally(accepting, rejecting, silent, is_rejected=2 * against > len(votes_by_member))


def tally_of(run: Run, roster: Roster, votes: Iterable[wire.Sealed], *, base: bytes, candidate: bytes) -> Tally:
    """Verify and count signed votes on the step from the state with digest `base` to the one with digest `candidate`.

    Raises:
        ProtocolError: The charter has no quality votes, or a vote is invalid.
    """
    rule = run.charter.quality
    if isinstance(rule, NoFloor):
        raise ProtocolError("quality votes in a run without a quality floor")

    members = {participant.peer: participant.member for participant in roster.participants}
    accepts: dict[PeerId, bool] = {}
    for signed in votes:
        vote = wire.unseal(signed, wire.QualityVote)
        if signed.author not in members or signed.author in accepts:
            raise ProtocolError("a quality vote from outside the roster, or a second one from the same peer")
        if (vote.run_id, vote.round, vote.base_digest, vote.candidate) != (run.id, roster.round, base, candidate):
            raise ProtocolError("a quality vote on something else")
        if vote.change_percent is not None and abs(vote.change_percent) > MAX_CHANGE_PERCENT:
            raise ProtocolError("a quality vote with an impossible change of the loss")
        accepts[signed.author] = vote.accepts
    return tally(members, accepts, rule)
