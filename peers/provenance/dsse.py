"""Signs and verifies in-toto statements, in the format of DSSE (Dead Simple Signing Envelope), version 1.

A peer signs with its identity key, and the envelope's key id is its peer id, which is all that a verifier needs. The
signature covers DSSE's pre-authentication encoding of exactly the payload's bytes. An envelope has one signature and
only one valid encoding, so a file is refused unless it is byte for byte the output of `seal`.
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
    """A signature in an envelope, with the id of its key."""

    keyid: PeerId
    sig: bytes
    """The signature's 64 bytes, which are base64 in JSON."""


class Envelope(msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """A DSSE envelope, which holds a payload and its signatures."""

    payload: bytes
    """The signed bytes, which are base64 in JSON."""
    payload_type: str
    signatures: tuple[EnvelopeSignature, ...]


def seal(payload: bytes, identity: Identity) -> bytes:
    """Sign a payload, and return its envelope as one line of JSON."""
    signature = EnvelopeSignature(identity.peer_id, identity.sign_dsse(PAYLOAD_TYPE, payload))
    return _encode(Envelope(payload, PAYLOAD_TYPE, (signature,)))


def unseal(data: bytes, what: str) -> tuple[PeerId, bytes]:
    """Verify an envelope, and return its signer and its payload. `what` names the file in messages.

    Raises:
        LineageError: the data is not an envelope, or its signature does not verify.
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
    """Read and verify the envelope in a file, and return its signer and its payload.

    Raises:
        UsageError: there is no file at `path`.
        LineageError: the file cannot be read, is too long, or fails in `unseal`.
    """
    return unseal(read_limited(path, MAX_ENVELOPE_BYTES, LineageError), str(path))


def _encode(envelope: Envelope) -> bytes:
    return serialization.to_json(envelope) + b"\n"


def read_statement(file: Path) -> tuple[PeerId, Statement]:
    """Read a statement, check its signature and its rules, and return its signer with it.

    Raises:
        UsageError: the file does not exist.
        LineageError: it is not a valid statement.
    """
    signer, payload = read_envelope(file)
    decoded = statement.decode(payload, str(file))
    statement.check_rules(decoded.predicate)
    return signer, decoded
