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

Under `reduce.verified`, a voter also *convicts* an owner whose mean it has found forged, and suspects one that has not
shown a mean's inputs, for longer each time. Its joins then *complain* about these owners. A leader cannot tell whether
a complaint is true. It gives that owner no chunks in this round, which blames nobody, and each member can do this to
only as many owners as may be faulty, or to one.

Convictions and proofs are saved, so they outlast this process. A proof is kept while the record bars its author,
because a rollback may undo that record. This peer's joins then carry the proof again. Mere suspicions are not saved.
"""

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass

import msgspec

from swarm import events
from swarm.chain.committee import PROVEN_ROUNDS, Service, barred_owners
from swarm.chain.owner_statements import (
    BARRED_ROUNDS,
    MAX_REFUSED,
    is_proof,
    read_statement,
    read_statements,
    rounds_left,
)
from swarm.chain.voter_set import VoterSet
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.inspector import describe_proven_fault
from swarm.telemetry import warnings
from swarm.versioning import serialization

_MAX_SUSPECTS = 256
_WITHHOLDING_GROWTH = 4
"""Each time that an owner does not show a mean's inputs, it loses its chunks for this many times as long."""
_MIN_ROUNDS_BETWEEN_CRASHES = 16


@dataclass(frozen=True)
class _Withholding:
    """The last time that an owner did not show the inputs of a mean."""

    statement: wire.Sealed
    roster_digest: bytes
    round: int
    rounds: int
    """For how many rounds, from `round` on, the owner should get no chunks."""
    is_isolated: bool
    """Whether it has shown all its inputs for many rounds before."""


class _Penalty(msgspec.Struct, frozen=True):
    """A statement about a mean that is certainly wrong, and the first round in which it no longer counts."""

    statement: wire.Sealed
    end_round: int


class _SavedPenalties(msgspec.Struct, frozen=True):
    """The content of the file `convictions` in the state folder."""

    forgeries: tuple[_Penalty, ...] = ()
    proofs: tuple[_Penalty, ...] = ()


