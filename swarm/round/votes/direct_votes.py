"""Keeps the quality votes that members send directly to this voter, so that a leader cannot suppress them.

A *quality vote* is a member's verdict on a *candidate*, the Shared Base that a round would lead to. A leader collects
these votes into the *value* that it proposes, and could omit some. So every peer of a roster also sends its answer to
all voters. A voter counts again with those answers, and refuses a value whose outcome they would reverse. Answers about
other rounds are ignored, and one that reaches neither the leader nor a voter in time counts as silence.
"""

from collections.abc import Mapping

from swarm.chain.quality import MAX_CHANGE_PERCENT, tally_of
from swarm.chain.records import Value
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire

_OBJECTION_ATTEMPTS = 8
"""For how many attempts an objection also applies when other leaders propose the value again. In one of them, some peer
can usually tell that the value was not decided. If none can, the value counts as decided."""
_CANDIDATES_KEPT = 4
"""How many answers are kept per author, because the attempts of one round may have different candidates."""


def objection_applies(first: wire.Ballot, again: wire.Ballot) -> bool:
    """Return whether a voter may still object to a value that was made in ballot `first` and is proposed in `again`."""
    if again.term != first.term:
        return False
    return again.leader == first.leader or again.attempt - first.attempt <= _OBJECTION_ATTEMPTS


class DirectVotes:
    """The quality votes that this peer has received in one round. An author's first answer about a candidate counts."""

    def __init__(self) -> None:
        self._round = 0
        self._requests: set[tuple[bytes, tuple[bytes, ...]]] = set()
        """The candidates that leaders have asked this peer to score, each with the digests of its chunks."""
        self.objected: set[bytes] = set()
        """The digests of the values that this peer has refused to vote for, in any round."""
        self._answers: dict[PeerId, dict[bytes, wire.Sealed | None]] = {}
        """By author and candidate, the signed vote, or None if the author has declined to vote."""

    def note(self, run: Run, round_number: int, author: PeerId, answer: wire.CastQuality | wire.NoQuality) -> None:
        """Keep an answer that came from `author` itself, if it is about the open round `round_number`.

        Raises:
            ProtocolError: The vote is not the author's own, or no value could carry it.
        """
        if isinstance(answer, wire.CastQuality):
            signed_vote = answer.vote
            content = wire.unseal(signed_vote, wire.QualityVote)
            if signed_vote.author != author or content.run_id != run.id:
                raise ProtocolError("a quality vote of somebody else, or of another run")
            if content.change_percent is not None and abs(content.change_percent) > MAX_CHANGE_PERCENT:
                raise ProtocolError("a quality vote with an impossible change of the loss")
        else:
            signed_vote = None
            content = answer
        if content.round != round_number:
            return

        # Both the authors and their answers are limited, so that other peers cannot fill this peer's memory.
        self._enter_round(round_number)
        if author not in self._answers and len(self._answers) >= wire.MAX_PEERS:
            return
        answers = self._answers.setdefault(author, {})
        answers.setdefault(content.candidate, signed_vote)
        while len(answers) > _CANDIDATES_KEPT:
            oldest = next(iter(answers))
            del answers[oldest]

    def note_request(self, round_number: int, request: wire.AskQuality) -> None:
        """Note that a leader has asked this peer to score a candidate."""
        self._enter_round(round_number)
        self._requests.add((request.candidate, request.chunk_digests))

    def was_requested(self, value: Value) -> bool:
        """Return whether this peer was asked to score the candidate of a value."""
        return value.round == self._round and (value.candidate, value.chunk_digests) in self._requests

    def votes(self, roster: Roster, candidate: bytes) -> Mapping[PeerId, wire.Sealed]:
        """Return the votes that a roster's peers have sent about a candidate."""
        answers = {peer: self._answers_of(roster, peer).get(candidate) for peer in roster.peers}
        return {peer: vote for peer, vote in answers.items() if vote is not None}

    def awaited_peers(self, roster: Roster, value: Value) -> list[PeerId]:
        """Return the peers of a roster that have no vote in its value, and have not answered this peer either."""
        in_value = {vote.author for vote in value.quality}
        return [
            peer
            for peer in roster.peers
            if peer not in in_value and value.candidate not in self._answers_of(roster, peer)
        ]

    def left_out(self, run: Run, roster: Roster, value: Value) -> list[PeerId]:
        """Return the authors of the votes that a value omits, if those votes would reverse its outcome.

        If a peer sent one vote to its leader and a different one to this peer, the one in the value counts.
        """
        in_value = {vote.author for vote in value.quality}
        base = value.base_digest
        omitted = [
            vote
            for peer, vote in self.votes(roster, value.candidate).items()
            if peer not in in_value and wire.unseal(vote, wire.QualityVote).base_digest == base
        ]
        if not omitted:
            return []

        recount = tally_of(run, roster, (*value.quality, *omitted), base=base, candidate=value.candidate)
        if recount.is_rejected == value.is_rejected:
            return []
        return sorted(vote.author for vote in omitted)

    def _enter_round(self, round_number: int) -> None:
        if self._round != round_number:
            self._round = round_number
            self._answers.clear()
            self._requests.clear()

    def _answers_of(self, roster: Roster, peer: PeerId) -> Mapping[bytes, wire.Sealed | None]:
        """Return a peer's answers in the round of a roster."""
        return self._answers.get(peer, {}) if roster.round == self._round else {}
