"""Makes and reads peer ids, and verifies signatures from an id alone: it is libp2p's identity multihash of the key."""

from collections import OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Generic, NewType, TypeVar

import base58
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

PeerId = NewType("PeerId", str)
"""Base58 text, for example "12D3KooW...". 52 characters for an Ed25519 key."""

# identity multihash (0x00), 36 bytes long, of libp2p's protobuf PublicKey{type: Ed25519, data: 32 bytes}
_PREFIX = bytes((0x00, 0x24, 0x08, 0x01, 0x12, 0x20))
_PUBLIC_KEY_BYTES = 32
_MAX_TEXT = 64
_REMEMBERED = 8192
"""Peer ids whose public key is cached. Every signature needs its author's key, and base58 is a quarter of its cost."""
R = TypeVar("R")

_PATIENCE = 8
"""An author is forgotten after so many calls for each remembered author, none of them about it."""
_MIN_PATIENCE = 1024
"""The least number of such calls, however few the authors."""


def peer_id_of(public_key: bytes) -> PeerId:
    """The peer id of a raw 32-byte Ed25519 public key."""
    assert len(public_key) == _PUBLIC_KEY_BYTES, len(public_key)
    return PeerId(base58.b58encode(_PREFIX + public_key).decode())


@lru_cache(_REMEMBERED)
def public_key_of(peer_id: str) -> bytes:
    """The 32-byte public key inside a peer id.

    Raises:
        ValueError: the text is not the id of an Ed25519 key.
    """
    if len(peer_id) > _MAX_TEXT:
        raise ValueError(f"a peer id has about 52 characters, this has {len(peer_id)}")
    try:
        raw = base58.b58decode(peer_id)
    except ValueError:  # its own message names one character only
        raw = b""
    if len(raw) != len(_PREFIX) + _PUBLIC_KEY_BYTES or not raw.startswith(_PREFIX):
        raise ValueError(f"{peer_id!r} is not the peer id of an Ed25519 key (these begin with 12D3KooW)")
    public_key = raw[len(_PREFIX) :]
    if peer_id_of(public_key) != peer_id:  # base58 ignores space at the end: one key must never count as two
        raise ValueError(f"{peer_id!r} has spaces around it")
    return public_key


def parse_peer_id(text: str) -> PeerId:
    """Text as a peer id.

    Raises:
        ValueError: the text is not the id of an Ed25519 key.
    """
    public_key_of(text)
    return PeerId(text)


def verify(author: PeerId, signature: bytes, domain: str, message: bytes) -> bool:
    """Whether `author` signed `message` for `domain` (see `Identity.sign`). False for a malformed id; never raises."""
    return _verify_signature(author, signature, signed_bytes(domain, message))


def verify_dsse(author: PeerId, signature: bytes, payload_type: str, payload: bytes) -> bool:
    """Whether `author` signed this payload in a DSSE envelope (see `Identity.sign_dsse`); never an error."""
    return _verify_signature(author, signature, pre_authentication(payload_type, payload))


def pre_authentication(payload_type: str, payload: bytes) -> bytes:
    """The bytes that a DSSE envelope's signature covers: PAE of the DSSE protocol, version 1.

    They never begin like the output of `signed_bytes`, so neither kind of signature passes as the other.
    """
    kind = payload_type.encode()
    return b"DSSEv1 %d %s %d %s" % (len(kind), kind, len(payload), payload)


@lru_cache(_REMEMBERED)
def _verifier(author: PeerId) -> Ed25519PublicKey:
    return Ed25519PublicKey.from_public_bytes(public_key_of(author))


def _verify_signature(author: PeerId, signature: bytes, message: bytes) -> bool:
    try:
        _verifier(author).verify(signature, message)
    except (InvalidSignature, ValueError):
        return False
    return True


def signed_bytes(domain: str, message: bytes) -> bytes:
    """The bytes that are signed. The domain keeps a signature for one kind of document from passing as another."""
    return b"tapestry/" + domain.encode() + b"\x00" + message


@dataclass
class _Author(Generic[R]):
    found: OrderedDict[Hashable, R] = field(default_factory=OrderedDict[Hashable, R])
    asked_at: int = 0
    """The number of the last call about this author."""


class AuthorCache(Generic[R]):
    """Caches a pure function of hashable arguments. Call it with the author first: `cache(author, *arguments)`.

    A cache that counted documents alone would keep thousands that no peer shows again. Here an author's new document
    replaces its old one, and an author is forgotten if calls are about others only. So memory grows with the present
    peers, not with rounds or with all peers that ever came.
    """

    def __init__(self, judge: Callable[..., R], *, authors: int, each: int) -> None:
        """
        Args:
            judge: the function; its errors are not cached.
            authors: the most authors; the one with the oldest call is forgotten first.
            each: results kept for one author, the latest ones.
        """
        self._judge = judge
        self._most = authors
        self._each = each
        self._authors: OrderedDict[str, _Author[R]] = OrderedDict()
        """In the order of their last calls, the newest last."""
        self._asked = 0

    def __call__(self, author: str, *args: Hashable) -> R:
        self._asked += 1
        mine = self._authors.get(author)
        if mine is None:
            mine = self._authors[author] = _Author[R]()
        mine.asked_at = self._asked
        self._authors.move_to_end(author)
        silent_before = self._asked - max(_MIN_PATIENCE, _PATIENCE * len(self._authors))
        while len(self._authors) > self._most or next(iter(self._authors.values())).asked_at < silent_before:
            self._authors.popitem(last=False)
        if args in mine.found:
            mine.found.move_to_end(args)
            return mine.found[args]
        found = mine.found[args] = self._judge(*args)
        if len(mine.found) > self._each:
            mine.found.popitem(last=False)
        return found

    def __len__(self) -> int:
        return len(self._authors)
