"""Key changes, with which a member replaces its own key, and the history of one member's keys.

A charter names each member's *first key*, which identifies the member for good, and its *recovery key*. As in the
rotation of TUF's root, a change is signed by a key that is trusted so far and by each key that it introduces. No other
member signs it.

A member's changes are ordered by their *position*, a pair of a generation and a serial number:

 1. A change that the current key signs has the next serial number of the same generation.
 2. A change that the recovery key signs begins the next generation, however many changes the last one had. It therefore
    overrides whatever a thief has done with the member's key.
 3. Only the recovery key can name another recovery key.

A change also says what remains valid of all that the former keys have signed outside the log: the passports of some
peers, and the restarts that were made before it. `swarm.charter.epochs` applies changes to a run's rules.
"""

import hashlib
import re
from collections.abc import Iterable

import msgspec

from swarm.charter.checks import check_count, check_name, check_peer_id
from swarm.charter.cosigning import Signature, is_canonical_hex, signers, verify_signature, with_signature
from swarm.charter.documents import canonical
from swarm.charter.manifest import Member
from swarm.errors import CharterError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.versioning import serialization

KEY_CHANGE_DOMAIN = "key-change"
RECOVERY_DOMAIN = "recovery-key"
MAX_GENERATION = 8
MAX_SERIAL = 8
"""A member may make only this many changes in each generation, so that it cannot fill the log."""
MAX_KEPT_PEERS = 64
MAX_FORMER_KEYS = (MAX_GENERATION + 1) * (MAX_SERIAL + 1)
MAX_KEPT_REVOCATIONS = 512
LISTED_DIGITS = 32
"""A change lists only the beginning of each revocation's digest, because restarts have to carry whole histories."""
_LISTED_DIGEST = re.compile(f"[0-9a-f]{{{LISTED_DIGITS}}}")
_MAX_EXACT_NUMBER = 2**53 - 1


