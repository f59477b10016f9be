"""Makes and reads revocations, which withdraw passports that a key has signed: one, those of one peer, or all.

A member withdraws passports that it signed itself. k of n members withdraw those of any key: a volunteer's, or a
member's, which revokes the member. The entries in force make a list with one digest, whatever their order. This file
tells whether a list withdraws a passport; `swarm.charter.epochs` checks who may sign.

Another member may issue a withdrawn peer a passport, its own member a new one, and an amendment may give a revoked
member a new key. No entry is ever taken off the list.
"""

import hashlib
from dataclasses import dataclass
from functools import cached_property

import msgspec

from swarm.charter.amendment import check_reason
from swarm.charter.checks import check_digest, check_peer_id
from swarm.charter.cosigning import Signature
from swarm.charter.documents import canonical
from swarm.charter.passport import SignedPassport
from swarm.charter.passport import digest as passport_digest
from swarm.errors import CharterError
from swarm.identity.peer_id import PeerId
from swarm.versioning import serialization

REVOCATION_DOMAIN = "revocation"
MAX_REVOCATIONS = 4_096
"""Entries in a list, at most. A member that issues passports and revokes them must not fill every peer's memory."""
LEAVES = "the member leaves the run"
"""The reason with which a member withdraws its own key."""
_SHOWN_HEX = 16


class Revocation(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The payload. With neither `peer` nor `passport`, all passports that `key` signed are withdrawn."""

    run_id: str
    key: PeerId
    """The key that signed the withdrawn passports."""
    peer: PeerId = PeerId("")
    """If set, only this peer's passports are withdrawn."""
    passport: str = ""
    """If set, only the passport with this hex digest is withdrawn (`tapestry passport verify` prints it)."""
    reason: str


class SignedRevocation(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="kind", tag="revocation"
):
    """An envelope. Trust nothing in it before `swarm.charter.epochs` has judged it."""

    revocation: Revocation
    signatures: tuple[Signature, ...] = ()


def revocation_bytes(revocation: Revocation) -> bytes:
    """The bytes that are signed: canonical JSON (RFC 8785). Raises CharterError for text that has none."""
    return canonical(serialization.to_builtins(revocation), "revocation")


def revocation_digest(revocation: Revocation) -> str:
    """Hex SHA-256 of the payload, without signatures."""
    return hashlib.sha256(revocation_bytes(revocation)).hexdigest()


def check_revocation(revocation: Revocation) -> None:
    """Judges the payload alone. Raises CharterError with the first rule that is broken."""
    check_peer_id("the revocation's key", revocation.key)
    check_peer_id("the revocation's peer", revocation.peer or revocation.key)
    if revocation.peer and revocation.passport:
        raise CharterError("the revocation names a peer and a passport: it withdraws one or the other")
    if revocation.passport:
        check_digest("the revocation's passport", revocation.passport)
    check_reason(revocation.reason)


def describe_scope(revocation: Revocation) -> str:
    """Describes the passports that a revocation withdraws, as the beginning of a sentence."""
    if revocation.passport:
        return f"passport {revocation.passport[:_SHOWN_HEX]} by {revocation.key} is"
    if revocation.peer:
        return f"passports of {revocation.peer} by {revocation.key} are"
    return f"all passports by {revocation.key} are"


@dataclass(frozen=True)
class Revoked:
    """A list of revocations in force."""

    entries: frozenset[Revocation] = frozenset()

    @cached_property
    def digest(self) -> bytes:
        """SHA-256 over the sorted digests of the entries, 32 bytes; empty while nothing is revoked."""
        if not self.entries:
            return b""
        return hashlib.sha256("".join(sorted(map(revocation_digest, self.entries))).encode()).digest()

    def withdraws(self, signed: SignedPassport) -> bool:
        return bool(self.entries) and bool(
            {(signed.signer, "", ""), (signed.signer, signed.payload.peer_id, "")} & self._scopes
            or (signed.signer in self._keys_of_single and (signed.signer, "", passport_digest(signed)) in self._scopes)
        )

    def reason_for(self, signed: SignedPassport) -> str:
        """The reason of an entry that withdraws this passport; empty if none does."""
        reasons = (entry.reason for entry in self.entries if Revoked(frozenset({entry})).withdraws(signed))
        return min(reasons, default="")

    def has_key(self, key: PeerId) -> bool:
        """Whether all passports of a key are withdrawn. Then the key's member does not count either."""
        return (key, "", "") in self._scopes

    def plus(self, revocation: Revocation) -> "Revoked":
        return Revoked(self.entries | {revocation})

    @cached_property
    def _scopes(self) -> frozenset[tuple[str, str, str]]:
        return frozenset((entry.key, entry.peer, entry.passport) for entry in self.entries)

    @cached_property
    def _keys_of_single(self) -> frozenset[str]:
        return frozenset(entry.key for entry in self.entries if entry.passport)


NOTHING_REVOKED = Revoked()
