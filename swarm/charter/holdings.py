"""Derives the rules in force from the governance documents that a peer holds, and decides whether to accept new ones.

Governance documents are amendments, each of which replaces the charter and begins the next *epoch*, and revocations of
keys or passports. A revocation applies immediately, and an amendment from its `from_round` onwards. The result depends
only on the set of documents, so two peers with the same documents follow the same rules, in whatever order they
arrived. A departure waits for the epoch that it names, because the amendments up to that may need its signer.

Two amendments may claim the same epoch. If a commit record contains one, that one wins. Until then the lower digest
wins, so that peers which received different ones first still come to agree. The same holds for two key changes that
claim the same position in a member's history.

A key change applies immediately, but after the other documents that the old key may have signed. A change that the
recovery key has signed instead comes before the amendments after its `epoch`, and before the revocations that it does
not list. A stolen key therefore cannot sign those, even where no record shows which came first.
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
from swarm.charter.key_change import KeyChange, SignedKeyChange
from swarm.charter.revocation import MAX_REVOCATIONS, SignedRevocation
from swarm.errors import CharterError
from swarm.identity.peer_id import PeerId

MAX_DOCUMENTS = MAX_EPOCH + MAX_REVOCATIONS
MAX_OWN_REVOCATIONS = 128
"""How many revocations of its own passports a member can make alone, in a run that tolerates faults."""
MAX_RIVAL_KEY_CHANGES = 4
"""How many different changes one key may sign for the same position. Beyond that, only a recorded one applies."""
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
    key_changes: dict[bytes, KeyChange] = {}
    amendments_by_epoch: dict[int, list[bytes]] = {}
    for data in sorted(held, key=digest_of):
        document = decode(data)
        if isinstance(document, SignedRevocation):
            revocations.append(data)
        elif isinstance(document, SignedKeyChange):
            key_changes[data] = document.change
        elif document.amendment.from_round <= round_number or document.amendment.epoch <= min_epoch:
            amendments_by_epoch.setdefault(document.amendment.epoch, []).append(data)

    over_quota = keys_over_quota(rules, [*revocations, *key_changes])
    revocations = [data for data in revocations if not _needs_more_signatures(rules, decode(data), over_quota)]
    key_changes = _in_order_of_position(key_changes)

    # Each amendment and each key change may make further revocations valid, so those are tried again after every step.
    applied: list[bytes] = []
    while True:
        disowned = _find_disowned(rules, revocations, key_changes.values())
        rules, applied_revocations = _apply_valid(rules, [data for data in revocations if data not in disowned])
        applied += applied_revocations

        # A disowned revocation gets its turn only if the recovery that disowns it never applies.
        amendments = amendments_by_epoch.get(rules.epoch + 1, ())
        recoveries = _changes_of_recovering_members(rules, key_changes)
        candidates = (*recoveries, *amendments, *key_changes, *sorted(disowned, key=digest_of))
        step = next((data for data in candidates if _is_valid(rules, data)), None)
        if step is None:
            return rules, tuple(applied)
        if step in key_changes:
            key_changes = _without_changes_after_rivals(key_changes, key_changes[step])
        rules = apply_document(rules, step)
        applied.append(step)


def _in_order_of_position(key_changes: dict[bytes, KeyChange]) -> dict[bytes, KeyChange]:
    """Sort key changes by position, and leave out those with too many rivals. Rivals keep their order.

    A faulty member could otherwise change the rules without end, by sending rivals with ever lower digests.
    """
    rivals = Counter(map(_claim_of, key_changes.values()))
    allowed = [item for item in key_changes.items() if rivals[_claim_of(item[1])] <= MAX_RIVAL_KEY_CHANGES]
    return dict(sorted(allowed, key=lambda item: item[1].position))


def _claim_of(change: KeyChange) -> tuple[PeerId, tuple[int, int], PeerId]:
    """Return what a key change has in common with the rivals that the same key has signed."""
    return change.first_key, change.position, change.signer


def _find_disowned(rules: Rules, revocations: Sequence[bytes], key_changes: Iterable[KeyChange]) -> set[bytes]:
    """Return the revocations that a member's key has signed, and that a pending recovery of that member omits."""
    disowned: set[bytes] = set()
    for change in key_changes:
        history = rules.history_from(change.first_key)
        if history is None or not change.is_recovery or change.position <= history.position:
            continue
        for data in revocations:
            signed = decode(data)
            assert isinstance(signed, SignedRevocation)
            if not change.keeps_revocation(digest_of(data)) and revocation_signers(signed, history.keys):
                disowned.add(data)
    return disowned


