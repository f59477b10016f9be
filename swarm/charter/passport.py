"""Makes and reads passports: a member's signed word that a peer is its own, where the peer stands, and until when.

`admission.py` decides whether a passport lets a peer in. In a run with open or mixed admission a volunteer signs its
own passport, as member "open".
"""

import hashlib
from functools import lru_cache
from pathlib import Path
from typing import Literal

import msgspec

from swarm.charter import countries
from swarm.charter.cosigning import is_canonical_hex, verify_signature
from swarm.charter.documents import canonical, decode_as_written, read_document
from swarm.charter.manifest import Charter
from swarm.charter.rules import MAX_UNIX_S, OPEN_MEMBER
from swarm.charter.signing import run_id
from swarm.errors import PassportError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId, parse_peer_id
from swarm.versioning import serialization

PASSPORT_DOMAIN = "passport"
MAX_PASSPORT_BYTES = 4_096
_REMEMBERED = 4096
"""Passports whose decoding and signature are cached: a peer shows the same one on every stream that it opens."""
CLOCK_SKEW_S = 300
"""A new passport is valid from this long before it was made, since not every machine's clock is right."""
RUN_END = MAX_UNIX_S
"""The expiry of a passport that lasts as long as the run, also if an amendment extends it. A server cannot renew its
passport, since it has no member's key. The member can still revoke it."""


class Passport(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The payload a member signs."""

    run_id: str
    peer_id: PeerId
    member: str
    jurisdiction: str
    """ISO 3166 alpha-2 code."""
    region: str
    not_before: int
    """Unix seconds."""
    expires: int
    """Unix seconds; from then on the passport is refused."""
    role: Literal["peer", "observer"] = "peer"
    """An observer may ask for records and published figures, but for nothing that training made."""


class SignedPassport(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An envelope. Trust nothing in it before `swarm.charter.admission.admit`."""

    payload: Passport
    signer: PeerId
    signature: str
    """128 hexadecimal digits."""


def issue(
    member_identity: Identity,
    charter: Charter,
    peer_id: PeerId,
    jurisdiction: str,
    expires_s: float,
    now_s: float,
    role: Literal["peer", "observer"] = "peer",
    *,
    run: str | None = None,
) -> SignedPassport:
    """A passport for `peer_id`, signed by the member that owns the peer. Both times are Unix seconds.

    `run` is the run's id, if `charter` is an amended one: the id is not that charter's digest.

    Raises:
        PassportError: the key is no member's, or the jurisdiction, the peer id or the expiry makes no valid
            passport.
    """
    member = next((each for each in charter.members if each.key == member_identity.peer_id), None)
    if member is None:
        raise PassportError(f"{member_identity.peer_id} is not the key of a member of run {charter.run.name}")
    if peer_id == member_identity.peer_id:
        raise PassportError("a member's key signs passports and runs no peer: make a second key for the peer")
    return _signed(member_identity, charter, member.name, peer_id, jurisdiction, expires_s, now_s, role, run)


def volunteer(
    identity: Identity, charter: Charter, jurisdiction: str, expires_s: float, now_s: float, *, run: str | None = None
) -> SignedPassport:
    """A volunteer's own passport for a run that admits volunteers; times are Unix seconds, `run` is as in `issue`.

    Raises:
        PassportError: the run admits members' peers only, or as in `issue`.
    """
    if not charter.admits_volunteers:
        raise PassportError(f"run {charter.run.name} admits only peers with a member's passport")
    return _signed(identity, charter, OPEN_MEMBER, identity.peer_id, jurisdiction, expires_s, now_s, "peer", run)


@lru_cache(_REMEMBERED)
def has_valid_signature(signed: SignedPassport) -> bool:
    """Whether `signer` signed exactly this payload. Does not say whether the signer had the right to."""
    try:
        message = encode_payload(signed.payload)
    except PassportError:  # a payload without a canonical form cannot have been signed
        return False
    return is_canonical_hex(signed.signature) and verify_signature(
        signed.signer, signed.signature, PASSPORT_DOMAIN, message
    )


def encode_payload(payload: Passport) -> bytes:
    """The bytes that are signed: canonical JSON (RFC 8785).

    Raises:
        PassportError: a number that JSON cannot hold exactly.
    """
    return canonical(serialization.to_builtins(payload), "passport", PassportError)


def encode(signed: SignedPassport) -> bytes:
    """One line of canonical JSON (RFC 8785)."""
    return canonical(serialization.to_builtins(signed), "passport", PassportError) + b"\n"


@lru_cache(_REMEMBERED)
def decode(data: bytes) -> SignedPassport:
    """The envelope in a file or a message. Nothing is verified yet. It must be exactly the bytes that `encode` writes.

    Raises:
        PassportError: too long, not JSON, a key that is missing, unknown or of the wrong type, or another
            spelling.
    """
    return decode_as_written(
        data, SignedPassport, encode, max_bytes=MAX_PASSPORT_BYTES, what="passport", error_type=PassportError
    )


def read(path: Path) -> SignedPassport:
    """The envelope in a file. Raises UsageError if there is none, and else as `decode`."""
    return decode(read_document(path, MAX_PASSPORT_BYTES, PassportError))


def digest(signed: SignedPassport) -> str:
    """Hex SHA-256 of the encoded passport, payload and signature."""
    return hashlib.sha256(encode(signed)).hexdigest()


def _signed(
    identity: Identity,
    charter: Charter,
    member: str,
    peer_id: PeerId,
    jurisdiction: str,
    expires_s: float,
    now_s: float,
    role: Literal["peer", "observer"],
    run: str | None,
) -> SignedPassport:
    region = charter.region_of(jurisdiction)
    if region is None:
        raise PassportError(
            f"run {charter.run.name} has no region for jurisdiction {countries.format_country(jurisdiction)}"
        )
    if expires_s <= now_s:
        raise PassportError("the passport would have expired before it is issued")
    try:
        parse_peer_id(peer_id)
    except ValueError as error:
        raise PassportError(str(error)) from None
    payload = Passport(
        run_id=run or run_id(charter),
        peer_id=peer_id,
        member=member,
        jurisdiction=jurisdiction,
        region=region,
        not_before=max(0, int(now_s) - CLOCK_SKEW_S),
        expires=int(expires_s),
        role=role,
    )
    signature = identity.sign(PASSPORT_DOMAIN, encode_payload(payload)).hex()
    return SignedPassport(payload=payload, signer=identity.peer_id, signature=signature)
