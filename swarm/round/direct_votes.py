"""Keeps what members have told this peer directly about candidate bases: their quality votes, or that they give none.

A leader collects the votes that its value carries, and could leave some out. So every peer of a roster tells all
electors as well. An elector counts again with the votes that it was told. It refuses a value whose outcome those votes
would change. Votes that belong to nothing open are ignored. A vote that reaches neither the leader nor an elector in
time counts as silence.
"""

from collections.abc import Mapping

from swarm.chain.quality import MAX_CHANGE_PERCENT, tally_of
from swarm.chain.records import Value
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire

_PATIENCE = 8
"""Attempts for which an objection stands against leaders other than the value's own. In one of them some peer can tell
that the value was not decided. If no peer can, the value counts as decided."""
_CANDIDATES_KEPT = 4
"""For each author, since the attempts of one round may have different candidates."""


def objection_applies(first: wire.Ballot, again: wire.Ballot) -> bool:
    """Whether an objection stands against a value whose roster is of ballot `first`, when it is proposed in `again`."""
    is_near = again.leader == first.leader or again.attempt - first.attempt <= _PATIENCE
    return again.term == first.term and is_near


class DirectVotes:
    """The quality votes that one peer was told, one round at a time. An author's first vote on a candidate counts."""

    def __init__(self) -> None:
        self._round = 0
        self._asked: set[tuple[bytes, tuple[bytes, ...]]] = set()
        """Candidates that leaders have asked this peer about, with the digests of their chunks."""
        self.objected: set[bytes] = set()
        """Digests of the values that this peer refused to vote for, in any round."""
        self._said: dict[PeerId, dict[bytes, wire.Sealed | None]] = {}

    def note(self, run: Run, round_number: int, author: PeerId, word: wire.CastQuality | wire.NoQuality) -> None:
        """Keeps an answer that came from `author` itself, if it is about the open round.

        Raises:
            ProtocolError: the vote is not the author's own, or no value could carry it.
        """
        if isinstance(word, wire.CastQuality):
            vote = wire.unseal(word.vote, wire.QualityVote)
            if word.vote.author != author or vote.run_id != run.id:
                raise ProtocolError("a quality vote of somebody else, or of another run")
            if vote.change_percent is not None and abs(vote.change_percent) > MAX_CHANGE_PERCENT:
                raise ProtocolError("a quality vote with an impossible change of the loss")
            about, candidate, sealed = vote.round, vote.candidate, word.vote
        else:
            about, candidate, sealed = word.round, word.candidate, None
        if about != round_number:
            return
        self._open(round_number)
        if author not in self._said and len(self._said) >= wire.MAX_PEERS:
            return
        said = self._said.setdefault(author, {})
        if candidate in said:
            return
        said[candidate] = sealed
        while len(said) > _CANDIDATES_KEPT:
            del said[next(iter(said))]

    def put(self, round_number: int, asked: wire.AskQuality) -> None:
        """Notes that a leader has asked this peer about a candidate."""
        self._open(round_number)
        self._asked.add((asked.candidate, asked.chunk_digests))

    def was_put(self, value: Value) -> bool:
        """Whether this peer was asked about the candidate of a value."""
        return value.round == self._round and (value.candidate, value.chunk_digests) in self._asked

    def votes(self, roster: Roster, candidate: bytes) -> Mapping[PeerId, wire.Sealed]:
        """The votes of a roster's peers on its candidate."""
        found = {peer: self._said[peer].get(candidate) for peer in roster.peers if self._is_of(roster, peer)}
        return {peer: vote for peer, vote in found.items() if vote is not None}

    def unheard(self, roster: Roster, value: Value) -> list[PeerId]:
        """Peers of a roster without a vote in its value that have not told this peer that they give none."""
        told = {sealed.author for sealed in value.quality}
        return [
            peer
            for peer in roster.peers
            if peer not in told and not (self._is_of(roster, peer) and value.candidate in self._said[peer])
        ]

    def left_out(self, run: Run, roster: Roster, value: Value) -> list[PeerId]:
        """Authors of votes that a value lacks, if its outcome would be the other one with them.

        If a peer gave its leader one vote and this peer another, the one in the value counts.
        """
        told = {sealed.author for sealed in value.quality}
        more = [vote for peer, vote in self.votes(roster, value.candidate).items() if peer not in told]
        base = value.base_digest
        good = [vote for vote in more if wire.unseal(vote, wire.QualityVote).base_digest == base]
        if not good:
            return []
        found = tally_of(run, roster, (*value.quality, *good), base=base, candidate=value.candidate)
        return [] if found.is_rejected == value.is_rejected else sorted(vote.author for vote in good)

    def _open(self, round_number: int) -> None:
        if self._round != round_number:
            self._round = round_number
            self._said.clear()
            self._asked.clear()

    def _is_of(self, roster: Roster, peer: PeerId) -> bool:
        return roster.round == self._round and peer in self._said
