"""Derives the rules in force from the governance documents that a peer holds, and decides whether to accept new ones.

Governance documents are amendments, each of which replaces the charter and begins the next *epoch*, and revocations of
keys or passports. A revocation applies immediately, and an amendment from its `from_round` onwards. The result depends
only on the set of documents, so two peers with the same documents follow the same rules, in whatever order they
arrived.

Two amendments may claim the same epoch. If a commit record contains one, that one wins. Until then the lower digest
wins, so that peers which received different ones first still come to agree.
"""

from collections import Counter
from collections.abc import Iterable, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass

from swarm.charter.amendment import MAX_EPOCH, Amendment, SignedAmendment, amendment_digest
from swarm.charter.epochs import (
    Rules,
    SignedDocument,
    amendment_signers,
    apply_document,
    decode,
    digest_of,
    revocation_signers,
)
from swarm.charter.revocation import MAX_REVOCATIONS, SignedRevocation
from swarm.errors import CharterError
from swarm.identity.peer_id import PeerId

MAX_DOCUMENTS = MAX_EPOCH + MAX_REVOCATIONS
MAX_OWN_REVOCATIONS = 128
"""How many revocations of its own passports a member can make alone, in a run that tolerates faults."""
_DISTANT_ROUND = 2**62
"""A round that is later than every possible `from_round`."""


def in_force_for(
    rules: Rules, held: Iterable[bytes], round_number: int, min_epoch: int = 0
) -> tuple[Rules, tuple[bytes, ...]]:
    """Return the rules for a round, and the documents that lead there from `rules`, in the order of their application.

    Args:
        held: The valid documents that this peer has.
        min_epoch: Amendments up to this epoch were in force before a rollback, so their `from_round` is ignored.
    """
    # Sorting by digest makes the result independent of the order of arrival, and lets the lower digest win an epoch.
    revocations: list[bytes] = []
    amendments_by_epoch: dict[int, list[bytes]] = {}
    for data in sorted(held, key=digest_of):
        document = decode(data)
        if not isinstance(document, SignedAmendment):
            revocations.append(data)
        elif document.amendment.from_round <= round_number or document.amendment.epoch <= min_epoch:
            amendments_by_epoch.setdefault(document.amendment.epoch, []).append(data)

    over_quota = keys_over_quota(rules, revocations)
    revocations = [data for data in revocations if not _needs_more_signatures(rules, decode(data), over_quota)]

    # Each epoch may have other members, who can make further revocations valid, so alternate between the two kinds.
    applied: list[bytes] = []
    while True:
        rules, applied_revocations = _apply_valid(rules, revocations)
        # At most one of the rivals for the next epoch applies, because the first valid one takes that epoch.
        rules, applied_amendments = _apply_valid(rules, amendments_by_epoch.get(rules.epoch + 1, ()))
        applied += applied_revocations + applied_amendments
        if not applied_amendments:
            return rules, tuple(applied)


def may_revoke_alone(rules: Rules, key: PeerId) -> bool:
    """Return whether a member's key has room in its quota for one more revocation of its own passports."""
    revocations = sum(revocation.key == key for revocation in rules.revoked.entries)
    return not rules.charter.quorum.faults or revocations < MAX_OWN_REVOCATIONS


def keys_over_quota(rules: Rules, held: Iterable[bytes]) -> frozenset[PeerId]:
    """Return the members' keys that have more revocations than a member may make alone, if members may be faulty.

    Each revocation changes the rules, and so ends the attempts that are forming. A faulty member could stop the run by
    revoking made-up peers without end. Peers would not agree on which of those came first, so once there are too many,
    none applies unless a record has it already.
    """
    if not rules.charter.quorum.faults:
        return frozenset()
    documents = (decode(data) for data in held)
    revocations = {document.revocation for document in documents if isinstance(document, SignedRevocation)}
    counts = Counter(revocation.key for revocation in revocations | rules.revoked.entries)
    return frozenset(key for key, count in counts.items() if count > MAX_OWN_REVOCATIONS)


def _needs_more_signatures(rules: Rules, document: SignedDocument, over_quota: Set[PeerId]) -> bool:
    """Return whether a document revokes passports of a key that is over its quota, without the members' threshold."""
    if not isinstance(document, SignedRevocation) or document.revocation.key not in over_quota:
        return False
    return len(revocation_signers(document, rules.member_keys)) < rules.threshold


def describe_quota(key: PeerId) -> str:
    """Tell a member whose key is over its quota what to do."""
    return (
        f"{key} has made more than {MAX_OWN_REVOCATIONS} revocations: "
        "in a run that tolerates faults, further ones need as many signatures as an amendment"
    )


def _apply_valid(rules: Rules, documents: Iterable[bytes]) -> tuple[Rules, list[bytes]]:
    """Apply each document that is valid at its turn, and return the resulting rules and those documents."""
    applied: list[bytes] = []
    for data in documents:
        with suppress(CharterError):  # It is already in force, or is not valid after the others.
            rules = apply_document(rules, data)
            applied.append(data)
    return rules, applied


