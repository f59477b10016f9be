"""Counts the tokens that a run has trained on from its commit records, for the schedule of the learning rate.

Each peer reports its own tokens when it joins a round. Nobody can verify such a *claim*, so each one is limited to a
plausible size, which keeps a single peer from fast-forwarding the schedule. These limits follow from the founding
charter. The total of a round may be limited too (`swarm.chain.token_limit`), by the charter that was in force in that
round. An amendment therefore never changes the count of an earlier record.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median_low
from typing import NamedTuple

import msgspec

from swarm.chain.compact_entries import claims_in
from swarm.chain.joins import participant_of
from swarm.chain.member_turns import take_turns
from swarm.chain.position import stored_rules
from swarm.chain.records import Decided, LoadRecord, Record, Value, value_digest
from swarm.chain.run import Run
from swarm.chain.token_limit import limit_round_tokens
from swarm.chain.token_weights import claims_of_parties
from swarm.chain.verdicts import Standing, standings
from swarm.charter.epochs import Rules
from swarm.charter.manifest import Charter
from swarm.charter.sizes import fragments_of
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.storage.disk import read_file, replace_file
from swarm.versioning import serialization

# A claim counts for at most 16 times the tokens that the charter plans for a round, and 4 times the median claim.
_MAX_TIMES_PLANNED = 16
_MAX_TIMES_MEDIAN = 4
# If the charter sets `round_seconds`, claims follow the peers' speeds, so two wider limits apply instead.
_MAX_FLOPS_PER_S = 2e15
"""A claim counts for at most what this speed computes in a round. It is that of 200 gaming GPUs."""
_MAX_TIMES_MEDIAN_IF_TIMED = 32
"""This allows for three rounds' work of a peer with ten times the median speed."""
_FLOPS_PER_PARAMETER_AND_TOKEN = 6
"""The usual estimate for training: 2 in the forward pass, and 4 in the backward pass."""
TOKENS_NAME = "tokens"
SUM_EVERY = 128
"""The number of rounds between two cached totals, so that a start or a rollback reads fewer records than this."""


class Claims(NamedTuple):
    """Each peer's limited claim in one record, with the digests of that record and of the one before it."""

    tokens: dict[PeerId, int]
    digest: bytes
    previous: bytes


def read_claims(charter: Charter, load_record: LoadRecord, number: int) -> Claims | None:
    """Return the limited claims in a round's record, or None if it is missing or damaged.

    Signatures are not checked, because records are verified before they are saved.
    """
    stored = _read_round(charter, load_record, number)
    return None if stored is None else stored.claims


class _StoredRound(NamedTuple):
    """A record's claims, and what is needed to find the charter under which they were made."""

    claims: Claims
    value: Value
    amendment: bytes
    """The digest of the amendment in force, which is empty if there is none."""
    joins: dict[PeerId, wire.Join]


def _read_round(charter: Charter, load_record: LoadRecord, number: int) -> _StoredRound | None:
    try:
        encoded = wire.decode(load_record(number) or b"", Record).value
        value = wire.decode(encoded, Value)
        roster = wire.decode(value.roster.payload, wire.Roster)
        joins = {sealed.author: wire.decode(sealed.payload, wire.Join) for sealed in roster.joins}
        claims = {peer: join.tokens for peer, join in joins.items() if join.contributes}
        claims |= claims_in(roster.short_seats)  # volunteers that the roster lists compactly, without their joins
        # Joins also carry the verdicts of spot checks, which test whether a peer really trained on what it claims.
        standing = standings(claims, (join.verdicts for join in joins.values()))
    except ProtocolError, StateError:
        return None

    # Nothing counts for a peer that has failed its spot checks, or in a round that left the base unchanged.
    valid = {peer: tokens for peer, tokens in claims.items() if standing[peer] is not Standing.FAILED and tokens > 0}
    if value.keeps_base:
        valid = {}
    limited_tokens = limit_claims(charter, list(valid.values()))
    limited_claims = Claims(dict(zip(valid, limited_tokens, strict=True)), value_digest(encoded), value.previous)
    return _StoredRound(limited_claims, value, roster.rules.amendment, joins)


def credited_claims(decided: Decided) -> dict[int, int]:
    """Return the claims of a verified round by the participant's index, without those that fail their spot checks."""
    if decided.value.keeps_base:  # an empty or rejected round has trained on nothing
        return {}
    roster = decided.roster
    return {
        index: participant.tokens
        for index, participant in enumerate(roster.participants)
        if participant.contributes and roster.credited_tokens[participant.peer]
    }


def count_tokens(
    charter: Charter, claims: Sequence[int], in_force: Charter | None = None, parties: Sequence[str] = ()
) -> int:
    """Return the total number of tokens that the claims of one round count for.

    `charter` is the founding one, and `in_force` is that of the round, if an amendment has replaced it.
    """
    return limit_round_tokens(in_force or charter, sum(limit_claims(charter, claims, parties)))


def limit_claims(charter: Charter, claims: Sequence[int], parties: Sequence[str] = ()) -> list[int]:
    """Return the number of tokens that each claim of one round counts for, before the limit on their total.

    `parties` names the party of each claim, unless each is from another one (`swarm.chain.roster`).
    """
    training = charter.training
    planned_tokens = training.target_tokens
    if not planned_tokens:
        planned_tokens = training.round_steps * training.batch_size * training.sequence_length

    max_tokens = _MAX_TIMES_PLANNED * planned_tokens
    max_times_median = _MAX_TIMES_MEDIAN
    if training.due == "seconds":
        flops_per_token = _FLOPS_PER_PARAMETER_AND_TOKEN * charter.model.all_parameters
        max_tokens = max(max_tokens, int(_MAX_FLOPS_PER_S * training.round_seconds / flops_per_token))
        max_times_median = _MAX_TIMES_MEDIAN_IF_TIMED

    median = median_low(claims_of_parties(claims, parties)) if claims else 0
    return [min(tokens, max_tokens, max_times_median * median) for tokens in claims]


