"""Collects signatures on a *proposal*: amendments, revocations or a restart that still need more of them.

An amendment replaces the charter and begins its next *epoch*, a revocation withdraws a key or passports, and a restart
appoints new voters for the rounds. Members sign the first two, whereas founders sign restarts.

A proposal has one document per line, and each signer signs them all. It travels from signer to signer through the run's
peers, or as a file.
"""

from collections.abc import Container, Iterable, Sequence

from msgspec.structs import replace

from swarm.charter import epochs
from swarm.charter import restart as restarts
from swarm.charter.amendment import AMENDMENT_DOMAIN, Amendment, SignedAmendment, amendment_bytes, check_amendment
from swarm.charter.cosigning import Signature, is_canonical_hex, verify_signature, with_signature
from swarm.charter.epochs import Rules, amendment_signers, check_members_keep_keys, revocation_signers
from swarm.charter.former_keys import revocations_to_keep, with_earlier_signatures
from swarm.charter.key_change import KeyHistory, SignedKeyChange, draft_key_change, sign_key_change
from swarm.charter.manifest import Charter, Member
from swarm.charter.needs import replaces_keys
from swarm.charter.restart import SignedRestart
from swarm.charter.revocation import (
    LEAVES,
    REVOCATION_DOMAIN,
    Revocation,
    SignedRevocation,
    check_revocation,
    revocation_bytes,
)
from swarm.compat.charters import with_log_if_readable, with_raised_needs
from swarm.errors import CharterError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId

Document = SignedAmendment | SignedRevocation | SignedRestart
MAX_PROPOSAL_BYTES = epochs.MAX_DOCUMENT_BYTES
MAX_DOCUMENTS = 256
_RESTART_PREFIXES = (b'{"restart":', b'{"key_histories":')
"""How a restart begins. Canonical JSON sorts its keys."""


def next_epoch(rules: Rules, charter: Charter, reason: str, from_round: int = 1) -> SignedAmendment:
    """Return an unsigned amendment that replaces these rules' charter, or raise `CharterError` if it is invalid.

    If the new charter uses the fields of a newer release, the amendment also raises its `needs`. One that raises it to
    0.12 also adopts the ordered log.
    """
    amendment = Amendment(
        run_id=rules.run_id,
        epoch=rules.epoch + 1,
        previous=rules.digest,
        from_round=from_round,
        charter=with_log_if_readable(rules.charter, with_raised_needs(charter)),
        reason=reason,
    )
    check_amendment(amendment, rules.charter)
    check_members_keep_keys(rules, amendment.charter)
    return SignedAmendment(amendment=amendment)


def new_revocation(
    rules: Rules, signer: PeerId, issuer: PeerId, reason: str, *, peer: PeerId | None = None, passport: str = ""
) -> Revocation:
    """Return the revocation with which `signer` withdraws passports: all of an issuer's, one peer's, or a single one.

    Args:
        issuer: A volunteer's key, or any present or former key of a member.
    """
    revocation = Revocation(run_id=rules.run_id, key=issuer, peer=peer or PeerId(""), passport=passport, reason=reason)
    history = rules.history_with(issuer)
    if history is None or issuer not in history.keys:
        return revocation
    if signer != history.key:
        # Only the first key is the member's in every history, even if a rival key change wins after a rollback.
        return replace(revocation, key=history.member.key)
    return replace(revocation, key=signer, ends_with_key=bool(peer or passport) and replaces_keys(rules.charter))


def new_departure(on_record: Rules, key: PeerId) -> Revocation:
    """Return the revocation with which a member leaves the run, after the amendments that are on record."""
    # Releases before 0.11, which cannot read a key change, cannot read the epoch either.
    epoch = on_record.epoch if replaces_keys(on_record.charter) and not on_record.has_log else 0
    return Revocation(run_id=on_record.run_id, key=key, reason=LEAVES, epoch=epoch)


