"""Keeps the page's sums over the records of a state folder, whose peer has verified them and may run meanwhile.

Copies of the sums stay at doubling distances from the head. After a rollback of n rounds, the sums go on from a copy
that is at most a few times n rounds older. So rounds that were taken back count for nobody.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import msgspec

from swarm.chain.held_out import loss_in
from swarm.chain.participant import Standing
from swarm.chain.position import stored_digest, stored_rules
from swarm.chain.records import Decided, Record, Value, rules_after, value_digest
from swarm.chain.restarts import read_restart
from swarm.chain.roster import read_roster
from swarm.chain.run import Run
from swarm.charter.epochs import Rules
from swarm.charter.restart import Restart
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.storage.disk import read_file, replace_file
from swarm.storage.store import DiskStore
from swarm.storage.stored_chain import load_restarts
from swarm.storage.tokens import counted

_COPY_EVERY = 16


class Share(NamedTuple):
    """One peer's credit for one round."""

    peer: PeerId
    tokens: int
    member: str
    country: str
    """Empty if the record has no passports."""
    standing: Standing = Standing.UNCHECKED


@dataclass(frozen=True)
class Round:
    """One record."""

    number: int
    digest: bytes
    tokens: int
    """As the learning rate's schedule counts them."""
    held_out: tuple[int, float] | None
    """The newest round whose state the seats have scored, and its held-out loss."""
    shares: tuple[Share, ...]
    restart: Restart | None
    """The founders' restart that this round follows."""


