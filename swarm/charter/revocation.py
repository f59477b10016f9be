"""Revocations, which withdraw passports that one key has signed: a single one, all for one peer, or all of them.

A member can withdraw the passports that it has signed itself. A threshold of members can withdraw those of any key,
which bans a volunteer or expels a member. The revocations in force form a list whose digest does not depend on their
order. This module tells whether that list covers a passport, and `swarm.charter.epochs` checks who may sign a
revocation.

No entry is ever removed from the list. However, a peer can get a new passport, from another member or its own, and an
amendment can give an expelled member a new key. The list also has the key changes in force (`key_change.py`), because
each of them retires a key.

Most revocations are *final*: they cover a member's passports whichever of its keys they name. The exceptions are a
member's departure and its bans of its own peers. These end with its key, because a thief may have signed them.

A member also uses a revocation to state that it has withdrawn data (`withdrawal.py`). That one covers no passport.
"""

import hashlib
from bisect import bisect
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache

import msgspec

from swarm.charter.amendment import check_reason
from swarm.charter.checks import check_digest, check_peer_id
from swarm.charter.cosigning import Signature
from swarm.charter.documents import canonical
from swarm.charter.key_change import KeyHistory, SignedKeyChange, key_change_digest
from swarm.charter.manifest import Member
from swarm.charter.passport import SignedPassport
from swarm.charter.passport import digest as passport_digest
from swarm.charter.withdrawal import Withdrawal, check_withdrawal, describe_data
from swarm.errors import CharterError
from swarm.identity.peer_id import PeerId
from swarm.versioning import serialization

REVOCATION_DOMAIN = "revocation"
MAX_REVOCATIONS = 4_096
"""The limit on the list's length, so that a member cannot fill peers' memory by issuing and revoking passports."""
LEAVES = "the member leaves the run"
"""The reason that a member gives when it revokes its own key."""
NO_REASON = "no reason given"
"""The reason in a revocation whose author gives none, because the field may not be empty."""
_SHOWN_DIGEST_CHARACTERS = 16