def new_key_change(
    rules: Rules,
    history: KeyHistory,
    signer: Identity,
    *,
    key: Identity,
    recovery_key: Identity | None = None,
    peers: Iterable[PeerId] = (),
    term: int,
) -> SignedKeyChange:
    """Return the signed change that replaces a member's keys. Arguments and errors are as for `draft_key_change`."""
    new_keys = [key] if recovery_key is None else [key, recovery_key]
    change = draft_key_change(
        history,
        signer.peer_id,
        run_id=rules.run_id,
        key=key.peer_id,
        recovery_key=None if recovery_key is None else recovery_key.peer_id,
        peers=peers,
        term=term,
    )
    if not rules.has_log:
        kept = revocations_to_keep(rules.charter, rules.revoked, history)
        change = with_earlier_signatures(change, history, rules.epoch, kept)
    return sign_key_change(change, history, [signer, *new_keys])


def encode(document: Document) -> bytes:
    """Return a document as one line of a proposal."""
    if isinstance(document, SignedRestart):
        return restarts.encode(document)
    return epochs.encode(document)


def decode(data: bytes) -> list[Document]:
    """Decode a proposal's documents without verifying them, or raise `CharterError` if it is malformed."""
    lines = [line.strip() + b"\n" for line in data.split(b"\n") if line.strip()]
    if not 1 <= len(lines) <= MAX_DOCUMENTS:
        raise CharterError(f"the file has {len(lines)} lines, expected 1 to {MAX_DOCUMENTS} signed documents")
    return [_decode_line(line) for line in lines]


def _decode_line(line: bytes) -> Document:
    document = restarts.decode(line) if line.startswith(_RESTART_PREFIXES) else epochs.decode(line)
    if isinstance(document, SignedKeyChange):
        raise CharterError("a key change is no proposal, because only its own member signs it")
    return document


def without_signatures[D: Document](document: D) -> D:
    """Return the part of a document that all of its signers sign."""
    if isinstance(document, SignedRestart):
        return replace(document, signatures=(), key_histories=())
    return replace(document, signatures=())


def with_proof_of_keys[D: Document](document: D, rules: Rules) -> D:
    """Return the document with whatever it must carry to show that its signers' keys count."""
    if not isinstance(document, SignedRestart):
        return document
    proven = restarts.with_key_histories(document, rules.founder_histories)
    return replace(document, key_histories=proven.key_histories)


def add_signature[D: Document](document: D, rules: Rules, key: Identity) -> D:
    """Return the document with the signature of `key` added.

    Raises:
        CharterError: The document breaks a rule, or this key may not sign it.
    """
    if isinstance(document, SignedRestart):
        unproven = replace(document, key_histories=())  # The rules know the founders' keys better than a file does.
        cosigned = restarts.sign_restart(unproven, founding_charter(rules), key, rules.founder_histories)
        return replace(document, signatures=cosigned.signatures, key_histories=cosigned.key_histories)

    if key.peer_id not in rules.member_keys:
        no_member = f"{key.peer_id} is not the key of a member in force"
        raise CharterError(rules.why_key_is_unusable(key.peer_id) or no_member)
    check(document, rules)
    domain, message = _signed_message(document)
    return replace(document, signatures=with_signature(document.signatures, key, domain, message))


def eligible_signers(document: Document, rules: Rules) -> frozenset[PeerId]:
    """Return the keys whose signatures count for a document."""
    if isinstance(document, SignedRestart):
        return frozenset(rules.founder_keys)
    return rules.member_keys


def with_valid_signatures[D: Document](document: D, signatures: Iterable[Signature], among: Container[PeerId]) -> D:
    """Return the document with only the valid ones of these signatures, at most one for each key in `among`."""
    domain, message = _signed_message(document)
    valid: dict[PeerId, Signature] = {}
    for entry in signatures:
        if (
            entry.key in among
            and is_canonical_hex(entry.signature)
            and verify_signature(entry.key, entry.signature, domain, message)
        ):
            valid[entry.key] = entry
    return replace(document, signatures=tuple(valid[key] for key in sorted(valid)))


