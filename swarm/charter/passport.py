"""Issues and decodes passports, with which a member certifies that a peer is its own, in which country, and until when.

In a run with open or mixed admission, a volunteer signs its own passport as the member "open". `admission.py` decides
whether a passport admits a peer.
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
_CACHED_PASSPORTS = 4096
"""Decoding and signature checks are cached, because a peer shows the same passport on every stream that it opens."""
CLOCK_SKEW_S = 300
"""A new passport is backdated by this much, because not every machine's clock is right."""
VISIT_S = 86_400
"""The lifetime of the passport under which a command visits a run. The country in such a passport is only a guess."""
RUN_END = MAX_UNIX_S
"""The expiry of a passport that lasts as long as the run, even if an amendment extends it.

Servers need this, because they have no member's key with which to renew their passport. The member can still revoke it.
"""

Role = Literal["peer", "observer", "recovery"]


class Passport(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The statement about a peer that a member signs."""

    run_id: str
    peer_id: PeerId
    member: str
    jurisdiction: str
    """The peer's country, as an ISO 3166 alpha-2 code."""
    region: str
    not_before: int
    """The Unix time in seconds from which the passport is valid."""
    expires: int
    """The Unix time in seconds from which the passport is refused."""
    role: Role = "peer"
    """An observer may ask for commit records and published figures, but not for the model or any update. A recovery key
    signs only passports with the role "recovery", which serve to read the records and deliver a key change."""


class SignedPassport(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A passport with its signature. Nothing in it can be trusted until `swarm.charter.admission.admit` accepts it."""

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
    role: Role = "peer",
    *,
    run: str | None = None,
    member: str = "",
) -> SignedPassport:
    """Return a passport for one of a member's peers, signed with the member's key. Both times are Unix seconds.

    Args:
        run: The run's id. It is the digest of the founding charter, so it must be given if `charter` is an amended one.
        member: The member's name. It must be given if the key is not the one in the charter (`Rules.issue_passport`).

    Raises:
        PassportError: The key is not a member's, or the jurisdiction, the peer id or the expiry is invalid.
    """
    key = member_identity.peer_id
    names = [member] if member else [entry.name for entry in charter.members if entry.key == key]
    if not names:
        raise PassportError(f"{key} is not the key of a member of run {charter.run.name}")
    if peer_id == key:
        raise PassportError("a member's key signs passports and runs no peer: make a second key for the peer")
    return _sign(
        member_identity,
        charter,
        member=names[0],
        peer_id=peer_id,
        jurisdiction=jurisdiction,
        expires_s=expires_s,
        now_s=now_s,
        role=role,
        run=run,
    )


def volunteer(
    identity: Identity, charter: Charter, jurisdiction: str, expires_s: float, now_s: float, *, run: str | None = None
) -> SignedPassport:
    """Return a volunteer's self-signed passport. The arguments are the same as for `issue`.

    Raises:
        PassportError: The run admits only members' peers, or the jurisdiction or the expiry is invalid.
    """
    if not charter.admits_volunteers:
        raise PassportError(f"run {charter.run.name} admits only peers with a member's passport")
    return _sign(
        identity,
        charter,
        member=OPEN_MEMBER,
        peer_id=identity.peer_id,
        jurisdiction=jurisdiction,
        expires_s=expires_s,
        now_s=now_s,
        role="peer",
        run=run,
    )


@lru_cache(_CACHED_PASSPORTS)
def has_valid_signature(signed: SignedPassport) -> bool:
    """Return whether `signer` has signed exactly this payload, regardless of whether it had the right to."""
    try:
        message = encode_payload(signed.payload)
    except PassportError:
        return False  # A payload without a canonical form cannot have been signed.
    return is_canonical_hex(signed.signature) and verify_signature(
        signed.signer, signed.signature, PASSPORT_DOMAIN, message
    )


def encode_payload(payload: Passport) -> bytes:
    """Return the canonical JSON (RFC 8785) that is signed, or raise `PassportError` if a number has no exact form."""
    return canonical(serialization.to_builtins(payload), "passport", PassportError)


def encode(signed: SignedPassport) -> bytes:
    """Return a signed passport as one line of canonical JSON (RFC 8785)."""
    return canonical(serialization.to_builtins(signed), "passport", PassportError) + b"\n"


@lru_cache(_CACHED_PASSPORTS)
def decode(data: bytes) -> SignedPassport:
    """Decode a passport from a file or a message, without verifying it.

    Raises:
        PassportError: The data is too long, is not a valid passport, or is not exactly what `encode` would write.
    """
    return decode_as_written(
        data, SignedPassport, encode, max_bytes=MAX_PASSPORT_BYTES, what="passport", error_type=PassportError
    )


def read(path: Path) -> SignedPassport:
    """Read a passport file without verifying it. Raise `UsageError` if it is missing, and otherwise as `decode`."""
    return decode(read_document(path, MAX_PASSPORT_BYTES, PassportError))


def digest(signed: SignedPassport) -> str:
    """Return the SHA-256 of an encoded passport including its signature, in hex."""
    return hashlib.sha256(encode(signed)).hexdigest()


def _sign(
    identity: Identity,
    charter: Charter,
    *,
    member: str,
    peer_id: PeerId,
    jurisdiction: str,
    expires_s: float,
    now_s: float,
    role: Role,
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
