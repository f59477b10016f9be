"""DSSE envelopes around in-toto statements: signed with a peer's identity key, checked from the peer id alone.

The signature covers the pre-authentication encoding of the DSSE protocol, version 1, over exactly the payload's bytes.
The key id is the peer id. An envelope has one signature and one spelling: a file is refused unless it is byte for byte
the output of `seal`.
"""

from pathlib import Path

import msgspec

from peers.provenance import statement
from peers.provenance.statement import Statement
from swarm.charter.documents import read_limited
from swarm.errors import LineageError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId, verify_dsse
from swarm.versioning import serialization

PAYLOAD_TYPE = "application/vnd.in-toto+json"
MAX_ENVELOPE_BYTES = 64 * 1024 * 1024


class EnvelopeSignature(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    keyid: PeerId
    sig: bytes
    """64 bytes; base64 in JSON."""


class Envelope(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    payload: bytes
    """Base64 in JSON."""
    payload_type: str
    signatures: tuple[EnvelopeSignature, ...]


def seal(payload: bytes, identity: Identity) -> bytes:
    """The file of an envelope: one line of JSON."""
    signature = EnvelopeSignature(identity.peer_id, identity.sign_dsse(PAYLOAD_TYPE, payload))
    return _encode(Envelope(payload, PAYLOAD_TYPE, (signature,)))


def unseal(data: bytes, what: str) -> tuple[PeerId, bytes]:
    """The signer and the payload. `what` names the file in messages.

    Raises:
        LineageError: the data is no envelope, or its author did not sign it.
    """
    try:
        envelope = msgspec.json.decode(data, type=Envelope)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise LineageError(f"{what} is not a DSSE envelope: {error}") from None
    if _encode(envelope) != data:
        raise LineageError(f"{what} was changed after it was written: not as an envelope is spelled here")
    if envelope.payload_type != PAYLOAD_TYPE or len(envelope.signatures) != 1:
        raise LineageError(f"{what} is not an in-toto statement under one signature")
    (signature,) = envelope.signatures
    if not verify_dsse(signature.keyid, signature.sig, envelope.payload_type, envelope.payload):
        raise LineageError(f"{what} is not what {signature.keyid} has signed")
    return signature.keyid, envelope.payload


def read_envelope(path: Path) -> tuple[PeerId, bytes]:
    """`unseal` for a file.

    Raises:
        UsageError: nothing lies at `path`.
        LineageError: the file cannot be read, is too long, or fails in `unseal`.
    """
    return unseal(read_limited(path, MAX_ENVELOPE_BYTES, LineageError), str(path))


def _encode(envelope: Envelope) -> bytes:
    return serialization.to_json(envelope) + b"\n"


def read_statement(file: Path) -> tuple[PeerId, Statement]:
    """Signer and statement, after a check of signature and rules. Raises UsageError or LineageError."""
    signer, payload = read_envelope(file)
    found = statement.decode(payload, str(file))
    statement.check_rules(found.predicate)
    return signer, found
