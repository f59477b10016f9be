"""Verifies the records that releases 0.1 to 0.9 made for charters without `round_seconds`.

A round's *record* holds its outcome, the *value*, which includes the *roster* of participants. The roster consists of
their *joins*, the signed requests to take part. Old records stay in a run's history, so they must still verify.

`format_of` gives each roster a `RecordFormat`, which `swarm.chain` consults wherever old records differ from today's:

                                                             today              releases 0.1 to 0.9
    a participant without an update has a weight             no                 yes
    the value lists the participants' weights                no                 yes
    the value states service and lengths                     yes                no
    a record may hold an amendment that applies only later   yes                no

*Service* counts the rounds in which each peer has helped (`swarm.chain.committee`), and *lengths* summarise the norms
of recent means (`swarm.chain.lengths`). An old value also always has results, and an old record has none of the fields
that were added later, which `_OldFormat.check_value` and `_has_newer_fields` list.

A value that was voted for before an upgrade keeps its bytes when it is proposed again, so these rules apply to it too.
"""

from collections.abc import Awaitable, Callable, Sequence

import msgspec

from swarm.charter import epochs
from swarm.charter.amendment import SignedAmendment
from swarm.charter.manifest import Charter
from swarm.compat.charters import is_outdated
from swarm.errors import ProtocolError
from swarm.net import wire


class _Value(msgspec.Struct):
    """The fields of a value that these rules are about."""

    round: int
    weights: tuple[int, ...]
    documents: tuple[bytes, ...] = ()
    """Encoded amendments and revocations."""
    service: tuple[msgspec.Raw, ...] = ()
    lengths: dict[str, msgspec.Raw] | None = None
    bitmap_of: tuple[int, ...] | None = None
    """A short form in which newer releases encode each chunk's contributors."""
    seated_service: tuple[int, ...] | None = None
    """A short form in which newer releases encode the participants' service."""


class RecordFormat:
    """The rules for a record that differ between releases, as they are today."""

    def has_weight(self, *, contributes: bool) -> bool:
        """Return whether a participant takes part in the computation of the weights."""
        # A weight follows from the tokens that a peer claims, within limits that depend on all the others' claims.
        # Counting a peer without an update would shift those limits.
        return contributes

    def check_value(self, data: bytes, weights: tuple[int, ...]) -> None:
        """Check what only this format demands of an encoded value, whose roster has these weights.

        Today's format demands nothing beyond the checks in `swarm.chain`. The old one may raise `ProtocolError`.
        """

    def service[T](self, computed: tuple[T, ...]) -> tuple[T, ...]:
        """Return the service that a value must state, given the service by today's rules."""
        return computed

    async def lengths[T](self, before: T, measure: Callable[[], Awaitable[T]]) -> T:
        """Return the lengths that a value must state.

        Args:
            before: The lengths as they were before this round.
            measure: Computes the new lengths, and checks that the round's results are within their limits.
        """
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

    def service[T](self, computed: tuple[T, ...]) -> tuple[T, ...]:
        return ()

    async def lengths[T](self, before: T, measure: Callable[[], Awaitable[T]]) -> T:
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

    if _has_newer_fields(roster, joins):
        raise ProtocolError("a roster of an earlier release with fields that its run could not have")
    return _OldFormat()


def _has_newer_fields(roster: wire.Roster, joins: Sequence[wire.Join]) -> bool:
    """Return whether a roster or one of its joins uses a field that old records never have."""
    # A role sets a peer apart from an ordinary trainer. A "spent" peer must stay out of this round's secure sums.
    has_role = any(join.is_auxiliary or join.is_part_time or join.leaves or join.is_spent for join in joins)
    has_held_out_loss = any(join.held_out is not None for join in joins)
    lists_peers_without_joins = bool(roster.short_seats)
    reports_faulty_means = bool(roster.refused)
    return has_role or has_held_out_loss or lists_peers_without_joins or reports_faulty_means
