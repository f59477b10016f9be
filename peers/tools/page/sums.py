"""Keeps the sums over a chain of records, and extends them by its new records.

Copies of the sums stay at doubling distances from the head. After a rollback of n rounds, the sums go on from a copy
that is at most a few times n rounds older. So rounds that were taken back count for nobody.
"""

from itertools import islice
from pathlib import Path
from typing import NamedTuple

import msgspec

from peers.tools.page.rounds import Records, Round
from swarm.charter.restart import Restart
from swarm.identity.peer_id import PeerId
from swarm.storage.disk import read_file, replace_file

_COPY_EVERY = 16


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
        for peer, tokens, member, country in found.shares:
            before, rounds, *_ = now.credit.get(peer, (0, 0))
            now.credit[peer] = Credit(before + tokens, rounds + 1, now.round, member, country)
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
