"""Collects signatures under amendments, revocations and restarts. Pure.

A proposal is a file with one document a line. Each signer adds a signature to all of them, and passes the file on.
"""

from collections.abc import Sequence
from typing import TypeVar

from msgspec.structs import replace

from swarm.charter import epochs
from swarm.charter import restart as restarts
from swarm.charter.amendment import AMENDMENT_DOMAIN, Amendment, SignedAmendment, amendment_bytes, check_amendment
from swarm.charter.cosigning import with_signature
from swarm.charter.epochs import Rules, amendment_signers, revocation_signers
from swarm.charter.manifest import Charter
from swarm.charter.restart import SignedRestart
from swarm.charter.revocation import REVOCATION_DOMAIN, SignedRevocation, check_revocation, revocation_bytes
from swarm.errors import CharterError
from swarm.identity.key import Identity

Document = SignedAmendment | SignedRevocation | SignedRestart
D = TypeVar("D", bound=Document)
MAX_PROPOSAL_BYTES = epochs.MAX_DOCUMENT_BYTES
MOST_DOCUMENTS = 256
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
    if not 1 <= len(lines) <= MOST_DOCUMENTS:
        raise CharterError(f"the file has {len(lines)} lines, expected 1 to {MOST_DOCUMENTS} signed documents")
    return [restarts.decode(line) if line.startswith(_RESTART_BEGINS) else epochs.decode(line) for line in lines]


def signed(document: D, rules: Rules, key: Identity) -> D:
    """The document with one more signature. Raises CharterError if it breaks a rule, or the key may not sign it."""
    if isinstance(document, SignedRestart):
        return replace(document, signatures=restarts.sign_restart(document, _founding(rules), key).signatures)
    if key.peer_id not in rules.voters:
        raise CharterError(f"{key.peer_id} is not the key of a member in force")
    if isinstance(document, SignedAmendment):
        check_amendment(document.amendment, rules.charter)
        run_id, domain, message = document.amendment.run_id, AMENDMENT_DOMAIN, amendment_bytes(document.amendment)
    else:
        check_revocation(document.revocation)
        run_id, domain, message = document.revocation.run_id, REVOCATION_DOMAIN, revocation_bytes(document.revocation)
    if run_id != rules.run_id:
        raise CharterError(f"the document is of another run ({run_id[:16]!r}...)")
    return replace(document, signatures=with_signature(document.signatures, key, domain, message))


def count(document: Document, rules: Rules) -> tuple[int, int]:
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


def missing(documents: Sequence[Document], rules: Rules) -> int:
    """Signatures that a proposal still needs."""
    return max(0, *(needed - valid for valid, needed in (count(document, rules) for document in documents)))


def _founding(rules: Rules) -> Charter:
    return (rules.of_epoch(0) or rules).charter