class KeyChange(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The statement that a member signs."""

    run_id: str
    member: str
    first_key: PeerId
    """The member's key in the charter."""
    generation: int
    serial: int
    signer: PeerId
    """The key that authorises this change: the recovery key if `serial` is 0, and otherwise the current one."""
    key: PeerId
    """The member's key from now on."""
    recovery_key: PeerId = PeerId("")
    """The recovery key from now on. It is set exactly if `serial` is 0."""
    former_keys: tuple[PeerId, ...] = ()
    """Only in runs without the ordered log (`swarm.charter.former_keys`), as are `epoch` and `revocations`."""
    peers: tuple[PeerId, ...]
    """The peers whose passports stay valid although a former key has signed them."""
    epoch: int
    term: int
    """The ballot term of the newest restart for which a former key's signature counts."""
    revocations: tuple[str, ...] = ()

    @property
    def position(self) -> tuple[int, int]:
        """The change's place among those of its member."""
        return self.generation, self.serial

    @property
    def is_recovery(self) -> bool:
        """Whether the recovery key authorises this change."""
        return self.serial == 0

    def keeps_revocation(self, digest: str) -> bool:
        """Return whether the change lists the revocation with this hex digest."""
        return digest[:LISTED_DIGITS] in self.revocations


class SignedKeyChange(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="kind", tag="key_change"
):
    """A key change with its signatures. Nothing in it can be trusted until `KeyHistory.after` accepts it."""

    change: KeyChange
    signatures: tuple[Signature, ...] = ()


class KeyHistory(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A member's entry in the charter, and the key changes that have followed it."""

    member: Member
    changes: tuple[SignedKeyChange, ...] = ()

    @property
    def newest(self) -> KeyChange | None:
        """The change in force, or None if the member still has its first key."""
        return self.changes[-1].change if self.changes else None

    @property
    def newest_recovery(self) -> KeyChange | None:
        """The last change that the recovery key has signed, if there is one."""
        return next((signed.change for signed in reversed(self.changes) if signed.change.is_recovery), None)

    @property
    def position(self) -> tuple[int, int]:
        """The position of the change in force."""
        return (0, 0) if self.newest is None else self.newest.position

    @property
    def key(self) -> PeerId:
        """The member's current key."""
        return self.member.key if self.newest is None else self.newest.key

    @property
    def recovery_key(self) -> PeerId:
        """The member's current recovery key, or "" if it has none."""
        recovery = self.newest_recovery
        return self.member.recovery_key if recovery is None else recovery.recovery_key

    @property
    def proven_keys(self) -> frozenset[PeerId]:
        """The member's first key, and each one that has signed a change since."""
        return frozenset((self.member.key, *(signed.change.key for signed in self.changes)))

    @property
    def keys(self) -> frozenset[PeerId]:
        """The member's current key and all its former ones, including those that a recovery only lists."""
        recovery = self.newest_recovery
        return self.proven_keys.union(() if recovery is None else recovery.former_keys)

    def includes(self, change: KeyChange) -> bool:
        """Return whether a change is part of this history."""
        return any(signed.change == change for signed in self.changes)

    def admits(self, signer: PeerId, peer: PeerId) -> bool:
        """Return whether a passport that one of `keys` has signed for a peer has survived the key changes."""
        return signer == self.key or (self.newest is not None and peer in self.newest.peers)

    def position_for(self, signer: PeerId) -> tuple[int, int]:
        """Return the position of the next change that a key signs. Raises `CharterError` if it may sign none."""
        generation, serial = self.position
        name = self.member.name
        if signer == self.key:
            if serial >= MAX_SERIAL:
                raise CharterError(f"the key of {name} has been changed {MAX_SERIAL} times: use its recovery key")
            return generation, serial + 1
        if signer and signer == self.recovery_key:
            if generation >= MAX_GENERATION:
                raise CharterError(
                    f"the recovery key of {name} has been used {MAX_GENERATION} times, and that is the most: "
                    "leave the run, and ask for a new invitation"
                )
            return generation + 1, 0
        raise CharterError(f"{signer} is neither the current key of {name} nor its recovery key")

    def after(self, signed: SignedKeyChange) -> KeyHistory:
        """Verify the next change, and return the history with it. Raises `CharterError` if it breaks a rule."""
        change = signed.change
        name = self.member.name
        if (change.first_key, change.member) != (self.member.key, name):
            raise CharterError(f"a key change of another member than {name}")
        if change.position <= self.position:
            raise CharterError(f"a key change of {name} that another one has overtaken")
        check_key_change(change)
        if change.position != self.position_for(change.signer):
            raise CharterError(f"a key change of {name} that does not follow the one in force")

        recovery_key = change.recovery_key or self.recovery_key
        if change.key == recovery_key:
            raise CharterError(f"the key of {name} must differ from its recovery key")

        # A new key signs too, so that a member can neither claim another's key nor name one that nobody has.
        needed = {change.signer} | ({change.key, recovery_key} - {self.key, self.recovery_key})
        well_formed = (entry for entry in signed.signatures if is_canonical_hex(entry.signature))
        valid = signers(well_formed, needed, KEY_CHANGE_DOMAIN, key_change_bytes(change))
        if not needed <= valid or len(signed.signatures) != len(needed):
            raise CharterError(f"a key change of {name} must be signed by its old key and its new ones, and no others")
        return KeyHistory(self.member, (*self.changes, signed))


def key_change_bytes(change: KeyChange) -> bytes:
    """Return the canonical JSON (RFC 8785) that is signed, or raise `CharterError` if a number has no exact form."""
    return canonical(serialization.to_builtins(change), "key change")


def key_change_digest(change: KeyChange) -> str:
    """Return the SHA-256 of a key change without its signatures, in hex."""
    return hashlib.sha256(key_change_bytes(change)).hexdigest()


def check_key_change(change: KeyChange) -> None:
    """Raise `CharterError` for the first rule that a change's contents break, without looking at its signatures."""
    check_name("the key change's member", change.member)
    check_count("the key change's former keys", len(change.former_keys), 0, MAX_FORMER_KEYS)
    check_count("the key change's peers", len(change.peers), 0, MAX_KEPT_PEERS)
    for key in (change.signer, change.key, *change.former_keys, *change.peers):
        check_peer_id("a key or peer of the key change", key)

    if change.is_recovery:
        check_peer_id("the key change's recovery key", change.recovery_key)
    elif change.recovery_key or change.former_keys:
        raise CharterError("only the recovery key can name another recovery key, or list former keys")
    if not (0 <= change.epoch <= _MAX_EXACT_NUMBER and 0 <= change.term <= _MAX_EXACT_NUMBER):
        raise CharterError("the key change names an epoch or a term that cannot be")
    check_count("the key change's revocations", len(change.revocations), 0, MAX_KEPT_REVOCATIONS)
    if not all(map(_LISTED_DIGEST.fullmatch, change.revocations)):
        raise CharterError(f"a key change names each revocation by {LISTED_DIGITS} lowercase hexadecimal digits")


def draft_key_change(
    history: KeyHistory,
    signer: PeerId,
    *,
    run_id: str,
    key: PeerId,
    recovery_key: PeerId | None = None,
    peers: Iterable[PeerId] = (),
    term: int,
) -> KeyChange:
    """Return the change that follows a history, or raise `CharterError` if this signer may make none.

    Args:
        signer: The member's current key or its recovery key.
        key: The member's key from now on, which may be the current one.
        recovery_key: A new recovery key, if it is to change.
    """
    generation, serial = history.position_for(signer)
    kept_recovery_key = history.recovery_key if serial == 0 else PeerId("")
    return KeyChange(
        run_id=run_id,
        member=history.member.name,
        first_key=history.member.key,
        generation=generation,
        serial=serial,
        signer=signer,
        key=key,
        recovery_key=recovery_key or kept_recovery_key,
        peers=tuple(sorted(set(peers))),
        epoch=0,
        term=term,
    )


def sign_key_change(change: KeyChange, history: KeyHistory, keys: Iterable[Identity]) -> SignedKeyChange:
    """Sign a change with its signer and its new keys, which are among `keys`. Raises `CharterError`."""
    trusted = {history.key, history.recovery_key} - {change.signer}
    signatures: tuple[Signature, ...] = ()
    for identity in keys:
        if identity.peer_id not in trusted:
            signatures = with_signature(signatures, identity, KEY_CHANGE_DOMAIN, key_change_bytes(change))

    signed = SignedKeyChange(change=change, signatures=signatures)
    history.after(signed)
    return signed


def describe_key_change(change: KeyChange) -> str:
    """Say in one line who has changed its key, by what right, and what follows from that."""
    name = change.member
    if change.is_recovery:
        return (
            f"{name} has set its key to {change.key} with its recovery key, which overrides all earlier changes. "
            "It has to sign open proposals again"
        )
    return (
        f"{name} has set its key to {change.key} with the key that it had. Ask {name}: if a thief did this, "
        "`tapestry run rekey` with its recovery key undoes it"
    )


# --- naming a recovery key after the founding -------------------------------------------------------------------------


def sign_recovery_key(member: Identity, recovery_key: PeerId) -> str:
    """Return a member's `recovery_signature`, with which it accepts a key as its recovery key."""
    return member.sign(RECOVERY_DOMAIN, recovery_key.encode()).hex()


def has_signed_recovery_key(keys: Iterable[PeerId], recovery_key: PeerId, signature: str) -> bool:
    """Return whether one of a member's keys has made this `recovery_signature`."""
    if not is_canonical_hex(signature):
        return False
    return any(verify_signature(key, signature, RECOVERY_DOMAIN, recovery_key.encode()) for key in keys)


def verify_history(history: KeyHistory, run_id: str, founding_members: Iterable[Member]) -> None:
    """Verify a history that somebody else has supplied, trusting only the founding charter. Raises `CharterError`."""
    member = history.member
    is_recovery_key_founding = any(
        (entry.key, entry.recovery_key) == (member.key, member.recovery_key) for entry in founding_members
    )
    verified = KeyHistory(member)
    for signed in history.changes:
        if signed.change.run_id != run_id:
            raise CharterError("a key change of another run")
        uses_charters_recovery_key = signed.change.is_recovery and verified.newest_recovery is None
        needs_signature = uses_charters_recovery_key and not is_recovery_key_founding
        if needs_signature and not has_signed_recovery_key(
            verified.keys, member.recovery_key, member.recovery_signature
        ):
            raise CharterError("a key change with a recovery key that its member has not accepted")
        verified = verified.after(signed)
