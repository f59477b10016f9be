"""Verifies and adds signatures under a document. The callers decide which signers count.

A signature is 128 hexadecimal digits. Charters and restarts accept them in any case and with spaces, since records and
files of the first release may hold them so. Passports, amendments and revocations accept one spelling.
"""

import re
from collections.abc import Container, Iterable, Sequence

import msgspec

from swarm.errors import CharterError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId, verify

_PLAIN = re.compile(r"[0-9a-f]{128}")


class Signature(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    key: PeerId
    signature: str
    """128 hexadecimal digits."""


def verify_signature(key: PeerId, digits: str, domain: str, message: bytes) -> bool:
    """Whether these digits, in any spelling, are the signature of `key` over `message`. Never raises."""
    try:
        raw = bytes.fromhex(digits)
    except ValueError:
        return False
    return verify(key, raw, domain, message)


def is_canonical_hex(digits: str) -> bool:
    """Whether digits are in the one spelling that signing makes: lowercase, without spaces."""
    return _PLAIN.fullmatch(digits) is not None


def signers(
    signatures: Iterable[Signature], among: Container[PeerId], domain: str, message: bytes
) -> frozenset[PeerId]:
    """The keys in `among` with a valid signature over `message`. Signatures of other keys are not verified."""
    return frozenset(
        entry.key
        for entry in signatures
        if entry.key in among and verify_signature(entry.key, entry.signature, domain, message)
    )


def with_signature(
    signatures: Iterable[Signature],
    identity: Identity,
    domain: str,
    message: bytes,
    among: Sequence[PeerId] | None = None,
) -> tuple[Signature, ...]:
    """The signatures, with that of `identity` over `message` added or renewed.

    They are in the order of `among`, without those of other keys. Without `among` they are in the order of the keys.
    """
    by_key = {known.key: known for known in signatures}
    by_key[identity.peer_id] = Signature(key=identity.peer_id, signature=identity.sign(domain, message).hex())
    return tuple(by_key[key] for key in (sorted(by_key) if among is None else among) if key in by_key)


def check_quorum(what: str, valid: int, needed: int, among: str) -> None:
    """Raises CharterError if fewer than `needed` signers have signed `what`; `among` names those that count."""
    if valid < needed:
        raise CharterError(f"{what} needs valid signatures of {needed} of {among} and has {valid}")
