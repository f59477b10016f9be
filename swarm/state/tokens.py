"""Counts the tokens that a run has trained on, by its commit records. The learning rate's schedule follows them."""

from collections.abc import Callable, Sequence
from statistics import median_low

from swarm.charter.manifest import Charter
from swarm.errors import ProtocolError, StateError
from swarm.net import wire
from swarm.state.records import Record, Value

_MOST_ROUNDS, _MOST_MEDIANS = 16, 4
"""Nobody can check a claim. So an update counts for at most so many usual updates, and so many medians of its round."""
_MOST_FLOPS, _MOST_MEDIANS_CLOCKED = 2e15, 32
"""Where rounds go by the clock, claims follow speeds. The limits are a round's work of 200 gaming GPUs, and three
rounds' work of a peer with ten times the median speed."""


def counted(charter: Charter, claims: Sequence[int]) -> int:
    """The tokens that the claims of one round count for."""
    training, median = charter.training, median_low(claims or [0])
    usual = training.target_tokens or training.round_steps * training.batch_size * training.sequence_length
    most, medians = _MOST_ROUNDS * usual, _MOST_MEDIANS
    if charter.is_clocked:
        most = max(most, int(_MOST_FLOPS * training.round_seconds / (6 * charter.model.parameters)))
        medians = _MOST_MEDIANS_CLOCKED
    return sum(min(tokens, most, medians * median) for tokens in claims)


class TokensOnRecord:
    """Reads each record once, unless the peer moves to another chain."""

    def __init__(self, charter: Charter, load_record: Callable[[int], bytes | None]) -> None:
        """`charter` is the founding one, so that a newcomer counts like all other peers."""
        self._charter = charter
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
            joins = [] if value.keeps_base else [wire.decode(sealed.payload, wire.Join) for sealed in roster.joins]
        except (ProtocolError, StateError):
            return 0, None
        claims = [join.tokens for join in joins if join.contributes and join.tokens > 0]
        return counted(self._charter, claims), value.previous