class _Total(NamedTuple):
    """The run's tokens up to one record."""

    digest: bytes
    tokens: int
    is_complete: bool
    """Whether all records up to that one could be read."""


class TokensOnRecord:
    """Adds up the tokens of all rounds, with a cache that lets it read each record only once.

    Totals are cached under the digest of their record, so that those of another chain are never used.

    Args:
        charter: The founding charter, so that a newcomer counts in the same way as all other peers.
        load_record: Reads the record of a round.
        path: The file for the cache, or None to keep it only in memory.
    """

    def __init__(self, charter: Charter, load_record: LoadRecord, path: Path | None = None) -> None:
        self._charter = charter
        self._load_record = load_record
        self._path = path
        self._charters = {b"": charter}
        """The charters that records were made under, by the digest of their amendment."""
        self._cached_totals: dict[bytes, int] = {}
        if path is not None:
            with suppress(StateError, msgspec.DecodeError):
                self._cached_totals = msgspec.msgpack.decode(read_file(path) or b"", type=dict[bytes, int])
        self._last_total = _Total(b"", 0, is_complete=True)

    def at(self, round_number: int, digest: bytes) -> int:
        """Return the tokens of all rounds up to the record with this digest. Unreadable records count as 0.

        This adds up the records from the newest backwards, until it meets one whose total is known: either from the
        previous call, or from the cache. On the way it passes records whose totals belong in the cache. Each of those
        totals is the final sum minus the tokens of the rounds after that record.
        """
        total = 0
        is_complete = True
        tokens_after: dict[bytes, int] = {}  # for the records that will be cached, the tokens of the later rounds

        # Each record names the digest of the one before it, so after an unreadable record the next digest is unknown.
        current_digest: bytes | None = digest
        for number in range(round_number, 0, -1):
            if current_digest == self._last_total.digest:
                total += self._last_total.tokens
                is_complete = is_complete and self._last_total.is_complete
                break
            if current_digest is not None and current_digest in self._cached_totals:
                total += self._cached_totals[current_digest]
                break
            if current_digest is not None and number % SUM_EVERY == 0:
                tokens_after[current_digest] = total

            stored = _read_round(self._charter, self._load_record, number)
            if stored is None:
                current_digest = None
                is_complete = False
                continue

            in_force = self._charter_of(stored)
            if in_force is None:
                in_force = self._charter
                is_complete = False
            current_digest = stored.claims.previous
            round_tokens = self._count(stored, in_force)
            is_complete = is_complete and round_tokens is not None
            total += round_tokens or 0

        self._last_total = _Total(digest, total, is_complete)
        if tokens_after and is_complete:  # an incomplete total is not cached, as a damaged record may be fetched again
            self._cache({record: total - later_tokens for record, later_tokens in tokens_after.items()})
        return total

    def of_round(self, round_number: int) -> int:
        """Return the tokens of one round, or 0 if its record cannot be read."""
        stored = _read_round(self._charter, self._load_record, round_number)
        if stored is None:
            return 0
        return self._count(stored, self._charter_of(stored) or self._charter) or 0

    def _count(self, stored: _StoredRound, in_force: Charter) -> int | None:
        """Return the tokens of a round under its charter, or None if its record is damaged."""
        if not in_force.peers_per_member:
            return limit_round_tokens(in_force, sum(stored.claims.tokens.values()))

        try:
            joined = [participant_of(peer, join) for peer, join in sorted(stored.joins.items())]
        except ProtocolError:  # a passport in the stored record is damaged
            return None
        # The peers whose turn it was not have dropped their steps.
        participants = take_turns(in_force, stored.value.round, joined)
        trainers = [entry for entry in participants if entry.contributes and entry.peer in stored.claims.tokens]
        members = [entry.member for entry in trainers]
        return count_tokens(self._charter, [entry.tokens for entry in trainers], in_force, members)

    def is_run_resting(self, rules: Rules, round_number: int, tokens: int) -> bool:
        """Return whether the run rests after a round, up to which the records count `tokens`.

        A round counts all tokens, but averages only one fragment. So the run rests only when every fragment has been
        averaged in the round that reached the plan, or in a later one. A round without updates skips its fragment.
        """
        fragments = fragments_of(self._charter)
        averaged: set[int] = set()
        for number in range(round_number, 0, -1):
            if not rules.rests_at(tokens):
                return False
            round_tokens = self.of_round(number)
            if round_tokens:
                averaged.add(fragments.of_round(number))
            if len(averaged) == fragments.count:
                return True
            tokens -= round_tokens
        return False

    def _charter_of(self, stored: _StoredRound) -> Charter | None:
        """Return the charter in force in a round, or None if the record of an amendment cannot be read."""
        if stored.amendment not in self._charters:
            try:
                rules = stored_rules(Run(self._charter), self._load_record, stored.value)
            except ProtocolError, StateError:
                return None
            self._charters[stored.amendment] = rules.charter
        return self._charters[stored.amendment]

    def _cache(self, totals: dict[bytes, int]) -> None:
        self._cached_totals |= totals
        if self._path is not None:
            with suppress(StateError):
                replace_file(self._path, [serialization.to_msgpack(self._cached_totals)])