def is_open(documents: Sequence[Document], rules: Rules, next_term: int) -> bool:
    """Return True if a proposal could still take effect with enough signatures, and False if it has been overtaken.

    Args:
        next_term: The lowest term (serial number) that a new restart may have.

    Raises:
        CharterError: One of its documents breaks a rule.
    """
    for document in documents:
        check(document, rules)

    match documents:
        case [SignedRestart(restart=restart)]:
            return restart.term >= next_term
        case [SignedAmendment(amendment=amendment)]:
            return amendment.previous == rules.digest and amendment.epoch == rules.epoch + 1
        case _:
            # Only revocations can be combined in one proposal, and at least one of them must be new.
            are_revocations = all(isinstance(document, SignedRevocation) for document in documents)
            return are_revocations and not all(is_revoked_already(document, rules) for document in documents)


def is_revoked_already(document: Document, rules: Rules) -> bool:
    """Return whether a document is a revocation that the rules have, or that expels a member who is expelled."""
    if not isinstance(document, SignedRevocation):
        return False
    if document.revocation in rules.revoked.entries:
        return True
    expelled = expelled_by(document, rules)
    return expelled is not None and rules.revoked.has_expelled(rules.revoked.history_of(expelled))


def expelled_by(document: Document, rules: Rules) -> Member | None:
    """Return the member that a document expels, or None if it does something else."""
    if not isinstance(document, SignedRevocation):
        return None
    revocation = document.revocation
    if not revocation.is_final or revocation.peer or revocation.passport:
        return None
    history = rules.history_with(revocation.key)
    if history is None or revocation.key not in history.keys:
        return None
    return history.member


def check(document: Document, rules: Rules) -> None:
    """Raise `CharterError` if a document's contents break a rule, without looking at its signatures."""
    match document:
        case SignedRestart(restart=payload):
            restarts.check_restart(payload, founding_charter(rules))
        case SignedAmendment(amendment=payload):
            check_amendment(payload, rules.charter)
            if payload.previous == rules.digest:
                check_members_keep_keys(rules, payload.charter)
        case SignedRevocation(revocation=payload):
            check_revocation(payload)
    if payload.run_id != rules.run_id:
        raise CharterError(f"the document is of another run ({payload.run_id[:16]!r}...)")


def _signed_message(document: Document) -> tuple[str, bytes]:
    """Return the signature domain of a document, and the bytes that are signed."""
    match document:
        case SignedRestart():
            return restarts.RESTART_DOMAIN, restarts.canonical_bytes(document.restart)
        case SignedAmendment():
            return AMENDMENT_DOMAIN, amendment_bytes(document.amendment)
        case SignedRevocation():
            return REVOCATION_DOMAIN, revocation_bytes(document.revocation)


def count_signatures(document: Document, rules: Rules) -> tuple[int, int]:
    """Return the number of valid signatures that a document has, and the number that it needs."""
    match document:
        case SignedRestart():
            signers = restarts.valid_signers(document).intersection(rules.founder_keys)
            return len(signers), rules.charter.founders.threshold
        case SignedAmendment():
            return len(amendment_signers(document, rules.member_keys)), rules.threshold
        case SignedRevocation():
            signers = revocation_signers(document, rules.member_keys)
            key = document.revocation.key
            is_own = key in signers and rules.is_own_matter(document.revocation)
            needed = 1 if is_own and rules.may_revoke_alone(key) else rules.threshold
            return len(signers), needed


def count_missing_signatures(documents: Sequence[Document], rules: Rules) -> int:
    """Return the number of further signers that a proposal needs."""
    counts = [count_signatures(document, rules) for document in documents]
    shortfall = max(needed - valid for valid, needed in counts)
    return max(0, shortfall)


def founding_charter(rules: Rules) -> Charter:
    """Return the charter of epoch 0, against which restarts are verified."""
    genesis = rules.of_epoch(0)
    return rules.charter if genesis is None else genesis.charter
