"""Adds up the commit records of a state folder for the public page: tokens, each peer's credit, and the loss curve.

A peer's *credit* is its share of the tokens that the run has trained on. The folder's peer has verified the records,
and may still be running. The sums are extended record by record and saved, so that a long run is read only once.

The founders can sign a *restart*, which makes the run continue from an earlier round. The rounds that it rolls back
must count for nobody. So copies of the totals are kept at doubling distances from the newest record. After a rollback
of n rounds, the sums resume from a copy that is at most a few times n rounds older.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import msgspec

from swarm.chain.held_out import loss_in
from swarm.chain.position import stored_digest, stored_rules
from swarm.chain.records import Decided, Record, Value, rules_after, value_digest
from swarm.chain.restarts import read_restart
from swarm.chain.roster import read_roster
from swarm.chain.run import Run
from swarm.chain.verdicts import Standing
from swarm.charter.epochs import Rules
from swarm.charter.restart import Restart
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.storage.disk import read_file, replace_file
from swarm.storage.store import DiskStore
from swarm.storage.stored_chain import load_restarts
from swarm.storage.tokens import count_tokens

_COPY_EVERY = 16
"""The number of rounds between two copies of the totals."""
_ROLLED_BACK_SUFFIX = ".damaged"
"""The suffix with which a peer sets aside the files of records that are no longer on its chain."""


class Share(NamedTuple):
    """One peer's credit for one round."""

    peer: PeerId
    tokens: int
    member: str
    country: str
    """Empty if the record has no passports."""
    standing: Standing = Standing.UNCHECKED
    """The result of the peer's latest spot checks."""


@dataclass(frozen=True)
class Round:
    """What the page needs from one commit record."""

    number: int
    digest: bytes
    tokens: int
    """The round's tokens, as the learning rate's schedule counts them."""
    held_out: tuple[int, float] | None
    """The newest round whose state the participants have scored, and its held-out loss."""
    shares: tuple[Share, ...]
    restart: Restart | None
    """The founders' restart that this round follows."""


class Records:
    """Reads the records of one state folder. Every method raises StateError if the disk refuses."""

    def __init__(self, run: Run, folder: Path) -> None:
        self.run = run
        self.store = DiskStore(folder, read_only=True)
        self.last_round = wire.MAX_ROUND
        """Records after this round are ignored."""

    def has(self, number: int, digest: bytes) -> bool:
        """Return whether a record is on the folder's chain."""
        return number <= self.last_round and stored_digest(self.store.load_record, number) == digest

    def after(self, number: int, digest: bytes) -> Iterator[Round]:
        """Yield the rounds that follow a record, until one is missing or damaged."""
        return islice(self._read_chain(number, digest, ""), max(0, self.last_round - number))

    def rolled_back_after(self, number: int, digest: bytes) -> Iterator[Round]:
        """Yield the rounds that followed a record until a restart undid them, as far as this folder had them."""
        return self._read_chain(number, digest, _ROLLED_BACK_SUFFIX)

    def restart(self) -> Restart | None:
        """Return the restart that the folder's peer adopted last, even if no record follows it yet."""
        documents = load_restarts(self.store)
        if not documents:
            return None
        try:
            return read_restart(documents[-1], self.run)
        except ProtocolError:  # the folder's peer reports a damaged file
            return None

    def rules(self, number: int) -> Rules:
        """Return the rules after a round, amendments and bans included. Raises ProtocolError for a damaged record."""
        data = self.store.load_record(number) if number else None
        if data is None:
            return self.run.rules
        value = wire.decode(wire.decode(data, Record).value, Value)
        return stored_rules(self.run, self.store.load_record, value)

    def saved_s(self, number: int) -> float | None:
        """Return when this machine received a record, in Unix seconds."""
        try:
            return self._path(number, "").stat().st_mtime
        except OSError:
            return None

    def _read_chain(self, number: int, digest: bytes, suffix: str) -> Iterator[Round]:
        rules: Rules | None = None
        while True:
            data = read_file(self._path(number + 1, suffix))
            if data is None:
                return
            try:
                record = wire.decode(data, Record)
                value = wire.decode(record.value, Value)
                if (value.round, value.previous) != (number + 1, digest):
                    return
                if rules is None:
                    rules = self.rules(number)
                rules = rules_after(rules, value)
                roster = read_roster(value.roster, self.run.under(rules), value.base_digest)
                summary = self.summarise(Decided(data, value_digest(record.value), value, roster), record)
            except ProtocolError:
                return
            yield summary
            number = summary.number
            digest = summary.digest

    def summarise(self, decided: Decided, record: Record) -> Round:
        """Summarise a record, dividing its tokens among the peers whose updates counted."""
        roster = decided.roster
        charter = self.run.charter
        # A round that leaves the base unchanged, because it was empty or rejected, has trained on nothing.
        participants = () if decided.value.keeps_base else roster.participants
        # A claim is the number of tokens that a peer reports. Peers that failed their spot checks are left out.
        claims = {
            index: participant.tokens
            for index, participant in enumerate(participants)
            if participant.contributes and roster.credited_tokens[participant.peer]
        }
        tokens = count_tokens(charter, list(claims.values()))
        # Weights that do not follow tokens say nothing about work, so such a round is divided by the claims.
        weights = {index: roster.weights[index] for index in claims} if charter.weights.policy == "tokens" else claims
        total_weight = sum(weights.values())

        shares: list[Share] = []
        for index in decided.trained:
            participant = roster.participants[index]
            peer = participant.peer
            country = participant.passport.payload.jurisdiction if participant.passport else ""
            credit = 0
            if index in claims:
                credit = min(roster.credited_tokens[peer], tokens * weights[index] // total_weight)
            shares.append(Share(peer, credit, participant.member, country, roster.standing[peer]))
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

    def copy(self) -> "Totals":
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
    def load(cls, path: Path, run_id: str) -> "Sums":
        """Load the saved sums, or empty ones if the file is missing, damaged or of another run. Raises StateError."""
        try:
            saved = msgspec.msgpack.decode(read_file(path) or b"", type=cls)
        except (msgspec.DecodeError, UnicodeDecodeError):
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
        self._add_restart(records.restart(), records)
        return self.now.round < start_round + max_records

    def _add_round(self, summary: Round) -> None:
        totals = self.now
        _append_loss(self.points, summary, totals.tokens)
        totals.round = summary.number
        totals.digest = summary.digest
        totals.tokens += summary.tokens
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
    return 2 * (round_number & -round_number)


def _append_loss(points: list[Point], summary: Round, tokens_before: int) -> None:
    """Append a record's held-out loss, unless it is for a round that the curve has already."""
    if summary.held_out is None:
        return
    scored_round, loss = summary.held_out
    if not points or points[-1].round < scored_round:
        points.append(Point(scored_round, tokens_before, loss))
