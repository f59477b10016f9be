"""Adds and verifies the signatures on a document that several keys sign. The callers decide whose signatures count.

A signature is written as 128 hexadecimal digits. Charters and restarts accept any letter case and spaces, because
records and files from the first release may contain them. Passports, amendments and revocations accept only one
spelling.

A signature also covers a *domain*, a word such as "charter", so that it cannot be reused for another kind of document.
"""

import re
from collections.abc import Container, Iterable, Sequence

import msgspec

from swarm.errors import CharterError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId, verify

_CANONICAL_HEX = re.compile(r"[0-9a-f]{128}")


class Signature(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One key's Ed25519 signature on a document."""

    key: PeerId
    signature: str
    """128 hexadecimal digits."""


def verify_signature(key: PeerId, digits: str, domain: str, message: bytes) -> bool:
    """Return whether hex digits in any spelling are the signature of `key` over `message`. This never raises."""
    try:
        raw = bytes.fromhex(digits)
    except ValueError:
        return False
    return verify(key, raw, domain, message)


def is_canonical_hex(digits: str) -> bool:
    """Return whether a signature is spelt exactly as signing writes it, in lower case and without spaces."""
    return _CANONICAL_HEX.fullmatch(digits) is not None


def signers(
    signatures: Iterable[Signature], among: Container[PeerId], domain: str, message: bytes
) -> frozenset[PeerId]:
    """Return the keys in `among` that have validly signed `message`. Other keys' signatures are not even verified."""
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
    """Return the signatures with that of `identity` over `message` added or replaced.

    Args:
        among: The keys to keep, in the order of the result. By default, all are kept and sorted.
    """
    by_key = {entry.key: entry for entry in signatures}
    by_key[identity.peer_id] = Signature(key=identity.peer_id, signature=identity.sign(domain, message).hex())
    order = sorted(by_key) if among is None else among
    return tuple(by_key[key] for key in order if key in by_key)


def check_quorum(what: str, valid: int, needed: int, among: str) -> None:
    """Raise `CharterError` if a document has too few valid signatures. `what` and `among` name it and its signers."""
    if valid < needed:
        raise CharterError(f"{what} needs valid signatures of {needed} of {among} and has {valid}")
