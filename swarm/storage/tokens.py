"""Counts the tokens that a run has trained on, by its commit records. The learning rate's schedule follows them."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median_low
from typing import NamedTuple

import msgspec

from swarm.chain.compact_entries import claims_in
from swarm.chain.records import LoadRecord, Record, Value, value_digest
from swarm.chain.verdicts import Standing, standings
from swarm.charter.manifest import Charter
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.storage.disk import read_file, replace_file
from swarm.versioning import serialization

_MAX_ROUNDS, _MAX_MEDIANS = 16, 4
"""Nobody can check a claim. So an update counts for at most so many usual updates, and so many medians of its round."""
_MAX_FLOPS, _MAX_MEDIANS_BY_SPEED = 2e15, 32
"""Where rounds are due after seconds, claims follow speeds. The limits are a round's work of 200 gaming GPUs, and three
rounds' work of a peer with ten times the median speed."""
TOKENS_NAME = "tokens"
SUM_EVERY = 128
"""Rounds between two saved sums. A start or a rollback reads fewer records than this."""


class Claims(NamedTuple):
    """The tokens that one record counts for each peer, with its digest and that of the record before it."""

    tokens: dict[PeerId, int]
    digest: bytes
    previous: bytes


def read_claims(charter: Charter, load_record: LoadRecord, number: int) -> Claims | None:
    """None for a missing or damaged record. Records were verified before they were saved."""
    try:
        encoded = wire.decode(load_record(number) or b"", Record).value
        value = wire.decode(encoded, Value)
        roster = wire.decode(value.roster.payload, wire.Roster)
        joins = {sealed.author: wire.decode(sealed.payload, wire.Join) for sealed in roster.joins}
        claims = {peer: join.tokens for peer, join in joins.items() if join.contributes} | claims_in(roster.short_seats)
        standing = standings(claims, (join.verdicts for join in joins.values()))
    except (ProtocolError, StateError):
        return None
    claims = {peer: tokens for peer, tokens in claims.items() if standing[peer] is not Standing.FAILED}
    claims = {} if value.keeps_base else {peer: tokens for peer, tokens in claims.items() if tokens > 0}
    by_peer = dict(zip(claims, limit_claims(charter, list(claims.values())), strict=True))
    return Claims(by_peer, value_digest(encoded), value.previous)


def count_tokens(charter: Charter, claims: Sequence[int]) -> int:
    """The tokens that the claims of one round count for."""
    return sum(limit_claims(charter, claims))


def limit_claims(charter: Charter, claims: Sequence[int]) -> list[int]:
    """The tokens that each of them counts for."""
    training, median = charter.training, median_low(claims or [0])
    usual = training.target_tokens or training.round_steps * training.batch_size * training.sequence_length
    most, medians = _MAX_ROUNDS * usual, _MAX_MEDIANS
    if training.due == "seconds":
        most = max(most, int(_MAX_FLOPS * training.round_seconds / (6 * charter.model.all_parameters)))
        medians = _MAX_MEDIANS_BY_SPEED
    return [min(tokens, most, medians * median) for tokens in claims]


class TokensOnRecord:
    """Reads each record once. Sums are saved under their record's digest, so those of another chain are never used."""

    def __init__(self, charter: Charter, load_record: LoadRecord, path: Path | None = None) -> None:
        """`charter` is the founding one, so that a newcomer counts like all other peers. `path` takes the sums."""
        self._charter = charter
        self._load_record = load_record
        self._path = path
        self._sums: dict[bytes, int] = {}
        if path is not None:
            with suppress(StateError, msgspec.DecodeError):
                self._sums = msgspec.msgpack.decode(read_file(path) or b"", type=dict[bytes, int])
        self._last = (b"", 0, True)
        """The digest of a record, the tokens up to it, and whether all records up to it could be read."""

    def at(self, round_number: int, digest: bytes) -> int:
        """The tokens of all rounds up to the record with this digest. Missing and damaged records count nothing."""
        total, is_whole, after = 0, True, dict[bytes, int]()
        current: bytes | None = digest
        for number in range(round_number, 0, -1):
            if current == self._last[0]:
                total, is_whole = total + self._last[1], is_whole and self._last[2]
                break
            if current is not None and current in self._sums:
                total += self._sums[current]
                break
            if current is not None and number % SUM_EVERY == 0:
                after[current] = total
            claims = read_claims(self._charter, self._load_record, number)
            tokens, current = (0, None) if claims is None else (sum(claims.tokens.values()), claims.previous)
            total, is_whole = total + tokens, is_whole and current is not None
        self._last = digest, total, is_whole
        if after and is_whole:  # a damaged record may be fetched again
            self._sums |= {record: total - later for record, later in after.items()}
            if self._path is not None:
                with suppress(StateError):
                    replace_file(self._path, [serialization.to_msgpack(self._sums)])
        return total
