"""Counts the tokens that a run has trained on, by its commit records. The learning rate's schedule follows them."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median_low

import msgspec

from swarm import growing
from swarm.chain.records import Record, Value
from swarm.chain.seat import claims_in
from swarm.charter.manifest import Charter
from swarm.errors import ProtocolError, StateError
from swarm.net import wire
from swarm.storage.disk import read_file, replace_file

_MOST_ROUNDS, _MOST_MEDIANS = 16, 4
"""Nobody can check a claim. So an update counts for at most so many usual updates, and so many medians of its round."""
_MOST_FLOPS, _MOST_MEDIANS_BY_SPEED = 2e15, 32
"""Where rounds are due after seconds, claims follow speeds. The limits are a round's work of 200 gaming GPUs, and three
rounds' work of a peer with ten times the median speed."""
TOKENS_NAME = "tokens"
SUM_EVERY = 128
"""Rounds between two saved sums. A start or a rollback reads fewer records than this."""


def counted(charter: Charter, claims: Sequence[int]) -> int:
    """The tokens that the claims of one round count for."""
    training, median = charter.training, median_low(claims or [0])
    usual = training.target_tokens or training.round_steps * training.batch_size * training.sequence_length
    most, medians = _MOST_ROUNDS * usual, _MOST_MEDIANS
    if training.due == "seconds":
        most = max(most, int(_MOST_FLOPS * training.round_seconds / (6 * charter.model.all_parameters)))
        medians = _MOST_MEDIANS_BY_SPEED
    return sum(min(tokens, most, medians * median) for tokens in claims)


class TokensOnRecord:
    """Reads each record once. Sums are saved under their record's digest, so those of another chain are never used."""

    def __init__(self, charter: Charter, load_record: Callable[[int], bytes | None], path: Path | None = None) -> None:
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
            tokens, current = self._of_round(number)
            total, is_whole = total + tokens, is_whole and current is not None
        self._last = digest, total, is_whole
        if after and is_whole:  # a damaged record may be fetched again
            self._sums |= {record: total - later for record, later in after.items()}
            if self._path is not None:
                with suppress(StateError):
                    replace_file(self._path, [growing.to_msgpack(self._sums)])
        return total

    def _of_round(self, number: int) -> tuple[int, bytes | None]:
        """A round's tokens, and the digest of the record before it. Records were verified before they were saved."""
        try:
            value = wire.decode(wire.decode(self._load_record(number) or b"", Record).value, Value)
            roster = wire.decode(value.roster.payload, wire.Roster)
            joins = [wire.decode(sealed.payload, wire.Join) for sealed in roster.joins]
            claims = [*(join.tokens for join in joins if join.contributes), *claims_in(roster.short_seats)]
        except (ProtocolError, StateError):
            return 0, None
        claims = [] if value.keeps_base else [tokens for tokens in claims if tokens > 0]
        return counted(self._charter, claims), value.previous