def _without_changes_after_rivals(key_changes: dict[bytes, KeyChange], winner: KeyChange) -> dict[bytes, KeyChange]:
    """Leave out the changes that could follow from one with rivals, since no record has settled between those.

    Each rival's keys could otherwise sign rivals of their own, and fill `MAX_DOCUMENTS` with them. A plain limit on
    their number would leave peers with different ones, depending on the order of arrival.
    """
    claims = sum(_claim_of(change) == _claim_of(winner) for change in key_changes.values())
    if claims == 1:
        return key_changes

    def may_follow_winner(change: KeyChange) -> bool:
        # Rivals by the member key leave the recovery key as it is, so the next generation does not depend on them.
        return change.first_key == winner.first_key and (winner.is_recovery or change.generation == winner.generation)

    return {data: change for data, change in key_changes.items() if not may_follow_winner(change)}


def _changes_of_recovering_members(rules: Rules, key_changes: dict[bytes, KeyChange]) -> list[bytes]:
    """Return the changes of each member whose recovery key has signed one that is due in this epoch."""
    recovering = {
        change.first_key
        for data, change in key_changes.items()
        if change.is_recovery and change.epoch <= rules.epoch and _is_valid(rules, data)
    }
    return [data for data, change in key_changes.items() if change.first_key in recovering]


def _is_valid(rules: Rules, data: bytes) -> bool:
    """Return whether a document can be the next one to apply."""
    try:
        apply_document(rules, data)
    except CharterError:
        return False
    return True


def may_revoke_alone(rules: Rules, key: PeerId, count: int = 1) -> bool:
    """Return whether a member's key has room in its quota for this many more revocations."""
    history = rules.history_with(key)
    keys = {key} if history is None else history.keys
    revocations = sum(revocation.key in keys for revocation in rules.revoked.entries)
    return not rules.charter.quorum.faults or revocations + count <= MAX_OWN_REVOCATIONS


def keys_over_quota(rules: Rules, held: Iterable[bytes]) -> frozenset[PeerId]:
    """Return the members' keys that have more revocations than a member may make alone, if members may be faulty.

    Each revocation changes the rules, and so ends the attempts that are forming. A faulty member could stop the run by
    revoking made-up peers without end. Peers would not agree on which of those came first, so once there are too many,
    none applies unless a record has it already.
    """
    if not rules.charter.quorum.faults:
        return frozenset()
    documents = [*rules.revoked.key_changes, *map(decode, held)]
    revocations = {document.revocation for document in documents if isinstance(document, SignedRevocation)}
    revoked_keys = [revocation.key for revocation in revocations | rules.revoked.entries]

    # All keys of a member share one quota.
    changes = [document.change for document in documents if isinstance(document, SignedKeyChange)]
    first_key_of = {change.key: change.first_key for change in changes}
    counts = Counter(first_key_of.get(key, key) for key in revoked_keys)
    keys = {*revoked_keys, *first_key_of}
    return frozenset(key for key in keys if counts[first_key_of.get(key, key)] > MAX_OWN_REVOCATIONS)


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
    """Return the held amendments and key changes that can never apply.

    These are the amendments whose epoch has another one in the commit records (`on_record`), all that follow them, and
    the key changes that recorded ones have overtaken.
    """
    losers: dict[str, bytes] = {}
    amendments: list[tuple[Amendment, bytes]] = []
    for data in held:
        document = decode(data)
        if isinstance(document, SignedAmendment):
            amendments.append((document.amendment, data))
        elif isinstance(document, SignedKeyChange) and is_overtaken(on_record, document.change):
            losers[digest_of(data)] = data
    amendments.sort(key=lambda pair: pair[0].epoch)

    for amendment, data in amendments:
        recorded = on_record.of_epoch(amendment.epoch)
        has_lost_its_epoch = recorded is not None and recorded.digest != digest_of(data)
        if has_lost_its_epoch or amendment.previous in losers:
            losers[digest_of(data)] = data
    return list(losers.values())


