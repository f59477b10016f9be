"""Defines the frames and the signed statement with which members' peers share their scores of the Shared Base."""

from swarm.events.scoreboard import SharedScore
from swarm.identity.peer_id import PeerId
from swarm.net.wire.frame import Frame, Sealed


class ScoreReport(Frame, frozen=True, forbid_unknown_fields=False):
    """A peer's signed statement of all the scores that it shares. It replaces the peer's earlier reports."""

    passport: bytes
    """The author's passport, which names the run and the member."""
    serial: int
    """Of two reports of one peer, that with the higher number counts."""
    round: int
    """The newest round that has a score, or 0."""
    state_digest: bytes
    """The digest of the state after that round, which tells the chain on which the scores were measured."""
    scores: tuple[SharedScore, ...]


class GetScores(Frame, frozen=True):
    """Asks for the reports that the sender lacks. The answer is `ScoresAre`, `Refusal`, or `Missing` if both agree.

    A member's peer may then send a `ScoresAre` of its own, whose arrival `Missing` confirms.
    """

    known: tuple[tuple[PeerId, int], ...]
    """The author and the serial number of each report that the sender has."""


class ScoresAre(Frame, frozen=True):
    """Signed `ScoreReport`s that the other end lacks. `known` is as in `GetScores`."""

    known: tuple[tuple[PeerId, int], ...]
    reports: tuple[Sealed, ...]
