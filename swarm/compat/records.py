"""Verifies the records that releases 0.1 to 0.9 made for charters without `round_seconds`.

Every roster has a `RecordFormat`, which `swarm.chain` consults wherever such a record differs from today's:

 1. Its joins state no release and no role, and its roster has no compact entries and no refused owners.
 2. Every participant has a weight, even one without an update, and the value lists the weights.
 3. The value always has results, and has no packed fields, no service and no lengths.
 4. An amendment never appears in a record before its `from_round`.

*Service* counts the rounds in which each peer has helped (`swarm.chain.committee`), and *lengths* summarise the norms
of recent means (`swarm.chain.lengths`).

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
    """The rules for a record that differ between releases, as they are today."""

    def has_weight(self, *, contributes: bool) -> bool:
        """Return whether a participant takes part in the computation of the weights."""
        # One without an update would lower the median claim, and leave the others more room under the cap.
        return contributes

    def check_value(self, data: bytes, weights: tuple[int, ...]) -> None:
        """Raise `ProtocolError` if an encoded value has fields that do not fit this format or its roster's weights."""

    def service(self, computed: tuple[T, ...]) -> tuple[T, ...]:
        """Return the service that a value must state, given the service by today's rules."""
        return computed

    async def lengths(self, before: T, measure: Callable[[], Awaitable[T]]) -> T:
        """Return the lengths that a value must state. `measure` computes them, and checks the results' limits."""
        return await measure()


class _OldFormat(RecordFormat):
    """The rules of releases 0.1 to 0.9."""

    def has_weight(self, *, contributes: bool) -> bool:
        return True

    def check_value(self, data: bytes, weights: tuple[int, ...]) -> None:
        value = wire.decode(data, _Value)
        if value.weights != weights:
            raise ProtocolError("a value whose weights are not its roster's by the charter's policy")
        newer_fields = (value.lengths, value.bitmap_of, value.seated_service)
        if value.service or any(field is not None for field in newer_fields):
            raise ProtocolError("a value of an earlier release with service, lengths or short forms")

        for encoded in value.documents:
            document = epochs.decode(encoded)
            if isinstance(document, SignedAmendment) and document.amendment.from_round > value.round:
                amendment = document.amendment
                raise ProtocolError(
                    f"epoch {amendment.epoch} counts from round {amendment.from_round} on, not in round {value.round}"
                )

    def service(self, computed: tuple[T, ...]) -> tuple[T, ...]:
        return ()

    async def lengths(self, before: T, measure: Callable[[], Awaitable[T]]) -> T:
        return before


def format_of(charter: Charter, roster: wire.Roster, joins: Sequence[wire.Join]) -> RecordFormat:
    """Return the format of a roster's record, which follows from the releases in its joins.

    Raises:
        ProtocolError: The roster mixes releases, or is an old one with newer fields.
    """
    outdated = [join for join in joins if is_outdated(charter, join.release)]
    if not outdated:
        return RecordFormat()
    if len(outdated) < len(joins):
        raise ProtocolError("a roster with peers from before and after release 0.10")

    has_role = any(join.is_auxiliary or join.is_part_time or join.leaves or join.is_spent for join in joins)
    has_score = any(join.held_out is not None for join in joins)
    if has_role or has_score or roster.short_seats or roster.refused:
        raise ProtocolError("a roster of an earlier release with fields that its run could not have")
    return _OldFormat()