class Revocation(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The statement that members sign. Without a narrower scope, it withdraws every passport that `key` signed."""

    run_id: str
    key: PeerId
    """The key that signed the withdrawn passports."""
    peer: PeerId = PeerId("")
    """If set, only this peer's passports are withdrawn."""
    passport: str = ""
    """If set, only the passport with this hex digest is withdrawn (`tapestry passport verify` prints it)."""
    reason: str
    data: Withdrawal | None = None
    """If set, the member with this `key` withdraws data, and no passport."""
    ends_with_key: bool = False
    """Whether this is a member's ban of its own peer or passport, which holds only until it replaces `key`."""
    epoch: int = 0
    """The epoch before which this does not apply. Only a departure from a run without the ordered log names one."""

    @property
    def is_final(self) -> bool:
        """Whether this withdraws passports, and no key change undoes that."""
        is_departure = self.reason == LEAVES and not (self.peer or self.passport)
        return not (is_departure or self.ends_with_key or self.data)


class SignedRevocation(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="kind", tag="revocation"
):
    """A revocation with its signatures. Nothing in it can be trusted until `swarm.charter.epochs` has verified it."""

    revocation: Revocation
    signatures: tuple[Signature, ...] = ()


def revocation_bytes(revocation: Revocation) -> bytes:
    """Return the canonical JSON (RFC 8785) that is signed, or raise `CharterError` if the text has no such form."""
    return canonical(serialization.to_builtins(revocation), "revocation")


@lru_cache(2 * MAX_REVOCATIONS)
def revocation_digest(revocation: Revocation) -> str:
    """Return the SHA-256 of a revocation without its signatures, in hex."""
    return hashlib.sha256(revocation_bytes(revocation)).hexdigest()


def check_revocation(revocation: Revocation) -> None:
    """Raise `CharterError` for the first rule that a revocation's contents break, without looking at its signatures."""
    check_peer_id("the revocation's key", revocation.key)
    if revocation.peer:
        check_peer_id("the revocation's peer", revocation.peer)
    if revocation.peer and revocation.passport:
        raise CharterError("the revocation names a peer and a passport: it withdraws one or the other")
    if revocation.passport:
        check_digest("the revocation's passport", revocation.passport)
    if revocation.ends_with_key and not (revocation.peer or revocation.passport):
        raise CharterError("the revocation ends with its key, so it must name a peer or a passport")
    if revocation.epoch < 0:
        raise CharterError("the revocation names an epoch that cannot be")
    if revocation.data is not None:
        if revocation.peer or revocation.passport:
            raise CharterError("the revocation names data and passports: it withdraws one or the other")
        check_withdrawal(revocation.data)
    check_reason(revocation.reason)


def describe_scope(revocation: Revocation) -> str:
    """Describe what a revocation withdraws, as the start of a sentence that ends in "is" or "are"."""
    if revocation.data is not None:
        return f"{describe_data(revocation.data)} of {revocation.data.member} is"
    if revocation.passport:
        return f"passport {revocation.passport[:_SHOWN_DIGEST_CHARACTERS]} by {revocation.key} is"
    if revocation.peer:
        return f"passports of {revocation.peer} by {revocation.key} are"
    return f"all passports by {revocation.key} are"


@dataclass(frozen=True, kw_only=True)
class Retractions:
    """All that has been taken back in a run: passports by revocations, data by withdrawals, and keys by key changes.

    Add entries only with `plus`. It extends the private indexes, which are too slow to rebuild for every log entry.
    """

    entries: frozenset[Revocation] = frozenset()
    key_changes: tuple[SignedKeyChange, ...] = ()
    """The verified changes of all members, in the order in which they were applied."""
    _entry_digests: tuple[str, ...] = field(default=(), compare=False, repr=False)
    """The digests of the entries, sorted."""
    _scopes: frozenset[tuple[str, str, str]] = field(default=frozenset(), compare=False, repr=False)
    """The key, peer and passport of each entry that withdraws passports, where an empty string means any."""
    _final: Retractions | None = field(default=None, compare=False, repr=False)
    """The final entries, or None if all are final."""

    @cached_property
    def digest(self) -> bytes:
        """The SHA-256 over the sorted digests of the entries and of the key changes, or empty if there are none."""
        if not (self.entries or self.key_changes):
            return b""
        change_digests = sorted(key_change_digest(signed.change) for signed in self.key_changes)
        return hashlib.sha256("".join((*self._entry_digests, *change_digests)).encode()).digest()

    def history_of(self, member: Member) -> KeyHistory:
        """Return the keys of one of the charter's members."""
        return KeyHistory(member, self._changes_by_first_key.get(member.key, ()))

    def has_member(self, member: Member) -> bool:
        """Return whether a member has left or has been expelled.

        Leaving revokes only the current key. The recovery key can therefore undo it, in case a thief has signed it.
        """
        history = self.history_of(member)
        return self.has_key(history.key) or self.has_expelled(history)

    def has_expelled(self, history: KeyHistory) -> bool:
        """Return whether the members have revoked any key of this member, which no key change undoes."""
        return any(map(self.final.has_key, history.keys))

    def has_banned(self, history: KeyHistory, peer: PeerId) -> bool:
        """Return whether all passports that a member has signed for one peer are withdrawn."""
        return self.has_peer(history.key, peer) or any(self.final.has_peer(key, peer) for key in history.keys)

    @property
    def final(self) -> Retractions:
        """The list with only those entries that no key change undoes."""
        return self if self._final is None else self._final

    @cached_property
    def of_passports(self) -> frozenset[Revocation]:
        """The entries that withdraw passports."""
        return frozenset(entry for entry in self.entries if entry.data is None)

    @cached_property
    def withdrawals(self) -> tuple[Revocation, ...]:
        """The entries that withdraw data, in the order of their digests."""
        return tuple(sorted(self.entries - self.of_passports, key=revocation_digest))

    def withdraws(self, signed: SignedPassport, history: KeyHistory | None = None) -> bool:
        """Return whether any entry covers this passport.

        Args:
            history: The keys of the passport's member, unless it is a volunteer's.
        """
        if history is None:
            return self._covers(signed, signed.signer)
        return self._covers(signed, history.key) or any(self.final._covers(signed, key) for key in history.keys)

    def _covers(self, signed: SignedPassport, key: PeerId) -> bool:
        """Return whether an entry that names this key covers the passport."""
        if self.has_key(key) or self.has_peer(key, signed.payload.peer_id):
            return True
        # The passport is hashed only if the key has any entry for a single passport.
        return key in self._keys_with_single_passports and (key, "", passport_digest(signed)) in self._scopes

    def reason_for(self, signed: SignedPassport, history: KeyHistory | None = None) -> str:
        """Return the reason of an entry that covers this passport, or an empty string if there is none."""
        reasons = [entry.reason for entry in self.entries if NO_RETRACTIONS.plus(entry).withdraws(signed, history)]
        return min(reasons, default="")

    def has_key(self, key: PeerId) -> bool:
        """Return whether all passports of a key are withdrawn. For a member, ask `has_member` instead."""
        return (key, "", "") in self._scopes

    def has_peer(self, key: PeerId, peer: PeerId) -> bool:
        """Return whether all passports that a key has signed for one peer are withdrawn."""
        return (key, peer, "") in self._scopes

    def plus(self, revocation: Revocation) -> Retractions:
        """Return the list with one more entry."""
        if revocation in self.entries:
            return self

        digest = revocation_digest(revocation)
        index = bisect(self._entry_digests, digest)
        digests = (*self._entry_digests[:index], digest, *self._entry_digests[index:])

        scopes = self._scopes
        if revocation.data is None:
            scopes |= {(revocation.key, revocation.peer, revocation.passport)}

        final = self._final
        if not revocation.is_final:
            final = self.final
        elif final is not None:
            final = final.plus(revocation)
        return replace(self, entries=self.entries | {revocation}, _entry_digests=digests, _scopes=scopes, _final=final)

    def with_key_change(self, signed: SignedKeyChange) -> Retractions:
        """Return the list with one more key change, which the caller has verified."""
        return replace(self, key_changes=(*self.key_changes, signed))

    @cached_property
    def _changes_by_first_key(self) -> dict[PeerId, tuple[SignedKeyChange, ...]]:
        changes: dict[PeerId, tuple[SignedKeyChange, ...]] = {}
        for signed in self.key_changes:
            first_key = signed.change.first_key
            changes[first_key] = (*changes.get(first_key, ()), signed)
        return changes

    @cached_property
    def _keys_with_single_passports(self) -> frozenset[str]:
        return frozenset(entry.key for entry in self.entries if entry.passport)


NO_RETRACTIONS = Retractions()