def is_overtaken(rules: Rules, change: KeyChange) -> bool:
    """Return whether the rules have another key change in the place of this one, or have passed over it."""
    history = rules.history_from(change.first_key)
    return history is not None and change.position <= history.position and not history.includes(change)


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

    if isinstance(document, SignedKeyChange):
        return _judge_key_change(rules, held, data, document.change)
    if isinstance(document, SignedAmendment):
        verdict = _judge_amendment(rules, held, data, document)
    else:
        verdict = _judge_revocation(rules, held, data, document)

    # The document may have been signed with a key that a held change replaces, and so belong before that change.
    is_refused = isinstance(verdict, Rejected) and verdict.code == "refused"
    if is_refused and _key_changes_in(held) and _would_apply(rules, held, data):
        return Accepted(data)
    return verdict


def _key_changes_in(held: Iterable[bytes]) -> dict[bytes, KeyChange]:
    documents = {data: decode(data) for data in held}
    return {data: document.change for data, document in documents.items() if isinstance(document, SignedKeyChange)}


def _would_apply(rules: Rules, held: Iterable[bytes], data: bytes) -> bool:
    """Return whether a document has a place among the held ones."""
    _, applied = in_force_for(rules, (*held, data), _DISTANT_ROUND)
    return data in applied


def _judge_key_change(
    rules: Rules, held: Sequence[bytes], data: bytes, change: KeyChange
) -> Accepted | AlreadyKnown | Rejected:
    """Accept a key change if it would apply without its unrecorded rivals, so that all peers come to hold the same."""
    if any(signed.change == change for signed in rules.revoked.key_changes):
        return AlreadyKnown()
    rivals = {other for other, rival in _key_changes_in(held).items() if _claim_of(rival) == _claim_of(change)}
    # The one that exceeds the limit is still accepted, because it shows other peers that the limit is exceeded.
    if len(rivals) > MAX_RIVAL_KEY_CHANGES:
        return Rejected("too_many", f"one key has signed more than {MAX_RIVAL_KEY_CHANGES} rival key changes")

    others = [other for other in held if other not in rivals]
    if _would_apply(rules, others, data):
        return Accepted(data)
    try:
        apply_document(newest_of(rules, others), data)
    except CharterError as error:
        return Rejected("refused", str(error))
    return Rejected("refused", f"a key change of {change.member} that follows rival ones, which no record has settled")


def _judge_revocation(
    rules: Rules, held: Sequence[bytes], data: bytes, signed: SignedRevocation
) -> Accepted | AlreadyKnown | Rejected:
    """Accept a revocation if it is valid under the newest rules, or under the recorded ones and not disowned."""
    if signed.revocation in rules.revoked.entries:
        return AlreadyKnown()
    # The one that exceeds the quota is still accepted, because it shows other peers that the quota is exceeded.
    if _needs_more_signatures(rules, signed, keys_over_quota(rules, held)):
        return Rejected("too_many", describe_quota(signed.revocation.key))
    newest = newest_of(rules, held)
    if signed.revocation in newest.revoked.entries:
        return AlreadyKnown()

    try:
        apply_document(newest, data)
    except CharterError as error:
        if not _is_valid(rules, data) or _find_disowned(rules, [data], _key_changes_in(held).values()):
            return Rejected("refused", str(error))
    return Accepted(data)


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
