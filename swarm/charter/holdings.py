"""Finds the rules in force in a round from the documents that a peer holds, and judges new documents. Pure.

Revocations count at once, an amendment from its `from_round` on. The rules depend on the set of documents only. So two
peers with the same documents follow the same rules, in whatever order they came.

Two amendments may claim one epoch. The one on record stands. Until there is a record, the lower digest wins, so
that peers that took different ones first agree again.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from swarm.charter.amendment import MAX_EPOCH, SignedAmendment, amendment_digest
from swarm.charter.epochs import Rules, amendment_signers, apply_document, decode, digest_of
from swarm.charter.revocation import MAX_REVOCATIONS
from swarm.errors import CharterError
from swarm.identity.peer_id import PeerId

MAX_DOCUMENTS = MAX_EPOCH + MAX_REVOCATIONS
_AT_LAST = 2**62
"""A round after every `from_round`."""


def in_force_for(
    rules: Rules, held: Iterable[bytes], round_number: int, min_epoch: int = 0
) -> tuple[Rules, tuple[bytes, ...]]:
    """The rules of a round for a peer that holds these valid documents, and the documents that lead there from `rules`.

    The order depends on the set only: revocations that are valid, then the next epoch, then again. Amendments up to
    `least_epoch` were in force before a rollback, and count in any round.
    """
    revocations: list[bytes] = []
    amendments: dict[int, list[bytes]] = {}
    for data in sorted(held, key=digest_of):
        document = decode(data)
        if isinstance(document, SignedAmendment):
            if document.amendment.from_round <= round_number or document.amendment.epoch <= min_epoch:
                amendments.setdefault(document.amendment.epoch, []).append(data)
        else:
            revocations.append(data)
    used: list[bytes] = []
    while True:
        for data in revocations:
            with suppress(CharterError):  # in force already, or not valid after the others
                rules, used = apply_document(rules, data), [*used, data]
        before = rules
        for data in amendments.get(rules.epoch + 1, ()):
            with suppress(CharterError):
                rules, used = apply_document(rules, data), [*used, data]
        if rules is before:
            return rules, tuple(used)


def newest_of(rules: Rules, held: Iterable[bytes]) -> Rules:
    """The rules once every valid document counts, whatever its `from_round`."""
    return in_force_for(rules, held, _AT_LAST)[0]


def in_force_now(rules: Rules, held: Iterable[bytes], open_round: int | None) -> Rules:
    """The rules for a program that only follows records. Without any it knows no round, and takes the newest epoch."""
    return newest_of(rules, held) if open_round is None else in_force_for(rules, held, open_round)[0]


def find_outvoted(on_record: Rules, held: Iterable[bytes]) -> list[bytes]:
    """The amendments that can never count, since a record has another one of their epoch, or of one before."""
    lost: dict[str, bytes] = {}
    found = ((document.amendment, data) for data in held if isinstance(document := decode(data), SignedAmendment))
    for amendment, data in sorted(found, key=lambda each: each[0].epoch):
        there = on_record.of_epoch(amendment.epoch)
        if amendment.previous in lost or (there is not None and there.digest != digest_of(data)):
            lost[digest_of(data)] = data
    return list(lost.values())


@dataclass(frozen=True)
class Taken:
    """The document is valid and new."""

    data: bytes


@dataclass(frozen=True)
class Known:
    """The document is held or in force already."""


@dataclass(frozen=True)
class Rejected:
    """The document is not valid. `code` is stable, `reason` is for people."""

    code: str
    reason: str


@dataclass(frozen=True)
class Equivocation:
    """A second valid amendment of an epoch. The members in `both` have signed the first one too."""

    epoch: int
    both: frozenset[PeerId]
    reason: str


def judge(rules: Rules, held: Sequence[bytes], data: bytes) -> Taken | Known | Rejected | Equivocation:
    """Judges a new document. `rules` are on record, and `held` are the valid documents that this peer has taken."""
    try:
        digest, document = digest_of(data), decode(data)
    except CharterError as error:
        return Rejected("malformed", str(error))
    if digest in {digest_of(known) for known in held}:
        return Known()
    if len(held) >= MAX_DOCUMENTS:
        return Rejected("too_many", f"{MAX_DOCUMENTS} documents are held here, and that is the most")
    if isinstance(document, SignedAmendment):
        return _judge_amendment(rules, held, data, document)
    newest = newest_of(rules, held)
    if document.revocation in newest.revoked.entries:
        return Known()
    cause = ""
    for point in {newest, rules}:
        try:
            apply_document(point, data)
            return Taken(data)
        except CharterError as error:
            cause = cause or str(error)
    return Rejected("refused", cause)


def _judge_amendment(
    rules: Rules, held: Sequence[bytes], data: bytes, signed: SignedAmendment
) -> Taken | Known | Rejected | Equivocation:
    newest = newest_of(rules, held)
    epoch, digest = signed.amendment.epoch, digest_of(data)
    here = newest.of_epoch(epoch)
    before = newest.of_epoch(epoch - 1) if epoch > 0 else None
    if before is None:
        return Rejected("gap", f"an amendment of epoch {epoch}, and epoch {newest.epoch} is the newest here")
    if here is not None and here.digest == digest:
        return Known()
    try:
        apply_document(before, data)
    except CharterError as error:
        return Rejected("refused", str(error))
    is_open = epoch > rules.epoch
    if here is None or (is_open and digest < here.digest):
        return Taken(data)
    both = amendment_signers(signed, before.voters)
    for known in map(decode, held):
        if isinstance(known, SignedAmendment) and amendment_digest(known.amendment) == here.digest:
            both &= amendment_signers(known, before.voters)
    reason = f"a second amendment of epoch {epoch} ({digest[:16]}): the first one ({here.digest[:16]}) stands"
    return Equivocation(epoch, both, reason)
