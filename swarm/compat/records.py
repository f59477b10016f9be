"""The frozen rules of the records that releases 0.1 to 0.9 made for charters without `round_seconds`.

Such a record differs from today's in these ways:

 1. its joins state no release and no role, and its roster has no short seats and no refused owners;
 2. every seat has a weight, also one without an update, and the value lists the weights;
 3. the value always has results, and has no short forms, no service and no lengths;
 4. an amendment is never on record before its `from_round`.

A value that was voted for before an upgrade keeps its bytes when it is proposed again, so these rules apply to it too.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

import msgspec

from swarm.charter import epochs
from swarm.charter.amendment import SignedAmendment
from swarm.charter.manifest import Charter
from swarm.compat.charters import is_outdated
from swarm.errors import ProtocolError
from swarm.net import wire

T = TypeVar("T")


class _Value(msgspec.Struct):
    """The fields of a value that these rules are about."""

    round: int
    weights: tuple[int, ...]
    documents: tuple[bytes, ...] = ()
    service: tuple[msgspec.Raw, ...] = ()
    lengths: dict[str, msgspec.Raw] | None = None
    bitmap_of: tuple[int, ...] | None = None
    seated_service: tuple[int, ...] | None = None


class RecordFormat:
    """The rules of a record that differ between releases, as they are today. Each roster brings its format."""

    def has_weight(self, *, contributes: bool) -> bool:
        # Seats without an update would lower the median claim, and make room under the cap.
        return contributes

    def check_value(self, data: bytes, weights: tuple[int, ...]) -> None:
        """Raises ProtocolError for an encoded value with fields that do not fit this format, or these weights."""

    def service(self, earned: tuple[T, ...]) -> tuple[T, ...]:
        """The service that a value must state."""
        return earned

    async def lengths(self, before: T, measure: Callable[[], Awaitable[T]]) -> T:
        """The lengths that a value must state. `measure` also holds the results to their limits."""
        return await measure()


class _OldFormat(RecordFormat):
    def has_weight(self, *, contributes: bool) -> bool:
        return True

    def check_value(self, data: bytes, weights: tuple[int, ...]) -> None:
        value = wire.decode(data, _Value)
        if value.weights != weights:
            raise ProtocolError("a value whose weights are not its roster's by the charter's policy")
        if value.service or (value.lengths, value.bitmap_of, value.seated_service) != (None, None, None):
            raise ProtocolError("a value of an earlier release with service, lengths or short forms")
        for document in map(epochs.decode, value.documents):
            if isinstance(document, SignedAmendment) and document.amendment.from_round > value.round:
                amendment = document.amendment
                raise ProtocolError(
                    f"epoch {amendment.epoch} counts from round {amendment.from_round} on, not in round {value.round}"
                )

    def service(self, earned: tuple[T, ...]) -> tuple[T, ...]:
        return ()

    async def lengths(self, before: T, measure: Callable[[], Awaitable[T]]) -> T:
        return before


def format_of(charter: Charter, roster: wire.Roster, joins: Sequence[wire.Join]) -> RecordFormat:
    """The format of a roster's record. Raises ProtocolError for a roster that fits none."""
    outdated = [join for join in joins if is_outdated(charter, join.release)]
    if not outdated:
        return RecordFormat()
    if len(outdated) < len(joins):
        raise ProtocolError("a roster with peers from before and after release 0.10")
    has_role = any(join.is_auxiliary or join.is_part_time or join.leaves or join.is_spent for join in joins)
    if has_role or roster.short_seats or roster.refused or any(join.held_out is not None for join in joins):
        raise ProtocolError("a roster of an earlier release with fields that its run could not have")
    return _OldFormat()
