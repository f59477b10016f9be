"""Signs and verifies charters: canonical bytes, run id, founders' signatures.

The payload (`Charter`) and the envelope (`SignedCharter`) are separate types: only `verify_charter` turns the envelope
into a payload. Founders sign the canonical JSON (RFC 8785) of the payload with its defaults spelled out. So comments
and order in a file change nothing. No clock and no files here.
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
    """An envelope. Trust nothing in it before `verify_charter`."""

    charter: Charter
    signatures: tuple[Signature, ...] = ()


def canonical_bytes(charter: Charter) -> bytes:
    """RFC 8785 JSON of the payload. Raises CharterError for a number that JSON cannot hold exactly."""
    return canonical(content_of(charter), "charter")


def content_of(charter: Charter) -> dict[str, Any]:
    """The payload as dicts and lists, as it is signed and hashed. An empty table `data` is left out, so that charters
    from before it was added keep their run id."""
    content: dict[str, Any] = serialization.to_builtins(charter)
    if charter.data == Data():
        del content["data"]
    return content


def run_id(charter: Charter) -> str:
    """The id of the run: hex SHA-256 of the canonical bytes."""
    return hashlib.sha256(canonical_bytes(charter)).hexdigest()


def sign_charter(signed: SignedCharter, identity: Identity) -> SignedCharter:
    """Adds (or renews) the signature of one founder; signatures stay in the founders' order.

    Raises:
        CharterError: the charter breaks a rule, or the key is not a founder's.
    """
    charter = signed.charter
    check_charter(charter)
    if identity.peer_id not in charter.founders.keys:
        raise CharterError(f"{identity.peer_id} is not one of the charter's founders")
    message = canonical_bytes(charter)
    signatures = with_signature(signed.signatures, identity, CHARTER_DOMAIN, message, charter.founders.keys)
    return SignedCharter(charter=charter, signatures=signatures)


def verify_charter(signed: SignedCharter) -> Charter:
    """The founding payload, once it is consistent and signed by enough founders.

    Does not check whether the run has expired, since an amendment may have moved that (`check_not_expired`).

    Raises:
        CharterError: one sentence that says what is wrong.
    """
    charter = signed.charter
    check_charter(charter)
    if len(signed.signatures) > MAX_FOUNDERS:  # more than there can be founders only waste time
        raise CharterError(f"the charter carries more than {MAX_FOUNDERS} signatures")
    founders = charter.founders
    check_quorum("the charter", len(valid_signers(signed)), founders.threshold, f"its {len(founders.keys)} founders")
    return charter


def check_not_expired(charter: Charter, now_s: float) -> None:
    """Raises CharterError once the run has expired, by the charter in force."""
    if now_s >= charter.run.expires:
        raise CharterError(f"the charter of run {charter.run.name} has expired")


def valid_signers(signed: SignedCharter) -> frozenset[PeerId]:
    """The founders with a valid signature."""
    return signers(signed.signatures, signed.charter.founders.keys, CHARTER_DOMAIN, canonical_bytes(signed.charter))
