"""Reads from a state folder what the page needs of each round. The folder's peer has verified the records.

Nothing is written, so that peer may run meanwhile.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from swarm.chain.held_out import loss_in
from swarm.chain.position import kept_digest, kept_rules
from swarm.chain.records import Decided, Record, Value, rules_after, value_digest
from swarm.chain.restarts import read_restart
from swarm.chain.roster import read_roster
from swarm.chain.run import Run
from swarm.charter.epochs import Rules
from swarm.charter.restart import Restart
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.storage.disk import read_file
from swarm.storage.store import DiskStore
from swarm.storage.stored_chain import load_restarts
from swarm.storage.tokens import counted


class Share(NamedTuple):
    """One peer's credit for one round."""

    peer: PeerId
    tokens: int
    member: str
    country: str
    """Empty if the record has no passports."""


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
        return number <= self.last_round and kept_digest(self.store.load_record, number) == digest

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
        return kept_rules(self.run, self.store.load_record, wire.decode(wire.decode(data, Record).value, Value))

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
        seats = () if decided.value.keeps_base else roster.seats
        claims = {place: seat.tokens for place, seat in enumerate(seats) if seat.contributes and seat.tokens}
        tokens = counted(charter, list(claims.values()))
        # Equal weights say nothing about work, so the claims divide such a round.
        weights = {place: roster.weights[place] for place in claims} if charter.weights.policy == "tokens" else claims
        whole, shares = sum(weights.values()), list[Share]()
        for place in decided.trained:
            seat = roster.seats[place]
            country = seat.passport.payload.jurisdiction if seat.passport else ""
            shares.append(Share(seat.peer, min(seat.tokens, tokens * weights[place] // whole), seat.member, country))
        restart = read_restart(record.restarts[-1], self.run) if record.restarts else None
        return Round(decided.value.round, decided.digest, tokens, loss_in(roster), tuple(shares), restart)

    def _path(self, number: int, suffix: str) -> Path:
        return self.store.folder / "records" / f"{number:09d}{suffix}"
