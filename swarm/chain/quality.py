"""The quality floor: counts members' votes on a candidate base, which they score on their own held-out data. Pure.

If the charter has a `[quality]` table, a value carries signed votes of the peers in its roster. They decide whether the
round leads to the candidate or is a *rejection*. A rejection is committed like any other round and takes its number,
but leaves the base as it was. Every peer that reads the value counts again.

    a member's voice     one, split among those of its peers that voted
    silence              if no peer of a member voted: for or against, as the charter says
    rejected             if more than half of the members' voices are against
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
"""Changes of a loss are told in whole per cent, and no larger ones than this."""


@dataclass(frozen=True)
class Tally:
    """The members' voices on one candidate."""

    accepting: Fraction
    rejecting: Fraction
    silent: int
    """Members that said nothing."""
    is_rejected: bool


def tally(members: Mapping[PeerId, str], accepts: Mapping[PeerId, bool], rule: QualityVotes) -> Tally:
    """Counts the votes in `accepts`; `members` names the member of every peer that may vote."""
    by_member: dict[str, list[bool]] = {member: [] for member in members.values()}
    for peer, is_for in accepts.items():
        by_member[members[peer]].append(is_for)
    zero = Fraction(0)
    accepting = sum((Fraction(sum(said), len(said)) for said in by_member.values() if said), zero)
    silent = sum(not said for said in by_member.values())
    rejecting = len(by_member) - silent - accepting
    against = rejecting + (silent if rule.silence == "reject" else 0)
    return Tally(accepting, rejecting, silent, 2 * against > len(by_member))


def tally_of(run: Run, roster: Roster, votes: Iterable[wire.Sealed], *, base: bytes, candidate: bytes) -> Tally:
    """The tally of sealed votes on a candidate, given the state digests before and after.

    Raises:
        ProtocolError: the charter has no quality votes, or a vote is not valid.
    """
    rule = run.charter.quality
    if isinstance(rule, NoFloor):
        raise ProtocolError("quality votes in a run without a quality floor")
    members = {participant.peer: participant.member for participant in roster.participants}
    accepts: dict[PeerId, bool] = {}
    for sealed in votes:
        vote = wire.unseal(sealed, wire.QualityVote)
        if sealed.author not in members or sealed.author in accepts:
            raise ProtocolError("a quality vote of somebody who has none, or has given it")
        if (vote.run_id, vote.round, vote.base_digest, vote.candidate) != (run.id, roster.round, base, candidate):
            raise ProtocolError("a quality vote on something else")
        if vote.change_percent is not None and abs(vote.change_percent) > MAX_CHANGE_PERCENT:
            raise ProtocolError("a quality vote with an impossible change of the loss")
        accepts[sealed.author] = vote.accepts
    return tally(members, accepts, rule)
