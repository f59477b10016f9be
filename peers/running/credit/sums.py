"""Adds up the commit records of a state folder for the public page: tokens, each peer's credit, and the loss curve.

A peer's *credit* is its share of the tokens that the run has trained on. The folder's peer has verified the records,
and may still be running. The sums are extended record by record and saved, so that a long run is read only once.

The founders can sign a *restart*, which makes the run continue from an earlier round. The rounds that it rolls back
must count for nobody. So copies of the totals are kept at doubling distances from the newest record. After a rollback
of n rounds, the sums resume from a copy that is at most a few times n rounds older.
"""

from itertools import islice
from pathlib import Path
from typing import NamedTuple

import msgspec

from peers.running.credit.records import Records, Round, Share
from swarm.chain.verdicts import Standing
from swarm.charter.restart import Restart
from swarm.identity.peer_id import PeerId
from swarm.storage.disk import read_file, replace_file

_COPY_EVERY = 16
"""The number of rounds between two copies of the totals."""


class Point(NamedTuple):
    """The held-out loss of the state after a round."""

    round: int
    tokens: int
    loss: float


class Credit(NamedTuple):
    """One peer's credit over all rounds so far."""

    tokens: int
    rounds: int
    last_round: int
    member: str
    country: str
    checked_tokens: int = 0
    """The tokens from rounds in which the peer had passed its latest spot checks."""
    standing: Standing = Standing.UNCHECKED


class Totals(msgspec.Struct):
    """The sums up to one record."""

    round: int = 0
    digest: bytes = b""
    tokens: int = 0
    trained_round: int = 0
    """The last round that counted an update."""
    credit: dict[PeerId, Credit] = {}
    tokens_per_s: float = 0.0
    """The swarm's speed in the last round that states one."""

    def ranking(self) -> list[PeerId]:
        """Return the peers that have credit, beginning with the one that has the most tokens."""
        return sorted(self.credit, key=lambda peer: (-self.credit[peer].tokens, peer))

    def copy(self) -> Totals:
        """Return a copy that later rounds do not change."""
        return msgspec.structs.replace(self, credit=dict(self.credit))


class Rollback(msgspec.Struct, frozen=True):
    """A founders' restart on the chain."""

    round: int
    """The last round that was kept."""
    digest: bytes
    term: int
    """The restart's term, which tells two restarts from the same round apart."""
    tokens: int
    lost_rounds: int
    lost_tokens: int | None
    """None unless the state folder had all those rounds."""
    lost_points: tuple[Point, ...]


class Sums(msgspec.Struct):
    """Everything that the page keeps of a chain. It is saved as MessagePack under these field names."""

    run_id: str
    now: Totals = msgspec.field(default_factory=Totals)
    """The totals up to the newest record that has been read."""
    copies: list[Totals] = []
    """The totals up to some earlier records, oldest first."""
    points: list[Point] = []
    rollbacks: list[Rollback] = []

    @classmethod
    def load(cls, path: Path, run_id: str) -> Sums:
        """Load the saved sums, or empty ones if the file is missing, damaged or of another run. Raises StateError."""
        try:
            saved = msgspec.msgpack.decode(read_file(path) or b"", type=cls)
        except msgspec.DecodeError, UnicodeDecodeError:
            return cls(run_id)
        return saved if saved.run_id == run_id else cls(run_id)

    def save(self, path: Path) -> None:
        """Write the sums atomically. Raises StateError."""
        replace_file(path, [msgspec.msgpack.encode(self)])

    def extend(self, records: Records, max_records: int) -> bool:
        """Add up to `max_records` new records, and return whether the chain's end was reached. Raises StateError."""
        if not records.has(self.now.round, self.now.digest):
            self._rewind(records)
        start_round = self.now.round
        for summary in islice(records.after(start_round, self.now.digest), max_records):
            self._add_restart(summary.restart, records)
            self._add_round(summary)
        self._add_restart(records.restart(), records)  # one that no record follows yet
        return self.now.round < start_round + max_records

    def _add_round(self, summary: Round) -> None:
        totals = self.now
        _append_loss(self.points, summary, totals.tokens)
        totals.round = summary.number
        totals.digest = summary.digest
        totals.tokens += summary.tokens
        totals.tokens_per_s = summary.tokens_per_s or totals.tokens_per_s
        for share in summary.shares:
            totals.credit[share.peer] = _add_share(totals.credit.get(share.peer, _NO_CREDIT), share, totals.round)
            totals.trained_round = totals.round

        if totals.round % _COPY_EVERY == 0:
            kept = [copy for copy in self.copies if totals.round - copy.round < _copy_lifetime(copy.round)]
            self.copies = [*kept, totals.copy()]

    def _rewind(self, records: Records) -> None:
        """Go back to the newest copy whose record is still on the chain, or else to the beginning."""
        while self.copies and not records.has(self.copies[-1].round, self.copies[-1].digest):
            self.copies.pop()
        self.now = self.copies[-1].copy() if self.copies else Totals()
        self.points = [point for point in self.points if point.round < self.now.round]
        self.rollbacks = [rollback for rollback in self.rollbacks if records.has(rollback.round, rollback.digest)]

    def _add_restart(self, restart: Restart | None, records: Records) -> None:
        """Add a restart with what it gave up, if it is new and starts from the last record that has been read."""
        totals = self.now
        if restart is None or (restart.round, restart.record) != (totals.round, totals.digest.hex()):
            return
        if any((rollback.round, rollback.term) == (totals.round, restart.term) for rollback in self.rollbacks):
            return

        # The folder has only those of the lost rounds that its peer had received. The restart states their number.
        rounds_seen = 0
        tokens_seen = 0
        points: list[Point] = []
        for summary in records.rolled_back_after(totals.round, totals.digest):
            _append_loss(points, summary, totals.tokens + tokens_seen)
            rounds_seen += 1
            tokens_seen += summary.tokens

        lost_rounds = max(rounds_seen, restart.undoes)
        if not totals.round and not lost_rounds:
            return  # a run may begin with a restart, which is no rollback
        self.rollbacks.append(
            Rollback(
                round=totals.round,
                digest=totals.digest,
                term=restart.term,
                tokens=totals.tokens,
                lost_rounds=lost_rounds,
                lost_tokens=tokens_seen if rounds_seen >= restart.undoes else None,
                lost_points=tuple(points),
            )
        )


_NO_CREDIT = Credit(tokens=0, rounds=0, last_round=0, member="", country="")


def _add_share(credit: Credit, share: Share, round_number: int) -> Credit:
    checked_tokens = share.tokens if share.standing is Standing.CHECKED else 0
    rounds = 0 if share.standing is Standing.FAILED else 1
    return Credit(
        tokens=credit.tokens + share.tokens,
        rounds=credit.rounds + rounds,
        last_round=round_number,
        member=share.member,
        country=share.country,
        checked_tokens=credit.checked_tokens + checked_tokens,
        standing=share.standing,
    )


def _copy_lifetime(round_number: int) -> int:
    """Return for how many rounds a copy is kept: twice the highest power of two that divides its round's number.

    For example, the copy of round 48 is kept for 32 rounds, and that of round 64 for 128.
    """
    lowest_set_bit = round_number & -round_number
    return 2 * lowest_set_bit


def _append_loss(points: list[Point], summary: Round, tokens_before: int) -> None:
    """Append a record's held-out loss, unless it is for a round that the curve has already."""
    if summary.held_out is None:
        return
    scored_round, loss = summary.held_out
    if not points or points[-1].round < scored_round:
        points.append(Point(scored_round, tokens_before, loss))
