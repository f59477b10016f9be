"""Converts between peer ids and public keys, and verifies signatures.

A peer id is libp2p's identity multihash of an Ed25519 public key. It contains the whole key, so anyone can verify a
signature from the author's id alone.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NewType

import base58
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

PeerId = NewType("PeerId", str)
"""A peer's id in base58, such as "12D3KooW...". It has 52 characters for an Ed25519 key."""

# The identity multihash (0x00), 36 bytes long, of libp2p's protobuf PublicKey{type: Ed25519, data: 32 bytes}.
_PREFIX = bytes((0x00, 0x24, 0x08, 0x01, 0x12, 0x20))
_PUBLIC_KEY_BYTES = 32
_MAX_TEXT = 64
_REMEMBERED = 8192
"""The number of cached public keys. Decoding an author's id would otherwise be a quarter of each verification."""

_IDLE_CALLS_PER_AUTHOR = 8
_MIN_IDLE_CALLS = 1024
"""`AuthorCache` forgets an author after a run of calls about others: this many per cached author, or the minimum."""


def peer_id_of(public_key: bytes) -> PeerId:
    """Return the peer id of a raw 32-byte Ed25519 public key."""
    assert len(public_key) == _PUBLIC_KEY_BYTES, len(public_key)
    return PeerId(base58.b58encode(_PREFIX + public_key).decode())


@lru_cache(_REMEMBERED)
def public_key_of(peer_id: str) -> bytes:
    """Return the 32-byte public key inside a peer id.

    Raises:
        ValueError: The text is not the id of an Ed25519 key.
    """
    if len(peer_id) > _MAX_TEXT:
        raise ValueError(f"a peer id has about 52 characters, this has {len(peer_id)}")
    try:
        raw = base58.b58decode(peer_id)
    except ValueError:  # base58's own message would name only one character.
        raw = b""
    if len(raw) != len(_PREFIX) + _PUBLIC_KEY_BYTES or not raw.startswith(_PREFIX):
        raise ValueError(f"{peer_id!r} is not the peer id of an Ed25519 key (these begin with 12D3KooW)")

    public_key = raw[len(_PREFIX) :]
    # base58 ignores trailing white space. If one key had two valid spellings, it could count as two peers.
    if peer_id_of(public_key) != peer_id:
        raise ValueError(f"{peer_id!r} has spaces around it")
    return public_key


def parse_peer_id(text: str) -> PeerId:
    """Check that a text is a valid peer id, and return it as one.

    Raises:
        ValueError: The text is not the id of an Ed25519 key.
    """
    public_key_of(text)
    return PeerId(text)


def verify(author: PeerId, signature: bytes, domain: str, message: bytes) -> bool:
    """Return whether `author` signed `message` for `domain` with `Identity.sign`. A malformed id gives False."""
    return _verify_signature(author, signature, signed_bytes(domain, message))


def verify_dsse(author: PeerId, signature: bytes, payload_type: str, payload: bytes) -> bool:
    """Return whether `author` signed this DSSE payload with `Identity.sign_dsse`. A malformed id gives False."""
    return _verify_signature(author, signature, pre_authentication(payload_type, payload))


def pre_authentication(payload_type: str, payload: bytes) -> bytes:
    """Return the bytes that a DSSE envelope's signature covers, its pre-authentication encoding (PAE, version 1).

    They never begin like the output of `signed_bytes`, so neither kind of signature can pass as the other.
    """
    kind = payload_type.encode()
    return b"DSSEv1 %d %s %d %s" % (len(kind), kind, len(payload), payload)


@lru_cache(_REMEMBERED)
def _verifier(author: PeerId) -> Ed25519PublicKey:
    return Ed25519PublicKey.from_public_bytes(public_key_of(author))


def _verify_signature(author: PeerId, signature: bytes, message: bytes) -> bool:
    try:
        _verifier(author).verify(signature, message)
    except InvalidSignature, ValueError:
        return False
    return True


def signed_bytes(domain: str, message: bytes) -> bytes:
    """Return the bytes that are signed. The domain keeps a signature of one kind of document from fitting another."""
    return b"tapestry/" + domain.encode() + b"\x00" + message


@dataclass
class _AuthorEntry[R]:
    results: OrderedDict[Hashable, R] = field(default_factory=OrderedDict[Hashable, R])
    """The cached results by their arguments, least recently used first."""
    last_call: int = 0
    """The serial number of the last call about this author."""


class AuthorCache[R]:
    """Caches a pure function of signed documents, grouped by their authors. Call it as `cache(author, *arguments)`.

    A plain LRU cache would keep thousands of documents that no peer ever shows again. Here an author's new document
    replaces its old one, and an author is forgotten once calls are only about others. Memory therefore grows with the
    peers that are present, rather than with the rounds or with all peers that ever came.
    """

    def __init__(self, function: Callable[..., R], *, max_authors: int, results_per_author: int) -> None:
        """Create a cache.

        Args:
            function: The function, which receives the arguments after the author. Its errors are not cached.
            max_authors: The most authors to remember. The least recently used one is forgotten first.
            results_per_author: The most results to keep for one author.
        """
        self._judge = function
        self._max_authors = max_authors
        self._max_results = results_per_author
        self._authors: OrderedDict[str, _AuthorEntry[R]] = OrderedDict()
        """The authors' entries, least recently used first."""
        self._calls = 0

    def __call__(self, author: str, *args: Hashable) -> R:
        self._calls += 1
        entry = self._authors.get(author)
        if entry is None:
            entry = _AuthorEntry[R]()
            self._authors[author] = entry
        entry.last_call = self._calls
        self._authors.move_to_end(author)
        self._evict_authors()

        if args in entry.results:
            entry.results.move_to_end(args)
            return entry.results[args]

        result = self._judge(*args)
        entry.results[args] = result
        if len(entry.results) > self._max_results:
            entry.results.popitem(last=False)
        return result

    def _evict_authors(self) -> None:
        """Forget the least recently used authors while there are too many, or while they have been idle too long."""
        idle_before = self._calls - max(_MIN_IDLE_CALLS, _IDLE_CALLS_PER_AUTHOR * len(self._authors))
        while len(self._authors) > self._max_authors or next(iter(self._authors.values())).last_call < idle_before:
            self._authors.popitem(last=False)

    def __len__(self) -> int:
        return len(self._authors)
