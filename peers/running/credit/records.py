"""Reads the commit records of a state folder, and reduces each to what a run's public page needs.

A round's tokens are divided among the peers whose updates counted, which gives each its *credit*. *Spot checks*, in
which peers recompute each other's updates, can lower that. A *restart* is a document by which the founders make the run
continue from an earlier round. The folder's peer has verified the records, so their votes are not checked again.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from swarm.chain.held_out import loss_in
from swarm.chain.position import stored_digest, stored_rules
from swarm.chain.records import Decided, Record, Value, rules_after, value_digest
from swarm.chain.restarts import read_restart
from swarm.chain.roster import read_roster
from swarm.chain.run import Run
from swarm.chain.verdicts import Standing
from swarm.chain.voter_set import VoterSet
from swarm.charter.epochs import Rules
from swarm.charter.restart import Restart
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.storage.disk import read_file
from swarm.storage.store import DiskStore
from swarm.storage.stored_chain import load_restarts
from swarm.storage.tokens import count_tokens, credited_claims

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
    tokens_per_s: float = 0.0
    """The speed that the round's contributors claim together."""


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
        return islice(self._read_chain(number, digest, suffix=""), max(0, self.last_round - number))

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

    def count_voters(self, number: int, rules: Rules) -> int:
        """Return how many machines vote after a round with these rules, or 0 if its record cannot be read."""
        if not number:
            return len(VoterSet.genesis(self.run).voters)
        run = self.run.under(rules)
        try:
            value = wire.decode(wire.decode(self.store.load_record(number) or b"", Record).value, Value)
            roster = read_roster(value.roster, run, value.base_digest)
            return len(VoterSet.after(run, roster, service=value.service, absent=value.absent).voters)
        except ProtocolError:
            return 0

    def saved_s(self, number: int) -> float | None:
        """Return when this machine received a record, in Unix seconds."""
        try:
            return self._path(number, suffix="").stat().st_mtime
        except OSError:
            return None

    def _read_chain(self, number: int, digest: bytes, suffix: str) -> Iterator[Round]:
        """Yield the rounds after the record with this number and digest, from the files with this suffix."""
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
                summary = self.summarise(Decided(data, value_digest(record.value), value, roster, rules=rules), record)
            except ProtocolError:
                return
            yield summary
            number = summary.number
            digest = summary.digest

    def summarise(self, decided: Decided, record: Record) -> Round:
        """Summarise a record, dividing its tokens among the peers whose updates counted."""
        roster = decided.roster
        charter = self.run.charter
        claims = credited_claims(decided)  # a claim is the number of tokens that a peer reports
        rules = decided.rules or self.run.rules
        tokens = count_tokens(charter, list(claims.values()), rules.charter, roster.parties_of(claims))
        # Weights that do not follow tokens say nothing about work, so such a round is divided by the claims.
        weights = claims
        if charter.weights.policy == "tokens":
            weights = {index: roster.weights[index] for index in claims}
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
        speed = sum(roster.participants[index].tokens_per_s for index in claims)
        return Round(decided.value.round, decided.digest, tokens, loss_in(roster), tuple(shares), restart, speed)

    def _path(self, number: int, suffix: str) -> Path:
        return self.store.folder / "records" / f"{number:09d}{suffix}"