def newest_of(rules: Rules, held: Iterable[bytes]) -> Rules:
    """Return the rules once every valid document applies, whatever its `from_round`."""
    newest, _ = in_force_for(rules, held, _DISTANT_ROUND)
    return newest


def in_force_now(rules: Rules, held: Iterable[bytes], open_round: int | None) -> Rules:
    """Return the rules for a program that only follows records, or the newest ones if it knows no round yet."""
    if open_round is None:
        return newest_of(rules, held)
    current, _ = in_force_for(rules, held, open_round)
    return current


def find_outvoted(on_record: Rules, held: Iterable[bytes]) -> list[bytes]:
    """Return the held amendments that can never apply.

    These are the ones whose epoch has another amendment in the commit records (`on_record`), and all that follow them.
    """
    amendments: list[tuple[Amendment, bytes]] = []
    for data in held:
        document = decode(data)
        if isinstance(document, SignedAmendment):
            amendments.append((document.amendment, data))
    amendments.sort(key=lambda pair: pair[0].epoch)

    losers: dict[str, bytes] = {}
    for amendment, data in amendments:
        recorded = on_record.of_epoch(amendment.epoch)
        has_lost_its_epoch = recorded is not None and recorded.digest != digest_of(data)
        if has_lost_its_epoch or amendment.previous in losers:
            losers[digest_of(data)] = data
    return list(losers.values())


@dataclass(frozen=True)
class Accepted:
    """The document is valid and new."""

    data: bytes


@dataclass(frozen=True)
class AlreadyKnown:
    """The peer already holds the document, or it is already in force."""


@dataclass(frozen=True)
class Rejected:
    """The document is not valid. `code` is stable, whereas `reason` is for people."""

    code: str
    reason: str


@dataclass(frozen=True)
class Equivocation:
    """The document is a valid amendment, but loses to another one of the same epoch."""

    epoch: int
    both: frozenset[PeerId]
    """The members that have signed both amendments."""
    reason: str


def judge(rules: Rules, held: Sequence[bytes], data: bytes) -> Accepted | AlreadyKnown | Rejected | Equivocation:
    """Decide what to do with a document that has just arrived.

    Args:
        rules: The rules according to the commit records.
        held: The valid documents that this peer has already accepted.
    """
    try:
        digest = digest_of(data)
        document = decode(data)
    except CharterError as error:
        return Rejected("malformed", str(error))
    if digest in {digest_of(known) for known in held}:
        return AlreadyKnown()
    if len(held) >= MAX_DOCUMENTS:
        return Rejected("too_many", f"{MAX_DOCUMENTS} documents are held here, and that is the most")

    if isinstance(document, SignedAmendment):
        return _judge_amendment(rules, held, data, document)
    return _judge_revocation(rules, held, data, document)


def _judge_revocation(
    rules: Rules, held: Sequence[bytes], data: bytes, signed: SignedRevocation
) -> Accepted | AlreadyKnown | Rejected:
    """Accept a revocation if it is valid either under the recorded rules or under the newest ones."""
    if signed.revocation in rules.revoked.entries:
        return AlreadyKnown()
    # The one that exceeds the quota is still accepted, because it shows other peers that the quota is exceeded.
    if _needs_more_signatures(rules, signed, keys_over_quota(rules, held)):
        return Rejected("too_many", describe_quota(signed.revocation.key))
    newest = newest_of(rules, held)
    if signed.revocation in newest.revoked.entries:
        return AlreadyKnown()

    errors: list[str] = []
    for candidate in dict.fromkeys((newest, rules)):
        try:
            apply_document(candidate, data)
        except CharterError as error:
            errors.append(str(error))
        else:
            return Accepted(data)
    return Rejected("refused", errors[0])


def _judge_amendment(
    rules: Rules, held: Sequence[bytes], data: bytes, signed: SignedAmendment
) -> Accepted | AlreadyKnown | Rejected | Equivocation:
    """Accept an amendment if it validly follows a known epoch, and no rival for its own epoch beats it."""
    epoch = signed.amendment.epoch
    digest = digest_of(data)
    newest = newest_of(rules, held)
    previous = newest.of_epoch(epoch - 1) if epoch > 0 else None
    if previous is None:
        return Rejected("gap", f"an amendment of epoch {epoch}, and epoch {newest.epoch} is the newest here")
    rival = newest.of_epoch(epoch)
    if rival is not None and rival.digest == digest:
        return AlreadyKnown()

    try:
        apply_document(previous, data)
    except CharterError as error:
        return Rejected("refused", str(error))

    is_epoch_recorded = epoch <= rules.epoch
    if rival is None or (not is_epoch_recorded and digest < rival.digest):
        return Accepted(data)

    # The rival wins. Find out who has signed both, as far as this peer has the rival's signatures.
    signed_both = amendment_signers(signed, previous.member_keys)
    for known in map(decode, held):
        if isinstance(known, SignedAmendment) and amendment_digest(known.amendment) == rival.digest:
            signed_both &= amendment_signers(known, previous.member_keys)
    reason = f"a second amendment of epoch {epoch} ({digest[:16]}): the first one ({rival.digest[:16]}) stands"
    return Equivocation(epoch, signed_both, reason)
