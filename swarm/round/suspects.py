"""Keeps the evidence against owners that have computed wrong means, so that they get no more chunks.

An owner signs a *statement* about each of its means (`swarm.chain.owner_statements`). A refused one travels like this:

    a receiver     refuses the mean, and sends the owner's statement with its next joins
    a leader       puts into its roster the proofs from its followers, and the statements that it has refused itself
    the roster     gives those owners no chunks
    the record     bars the authors of proofs for `BARRED_ROUNDS` (`swarm.chain.committee`)

A statement is a *proof* if its own figures are out of range. One that misstates the norm, or is about other bytes,
proves nothing to a third party, so it keeps its author from owning chunks only under a leader that has refused the mean
itself. That gives leaders no new power, because they may leave out any peer.

An owner may also state the inner product of its mean with each update. Only the sender of that update can see that it
is false, and then *disputes* the statement in its *joins*, its signed requests to enter a roster. A leader believes
this once most *proven* peers, which have helped in at least `PROVEN_ROUNDS` rounds, dispute the same owner.
"""

from collections.abc import Set

from swarm import events
from swarm.chain.committee import PROVEN_ROUNDS, Service, barred_owners
from swarm.chain.owner_statements import MAX_REFUSED, is_proof, read_statements, rounds_left
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.inspector import describe_proven_fault
from swarm.telemetry import warnings

_MAX_SUSPECTS = 256


class Suspects:
    """The owners whose means this peer has refused or disputed, until a record bars them or the evidence expires."""

    def __init__(self, run_id: str, sink: events.Sink) -> None:
        self._run_id = run_id
        self._sink = sink
        self._refused: dict[PeerId, tuple[wire.Sealed, wire.MeanMade]] = {}
        """The strongest refused statement of each owner, both signed and decoded."""
        self._reported_round: dict[PeerId, int] = {}
        """The last round for which each of those owners was reported."""
        self._barred: frozenset[PeerId] = frozenset()
        self._disputed: dict[PeerId, wire.Sealed] = {}
        """Statements that give another inner product for this peer's update than this peer has computed."""
        self._proven: frozenset[PeerId] = frozenset()
        """The peers with enough service for their disputes to count."""
        self._accusers: dict[PeerId, set[PeerId]] = {}
        """For each owner, the proven peers that dispute it in their joins to this round."""

    def refuse(self, signed: wire.Sealed, fault: str) -> None:
        """Keep a verified statement whose mean is wrong, and report its author once per round."""
        statement = wire.decode(signed.payload, wire.MeanMade)
        owner = signed.author
        if owner not in self._refused:
            if len(self._refused) >= _MAX_SUSPECTS:
                oldest = next(iter(self._refused))
                self._forget(oldest)
            self._refused[owner] = (signed, statement)
        else:
            _, earlier = self._refused[owner]
            if _strength(statement) >= _strength(earlier):
                self._refused[owner] = (signed, statement)

        if self._reported_round.get(owner, -1) < statement.round:
            self._reported_round[owner] = statement.round
            kind = "sum" if statement.is_sum else "result"
            self._sink(events.OwnerRefused(round=statement.round, peer=owner, reason=f"its {kind} {fault}"))

    def receive_proofs(self, statements: tuple[wire.Sealed, ...], known: Set[PeerId]) -> None:
        """Keep those statements of a join or roster that are proofs against `known` peers.

        Raises:
            ProtocolError: A statement is forged.
        """
        for signed, statement in zip(statements, read_statements(statements, self._run_id), strict=True):
            if is_proof(statement) and signed.author in known and signed.author not in self._barred:
                self.refuse(signed, describe_proven_fault(statement))

    def dispute(self, signed: wire.Sealed) -> None:
        """Keep a verified statement that misstates this peer's update."""
        if signed.author not in self._disputed and len(self._disputed) < MAX_REFUSED:
            self._disputed[signed.author] = signed
            self._sink(events.Note(text=warnings.misstated(signed.author), is_warning=True))

    def count_disputes(self, statements: tuple[wire.Sealed, ...], accuser: PeerId, known: Set[PeerId]) -> None:
        """Count the statements in a join as disputes, and refuse an owner once most proven peers dispute it.

        A leader calls this after `receive_proofs`. Its own dispute counts as one more.
        """
        if accuser not in self._proven:
            return
        for signed in statements:
            owner = signed.author
            if owner not in known or owner in self._refused or owner in self._barred:
                continue
            accusers = self._accusers.setdefault(owner, set())
            accusers.add(accuser)
            disputes = len(accusers)
            if owner in self._disputed:
                disputes += 1
            if disputes > max(1, len(self._proven - {owner}) / 2):
                self.refuse(signed, f"is disputed by {disputes} senders, whose updates it misstates")

    @property
    def statements(self) -> tuple[wire.Sealed, ...]:
        """The refused statements for this peer's next roster, with the newest suspect last."""
        return tuple(signed for signed, _ in self._refused.values())[-MAX_REFUSED:]

    @property
    def for_join(self) -> tuple[wire.Sealed, ...]:
        """The disputed and refused statements for this peer's next join."""
        return (*self._disputed.values(), *self.statements)[-MAX_REFUSED:]

    def follow(self, round_number: int, service: Service) -> None:
        """Learn from a committed round: report newly barred owners, and forget statements that are no longer needed."""
        barred = barred_owners(service)
        for owner in sorted(barred.keys() - self._barred):
            self._sink(events.OwnerBarred(round=round_number, peer=owner, rounds=barred[owner]))
        self._barred = frozenset(barred)
        self._proven = frozenset(peer for peer, rounds in service if rounds >= PROVEN_ROUNDS)
        self._accusers = {}

        for owner, signed in list(self._disputed.items()):
            if owner in barred or not rounds_left(wire.decode(signed.payload, wire.MeanMade), round_number + 1):
                del self._disputed[owner]
        for owner, (_, statement) in list(self._refused.items()):
            if owner in barred or not rounds_left(statement, round_number + 1):
                self._forget(owner)

    def _forget(self, owner: PeerId) -> None:
        del self._refused[owner]
        del self._reported_round[owner]


def _strength(statement: wire.MeanMade) -> tuple[bool, int]:
    """Rank statements: proofs first, then the newest. An owner could otherwise displace a proof with a weak one."""
    return is_proof(statement), statement.round