class Suspects:
    """The owners whose means this peer has refused or disputed, until the evidence expires."""

    def __init__(self, run_id: str, sink: events.Sink, on_change: Callable[[], None] = lambda: None) -> None:
        """`on_change` is called whenever `encode` has something new to save."""
        self._run_id = run_id
        self._sink = sink
        self._on_change = on_change
        # These three are apart, so that an owner cannot displace strong evidence against itself with weak evidence.
        self._forgeries: dict[PeerId, _Penalty] = {}
        """The owners that this peer has convicted."""
        self._proofs: dict[PeerId, _Penalty] = {}
        self._refused: dict[PeerId, tuple[wire.Sealed, wire.MeanMade]] = {}
        """The newest refused statement of each owner that is neither of those, both signed and decoded."""
        self._reported_round: dict[PeerId, int] = {}
        """The last round for which each of these owners was reported."""
        self._barred: Mapping[PeerId, int] = {}
        """For how many more rounds the last record bars each owner."""
        self._disputed: dict[PeerId, wire.Sealed] = {}
        """Statements that give another inner product for this peer's update than this peer has computed."""
        self._proven: frozenset[PeerId] = frozenset()
        """The peers with enough service for their disputes to count."""
        self._accusers: dict[PeerId, set[PeerId]] = {}
        """For each owner, the proven peers that dispute it in their joins to this round."""
        self._withheld: dict[PeerId, _Withholding] = {}
        self._complaints: dict[str, Sequence[wire.Sealed]] = {}
        """The statements that each member complains about in its joins to this round."""
        self._open_round = 0
        self._member_of_voter: Mapping[PeerId, str] = {}
        """Each voter's member, if the open round tolerates faults."""

    def refuse(self, signed: wire.Sealed, fault: str) -> None:
        """Keep a verified statement whose mean is wrong, and report its author once per round."""
        statement = wire.decode(signed.payload, wire.MeanMade)
        owner = signed.author
        if is_proof(statement):
            self._add_penalty(self._proofs, signed, statement)
        elif owner not in self._refused or statement.round >= self._refused[owner][1].round:
            _make_room(self._refused, owner)
            self._refused[owner] = (signed, statement)
        self._report(owner, statement, fault)

    def convict(self, signed: wire.Sealed, fault: str) -> None:
        """Keep the verified statement of a forged mean, and report its author."""
        statement = wire.decode(signed.payload, wire.MeanMade)
        self._add_penalty(self._forgeries, signed, statement)
        if is_proof(statement):
            self._add_penalty(self._proofs, signed, statement)
        self._report(signed.author, statement, fault)

    def _add_penalty(self, penalties: dict[PeerId, _Penalty], signed: wire.Sealed, statement: wire.MeanMade) -> None:
        """Keep a statement, unless it has expired or an earlier one of its author counts for as long."""
        owner = signed.author
        end_round = self._open_round + rounds_left(statement, self._open_round)
        earlier = penalties.get(owner)
        if end_round > (self._open_round if earlier is None else earlier.end_round):
            _make_room(penalties, owner)
            penalties[owner] = _Penalty(signed, end_round)
            self._on_change()

    def _report(self, owner: PeerId, statement: wire.MeanMade, fault: str) -> None:
        if self._reported_round.get(owner, -1) < statement.round:
            _make_room(self._reported_round, owner)
            self._reported_round[owner] = statement.round
            kind = "sum" if statement.is_sum else "result"
            self._sink(events.OwnerRefused(round=statement.round, peer=owner, reason=f"its {kind} {fault}"))

    def encode(self) -> bytes:
        """Return the convictions and proofs, for `restore` in a later process."""
        return serialization.to_msgpack(_SavedPenalties(tuple(self._forgeries.values()), tuple(self._proofs.values())))

    def restore(self, data: bytes) -> None:
        """Take over what an earlier process has saved. Call `follow` next.

        Raises:
            ProtocolError: The data is damaged, or belongs to another run.
        """
        try:
            saved = msgspec.msgpack.decode(data, type=_SavedPenalties)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise ProtocolError(str(error)) from None
        # A leader would refuse every join that carries a damaged statement.
        for penalty in (*saved.forgeries, *saved.proofs):
            read_statement(penalty.statement, self._run_id)
        self._forgeries = {penalty.statement.author: penalty for penalty in saved.forgeries}
        self._proofs = {penalty.statement.author: penalty for penalty in saved.proofs}

    def has_convicted(self, owner: PeerId) -> bool:
        """Return whether this peer knows that an owner has recently forged a mean."""
        return owner in self._forgeries

    def has_refused(self, owner: PeerId) -> bool:
        """Return whether this peer has reason to believe that an owner's means are wrong."""
        return any(owner in owners for owners in (self._refused, self._forgeries, self._proofs, self._barred))

    def note_withheld(self, signed: wire.Sealed, roster_digest: bytes, open_round: int) -> None:
        """Note that an owner has not shown the inputs of a mean. One crash explains that, so report only repeats."""
        owner = signed.author
        earlier = self._withheld.get(owner)
        if earlier is not None and earlier.roster_digest == roster_digest:
            return
        _make_room(self._withheld, owner)

        rounds = 1 if earlier is None else min(BARRED_ROUNDS, _WITHHOLDING_GROWTH * earlier.rounds)
        is_isolated = earlier is None or open_round - earlier.round >= _MIN_ROUNDS_BETWEEN_CRASHES
        self._withheld[owner] = _Withholding(signed, roster_digest, open_round, rounds, is_isolated)
        if earlier is not None:
            self._sink(events.Note(text=warnings.withholds_inputs(owner, rounds), is_warning=True))

    def may_have_crashed(self, owner: PeerId) -> bool:
        """Return whether an owner's last failure to show inputs is rare enough to pass for a crash."""
        return owner in self._withheld and self._withheld[owner].is_isolated

    def note_complaints(self, member: str, statements: Sequence[wire.Sealed]) -> None:
        """Keep the verified statements that a member's voter complains about, in place of its earlier complaints."""
        self._complaints[member] = statements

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
            if owner not in known or self.has_refused(owner):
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
        """The statements of the owners that this peer itself suspects, with the strongest and newest suspects last."""
        current = [entry for entry in self._withheld.values() if self._open_round < entry.round + entry.rounds]
        withheld = [entry.statement for entry in sorted(current, key=lambda entry: (entry.rounds, entry.round))]
        refused = [signed for signed, _ in self._refused.values()]
        penalised = [
            penalty.statement
            for owner, penalty in (*self._forgeries.items(), *self._proofs.items())
            if penalty.end_round - self._open_round >= self._barred.get(owner, 0)  # or else the record says it all
        ]
        return self._select((*withheld, *refused, *penalised))

    @property
    def for_join(self) -> tuple[wire.Sealed, ...]:
        """The disputed and refused statements for this peer's next join."""
        return (*self._disputed.values(), *self.statements)[-MAX_REFUSED:]

    @property
    def for_roster(self) -> tuple[wire.Sealed, ...]:
        """The statements for this peer's next roster, which include those that other voters complain about."""
        complaints = (signed for statements in self._complaints.values() for signed in statements)
        return self._select((*complaints, *self.statements))

    def _select(self, statements: Sequence[wire.Sealed]) -> tuple[wire.Sealed, ...]:
        """Return each author's last statement, for as many of the last authors as a join or a roster may have.

        A faulty member could crowd out the statement that matters with those of peers that it has made up. So voters
        come last, and one statement stands for all the voters of a member (`VotingRule.avoided_owners`).
        """
        latest: dict[tuple[bool, str], wire.Sealed] = {}
        for signed in statements:
            member = self._member_of_voter.get(signed.author)
            key = (False, signed.author) if member is None else (True, member)
            latest.pop(key, None)
            latest[key] = signed
        voters_last = sorted(latest.values(), key=lambda signed: signed.author in self._member_of_voter)
        return tuple(voters_last[-MAX_REFUSED:])

    def set_voters(self, voter_set: VoterSet) -> None:
        """Learn who votes on the open round."""
        self._member_of_voter = voter_set.rule.answerable_members

    def follow(self, round_number: int, service: Service) -> None:
        """Learn from a committed round: report newly barred owners, and forget statements that are no longer needed."""
        barred = barred_owners(service)
        for owner in sorted(barred.keys() - self._barred.keys()):
            self._sink(events.OwnerBarred(round=round_number, peer=owner, rounds=barred[owner]))
        self._barred = barred
        self._proven = frozenset(peer for peer, rounds in service if rounds >= PROVEN_ROUNDS)
        self._accusers = {}
        self._complaints = {}
        self._open_round = round_number + 1

        for owner, withholding in list(self._withheld.items()):
            if not 0 <= self._open_round - withholding.round < withholding.rounds + BARRED_ROUNDS:
                del self._withheld[owner]
        for owner, signed in list(self._disputed.items()):
            if owner in barred or not rounds_left(wire.decode(signed.payload, wire.MeanMade), round_number + 1):
                del self._disputed[owner]
        for owner, (_, statement) in list(self._refused.items()):
            if owner in barred or not rounds_left(statement, round_number + 1):
                del self._refused[owner]
        for owner in list(self._reported_round):
            if owner in barred or not self.has_refused(owner):
                del self._reported_round[owner]

        forgeries = _still_counting(self._forgeries, self._open_round)
        proofs = _still_counting(self._proofs, self._open_round)
        if (forgeries, proofs) != (self._forgeries, self._proofs):
            self._forgeries = forgeries
            self._proofs = proofs
            self._on_change()


def _still_counting(penalties: Mapping[PeerId, _Penalty], open_round: int) -> dict[PeerId, _Penalty]:
    """Return the penalties that have not ended. None lasts beyond `BARRED_ROUNDS`, however far a rollback has gone."""
    return {
        owner: _Penalty(penalty.statement, min(penalty.end_round, open_round + BARRED_ROUNDS))
        for owner, penalty in penalties.items()
        if penalty.end_round > open_round
    }


def _make_room[T](by_owner: dict[PeerId, T], owner: PeerId) -> None:
    """Drop the oldest entry if one for this owner would exceed the limit."""
    if owner not in by_owner and len(by_owner) >= _MAX_SUSPECTS:
        del by_owner[next(iter(by_owner))]
