"""Collects signatures under amendments, revocations and restarts. Pure.

A proposal has one document a line, and each signer signs all of them. It travels through the run, or as a file.
"""

from collections.abc import Container, Iterable, Sequence
from typing import TypeVar

from msgspec.structs import replace

from swarm.charter import epochs
from swarm.charter import restart as restarts
from swarm.charter.amendment import AMENDMENT_DOMAIN, Amendment, SignedAmendment, amendment_bytes, check_amendment
from swarm.charter.cosigning import Signature, is_canonical_hex, verify_signature, with_signature
from swarm.charter.epochs import Rules, amendment_signers, revocation_signers
from swarm.charter.manifest import Charter
from swarm.charter.restart import SignedRestart
from swarm.charter.revocation import REVOCATION_DOMAIN, SignedRevocation, check_revocation, revocation_bytes
from swarm.errors import CharterError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId

Document = SignedAmendment | SignedRevocation | SignedRestart
D = TypeVar("D", bound=Document)
MAX_PROPOSAL_BYTES = epochs.MAX_DOCUMENT_BYTES
MAX_DOCUMENTS = 256
_RESTART_BEGINS = b'{"restart":'


def next_epoch(rules: Rules, charter: Charter, reason: str, from_round: int = 1) -> SignedAmendment:
    """The unsigned amendment that puts a charter in force after these rules. Raises CharterError."""
    amendment = Amendment(
        run_id=rules.run_id,
        epoch=rules.epoch + 1,
        previous=rules.digest,
        from_round=from_round,
        charter=charter,
        reason=reason,
    )
    check_amendment(amendment, rules.charter)
    return SignedAmendment(amendment=amendment)


def encode(document: Document) -> bytes:
    """One line of a proposal."""
    return restarts.encode(document) if isinstance(document, SignedRestart) else epochs.encode(document)


def decode(data: bytes) -> list[Document]:
    """The documents of a proposal; nothing is verified yet. Raises CharterError."""
    lines = [line.strip() + b"\n" for line in data.split(b"\n") if line.strip()]
    if not 1 <= len(lines) <= MAX_DOCUMENTS:
        raise CharterError(f"the file has {len(lines)} lines, expected 1 to {MAX_DOCUMENTS} signed documents")
    return [restarts.decode(line) if line.startswith(_RESTART_BEGINS) else epochs.decode(line) for line in lines]


def add_signature(document: D, rules: Rules, key: Identity) -> D:
    """The document with one more signature. Raises CharterError if it breaks a rule, or the key may not sign it."""
    if isinstance(document, SignedRestart):
        return replace(document, signatures=restarts.sign_restart(document, _founding(rules), key).signatures)
    if key.peer_id not in rules.voters:
        raise CharterError(f"{key.peer_id} is not the key of a member in force")
    check(document, rules)
    return replace(document, signatures=with_signature(document.signatures, key, *_message(document)))


def eligible_signers(document: Document, rules: Rules) -> frozenset[PeerId]:
    return frozenset(rules.charter.founders.keys) if isinstance(document, SignedRestart) else rules.voters


def with_valid_signatures(document: D, signatures: Iterable[Signature], among: Container[PeerId]) -> D:
    """The document with those of the signatures that hold, one for each key in `among`."""
    message = _message(document)
    tried = (each for each in signatures if each.key in among and is_canonical_hex(each.signature))
    valid = {each.key: each for each in tried if verify_signature(each.key, each.signature, *message)}
    return replace(document, signatures=tuple(valid[key] for key in sorted(valid)))


def is_open(documents: Sequence[Document], rules: Rules, next_term: int) -> bool:
    """Whether enough signatures would still put a proposal in force. Raises CharterError if it breaks a rule."""
    for document in documents:
        check(document, rules)
    match documents:
        case [SignedRestart(restart=restart)]:
            return restart.term >= next_term
        case [SignedAmendment(amendment=amendment)]:
            return (amendment.previous, amendment.epoch) == (rules.digest, rules.epoch + 1)
        case _:
            revocations = [each.revocation for each in documents if isinstance(each, SignedRevocation)]
            return len(revocations) == len(documents) and not rules.revoked.entries.issuperset(revocations)


def check(document: Document, rules: Rules) -> None:
    """Judges the payload alone. Raises CharterError."""
    match document:
        case SignedRestart(restart=payload):
            restarts.check_restart(payload, _founding(rules))
        case SignedAmendment(amendment=payload):
            check_amendment(payload, rules.charter)
        case SignedRevocation(revocation=payload):
            check_revocation(payload)
    if payload.run_id != rules.run_id:
        raise CharterError(f"the document is of another run ({payload.run_id[:16]!r}...)")


def _message(document: Document) -> tuple[str, bytes]:
    """The domain and the bytes that are signed."""
    match document:
        case SignedRestart():
            return restarts.RESTART_DOMAIN, restarts.canonical_bytes(document.restart)
        case SignedAmendment():
            return AMENDMENT_DOMAIN, amendment_bytes(document.amendment)
        case SignedRevocation():
            return REVOCATION_DOMAIN, revocation_bytes(document.revocation)


def count_signatures(document: Document, rules: Rules) -> tuple[int, int]:
    """The valid signatures that a document has, and those that it needs."""
    match document:
        case SignedRestart():
            founders = rules.charter.founders
            return len(restarts.valid_signers(document).intersection(founders.keys)), founders.threshold
        case SignedAmendment():
            return len(amendment_signers(document, rules.voters)), rules.threshold
        case SignedRevocation():
            found = revocation_signers(document, rules.voters)
            return len(found), 1 if document.revocation.key in found else rules.threshold


def count_missing_signatures(documents: Sequence[Document], rules: Rules) -> int:
    """Signatures that a proposal still needs."""
    return max(0, *(needed - valid for valid, needed in (count_signatures(document, rules) for document in documents)))


def _founding(rules: Rules) -> Charter:
    return (rules.of_epoch(0) or rules).charter
