"""Counts the tokens that a run has trained on, by its commit records. The learning rate's schedule follows them."""

from collections.abc import Callable
from statistics import median_low

from swarm.charter.manifest import Training
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.state.records import Record, Value

_MOST_ROUNDS, _MOST_MEDIANS = 16, 4
"""Nobody can check a claim. So an update counts for at most so many usual updates, and so many medians of its round."""


class TokensOnRecord:
    """Reads each record once, unless the peer moves to another chain."""

    def __init__(self, training: Training, load_record: Callable[[int], bytes | None]) -> None:
        usual = training.target_tokens or training.round_steps * training.batch_size * training.sequence_length
        self._most = _MOST_ROUNDS * usual
        self._load_record = load_record
        self._known = (b"", 0)
        """The digest of a record, and the tokens up to it."""

    def at(self, round_number: int, digest: bytes) -> int:
        """The tokens of all rounds up to the record with this digest. Missing and damaged records count nothing."""
        (known, known_tokens), total = self._known, 0
        current: bytes | None = digest
        for number in range(round_number, 0, -1):
            if current == known:
                total += known_tokens
                break
            tokens, current = self._of_round(number)
            total += tokens
        self._known = digest, total
        return total

    def _of_round(self, number: int) -> tuple[int, bytes | None]:
        """A round's tokens, and the digest of the record before it. Records were verified before they were saved."""
        try:
            value = wire.decode(wire.decode(self._load_record(number) or b"", Record).value, Value)
            roster = wire.decode(value.roster.payload, wire.Roster)
            joins = [] if value.is_rejected else [wire.decode(sealed.payload, wire.Join) for sealed in roster.joins]
        except ProtocolError:
            return 0, None
        claims = [join.tokens for join in joins if join.contributes and join.tokens > 0]
        most = min(self._most, _MOST_MEDIANS * median_low(claims or [0]))
        return sum(min(tokens, most) for tokens in claims), value.previous