class Records:
    """The records of one state folder. Every method raises StateError if the disk refuses."""

    def __init__(self, run: Run, folder: Path) -> None:
        self.run = run
        self.store = DiskStore(folder, read_only=True)
        self.last_round = wire.MAX_ROUND
        """The chain ends here at the latest."""

    def has(self, number: int, digest: bytes) -> bool:
        """Whether a record is on the folder's chain."""
        return number <= self.last_round and stored_digest(self.store.load_record, number) == digest

    def after(self, number: int, digest: bytes) -> Iterator[Round]:
        """The rounds that follow a record, until one is missing or damaged."""
        return islice(self._chain(number, digest, ""), max(0, self.last_round - number))

    def taken_back(self, number: int, digest: bytes) -> Iterator[Round]:
        """The rounds that followed a record before a restart set them aside, as far as this folder had them."""
        return self._chain(number, digest, ".damaged")

    def restart(self) -> Restart | None:
        """The restart that the folder's peer took last, even if no record follows it yet."""
        documents = load_restarts(self.store)
        with suppress(ProtocolError):  # the folder's peer reports a damaged file
            return read_restart(documents[-1], self.run) if documents else None
        return None

    def rules(self, number: int) -> Rules:
        """The rules on record after a round. Raises ProtocolError for a damaged record."""
        data = self.store.load_record(number) if number else None
        if data is None:
            return self.run.rules
        return stored_rules(self.run, self.store.load_record, wire.decode(wire.decode(data, Record).value, Value))

    def saved_s(self, number: int) -> float | None:
        """When this machine got a record, in Unix seconds."""
        try:
            return self._path(number, "").stat().st_mtime
        except OSError:
            return None

    def _chain(self, number: int, digest: bytes, suffix: str) -> Iterator[Round]:
        rules: Rules | None = None
        while (data := read_file(self._path(number + 1, suffix))) is not None:
            try:
                record = wire.decode(data, Record)
                value = wire.decode(record.value, Value)
                if (value.round, value.previous) != (number + 1, digest):
                    return
                rules = rules_after(rules or self.rules(number), value)
                roster = read_roster(value.roster, self.run.under(rules), value.base_digest)
                found = self._round(Decided(data, value_digest(record.value), value, roster), record)
            except ProtocolError:
                return
            yield found
            number, digest = found.number, found.digest

    def _round(self, decided: Decided, record: Record) -> Round:
        roster, charter = decided.roster, self.run.charter
        participants = () if decided.value.keeps_base else roster.participants
        claims = {
            place: participant.tokens
            for place, participant in enumerate(participants)
            if participant.contributes and roster.credited_tokens[participant.peer]
        }
        tokens = counted(charter, list(claims.values()))
        # Equal weights say nothing about work, so the claims divide such a round.
        weights = {place: roster.weights[place] for place in claims} if charter.weights.policy == "tokens" else claims
        whole, shares = sum(weights.values()), list[Share]()
        for place in decided.trained:
            participant = roster.participants[place]
            country = participant.passport.payload.jurisdiction if participant.passport else ""
            credit = (
                min(roster.credited_tokens[participant.peer], tokens * weights[place] // whole)
                if place in claims
                else 0
            )
            shares.append(
                Share(participant.peer, credit, participant.member, country, roster.standing[participant.peer])
            )
        restart = read_restart(record.restarts[-1], self.run) if record.restarts else None
        return Round(decided.value.round, decided.digest, tokens, loss_in(roster), tuple(shares), restart)

    def _path(self, number: int, suffix: str) -> Path:
        return self.store.folder / "records" / f"{number:09d}{suffix}"


class Point(NamedTuple):
    """The held-out loss of the state after a round."""

    round: int
    tokens: int
    loss: float


class Credit(NamedTuple):
    """One peer's sums."""

    tokens: int
    rounds: int
    last_round: int
    member: str
    country: str
    checked_tokens: int = 0
    """Those of rounds in which it stood as checked by audits."""
    standing: Standing = Standing.UNCHECKED


class Totals(msgspec.Struct):
    """The sums up to one record."""

    round: int = 0
    digest: bytes = b""
    tokens: int = 0
    trained_round: int = 0
    """The last round that counted an update."""
    credit: dict[PeerId, Credit] = {}

    def copy(self) -> "Totals":
        return msgspec.structs.replace(self, credit=dict(self.credit))


class Rollback(msgspec.Struct, frozen=True):
    """A founders' restart on the chain."""

    round: int
    """The last round that stayed."""
    digest: bytes
    term: int
    tokens: int
    lost_rounds: int
    lost_tokens: int | None
    """None unless the source had all those rounds."""
    lost_points: tuple[Point, ...]


class Sums(msgspec.Struct):
    """Everything that the page keeps of a chain."""

    run_id: str
    now: Totals = msgspec.field(default_factory=Totals)
    copies: list[Totals] = []
    points: list[Point] = []
    rollbacks: list[Rollback] = []

    @classmethod
    def load(cls, path: Path, run_id: str) -> "Sums":
        """The saved sums; empty ones if the file is missing, damaged or of another run. Raises StateError."""
        try:
            saved = msgspec.msgpack.decode(read_file(path) or b"", type=cls)
        except (msgspec.DecodeError, UnicodeDecodeError):
            return cls(run_id)
        return saved if saved.run_id == run_id else cls(run_id)

    def save(self, path: Path) -> None:
        """Raises StateError."""
        replace_file(path, [msgspec.msgpack.encode(self)])

    def extend(self, records: Records, most: int) -> bool:
        """Reads at most so many new records. Returns whether the chain's end is reached. Raises StateError."""
        if not records.has(self.now.round, self.now.digest):
            self._go_back(records)
        before = self.now.round
        for found in islice(records.after(before, self.now.digest), most):
            self._note(found.restart, records)
            self._add(found)
        self._note(records.restart(), records)
        return self.now.round < before + most

    def _add(self, found: Round) -> None:
        now = self.now
        _extend(self.points, found, now.tokens)
        now.round, now.digest, now.tokens = found.number, found.digest, now.tokens + found.tokens
        for peer, tokens, member, country, standing in found.shares:
            old = now.credit.get(peer, Credit(0, 0, 0, member, country))
            checked = old.checked_tokens + tokens * (standing is Standing.CHECKED)
            rounds = old.rounds + (standing is not Standing.FAILED)
            now.credit[peer] = Credit(old.tokens + tokens, rounds, now.round, member, country, checked, standing)
            now.trained_round = now.round
        if now.round % _COPY_EVERY == 0:
            # n & -n is the highest power of two in n: the rounder a round's number, the longer its copy stays.
            kept = [each for each in self.copies if now.round - each.round < 2 * (each.round & -each.round)]
            self.copies = [*kept, now.copy()]

    def _go_back(self, records: Records) -> None:
        while self.copies and not records.has(self.copies[-1].round, self.copies[-1].digest):
            self.copies.pop()
        self.now = self.copies[-1].copy() if self.copies else Totals()
        self.points = [point for point in self.points if point.round < self.now.round]
        self.rollbacks = [each for each in self.rollbacks if records.has(each.round, each.digest)]

    def _note(self, restart: Restart | None, records: Records) -> None:
        """Notes a restart from the record that the sums stand at."""
        now = self.now
        if restart is None or (restart.round, restart.record) != (now.round, now.digest.hex()):
            return
        if any((each.round, each.term) == (now.round, restart.term) for each in self.rollbacks):
            return
        rounds, tokens, points = 0, 0, list[Point]()
        for found in records.taken_back(now.round, now.digest):
            _extend(points, found, now.tokens + tokens)
            rounds, tokens = rounds + 1, tokens + found.tokens
        lost = max(rounds, restart.undoes), tokens if rounds >= restart.undoes else None
        if now.round or lost[0]:  # a run may begin with a restart
            self.rollbacks.append(Rollback(now.round, now.digest, restart.term, now.tokens, *lost, tuple(points)))


def _extend(points: list[Point], found: Round, tokens: int) -> None:
    """Adds a record's loss, unless it repeats the last one. `tokens` are those before that record."""
    if found.held_out is not None and (not points or points[-1].round < found.held_out[0]):
        points.append(Point(found.held_out[0], tokens, found.held_out[1]))
