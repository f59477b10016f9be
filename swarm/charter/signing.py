"""Signs and verifies charters, and derives the run id from one.

The contents (`Charter`) and the signed document (`SignedCharter`) are separate types, and `verify_charter` is the way
from one to the other. The founders sign the canonical JSON (RFC 8785) of the contents with their defaults spelt out, so
comments and the order of keys in a file make no difference.
"""

import hashlib
from typing import Any

import msgspec

from swarm.charter.cosigning import Signature, check_quorum, signers, with_signature
from swarm.charter.documents import canonical
from swarm.charter.manifest import Charter, Data
from swarm.charter.rules import MAX_FOUNDERS, check_charter
from swarm.errors import CharterError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.versioning import serialization

CHARTER_DOMAIN = "charter"


class SignedCharter(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A charter with its signatures. Nothing in it can be trusted until `verify_charter` accepts it."""

    charter: Charter
    signatures: tuple[Signature, ...] = ()


def canonical_bytes(charter: Charter) -> bytes:
    """Return the canonical JSON (RFC 8785) that is signed, or raise `CharterError` if a number has no exact form."""
    return canonical(content_of(charter), "charter")


def content_of(charter: Charter) -> dict[str, Any]:
    """Return a charter as the dicts and lists that are signed and hashed."""
    content: dict[str, Any] = serialization.to_builtins(charter)
    # An empty `data` table is left out, so that charters from before it was introduced keep their run id.
    if charter.data == Data():
        del content["data"]
    return content


def run_id(charter: Charter) -> str:
    """Return the id of the run that a founding charter starts, which is the SHA-256 of its canonical bytes in hex."""
    return hashlib.sha256(canonical_bytes(charter)).hexdigest()


def sign_charter(signed: SignedCharter, identity: Identity) -> SignedCharter:
    """Return the charter with one founder's signature added or replaced, in the order of its founders.

    Raises:
        CharterError: The charter breaks a rule, or the key is not a founder's.
    """
    charter = signed.charter
    check_charter(charter)
    if identity.peer_id not in charter.founders.keys:
        raise CharterError(f"{identity.peer_id} is not one of the charter's founders")

    message = canonical_bytes(charter)
    signatures = with_signature(signed.signatures, identity, CHARTER_DOMAIN, message, charter.founders.keys)
    return SignedCharter(charter=charter, signatures=signatures)


def verify_charter(signed: SignedCharter) -> Charter:
    """Return a founding charter's contents if they are valid and signed by enough founders.

    The expiry is left to `check_not_expired`, because an amendment may have extended it.

    Raises:
        CharterError: The message says in a sentence what is wrong.
    """
    charter = signed.charter
    check_charter(charter)
    if len(signed.signatures) > MAX_FOUNDERS:  # Verifying more than there can be founders would only waste time.
        raise CharterError(f"the charter carries more than {MAX_FOUNDERS} signatures")

    founders = charter.founders
    check_quorum("the charter", len(valid_signers(signed)), founders.threshold, f"its {len(founders.keys)} founders")
    return charter


def check_not_expired(charter: Charter, now_s: float) -> None:
    """Raise `CharterError` if the run has expired according to this charter, which should be the one in force."""
    if now_s >= charter.run.expires:
        raise CharterError(f"the charter of run {charter.run.name} has expired")


def valid_signers(signed: SignedCharter) -> frozenset[PeerId]:
    """Return the keys of the founders who have validly signed a charter."""
    return signers(signed.signatures, signed.charter.founders.keys, CHARTER_DOMAIN, canonical_bytes(signed.charter))
