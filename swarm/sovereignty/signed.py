"""Defines and verifies the two kinds of statement that peers sign about ledgers.

A *tree head* commits its author to the entries of its own ledger so far. A *receipt* confirms to another peer which of
its messages (frames) have arrived.

A statement is sent and stored inside `Signed`, as the exact bytes that were signed, so verifying it needs no
re-encoding. On disk, each one is a JSON line (`encode_line`).
"""

import math
from typing import ClassVar, Self

import msgspec

from swarm.errors import ProtocolError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId, verify
from swarm.sovereignty.entry import Octets
from swarm.sovereignty.merkle import HASH_BYTES
from swarm.versioning import serialization

MAX_HEAD_BYTES = 1024
MAX_RECEIPT_FRAMES = 8192
"""The number of frames that one receipt can cover. Their digests take about a quarter of a megabyte."""
MAX_RECEIPT_BYTES = MAX_RECEIPT_FRAMES * HASH_BYTES + 1024
_MAX_COUNT = 2**53


class Signed(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A statement with its author's signature over exactly `payload`."""

    author: PeerId
    payload: bytes
    signature: bytes


class Statement(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The base class of tree heads and receipts.

    A statement is encoded as msgpack.
    """

    DOMAIN: ClassVar[str]
    """The name of this kind of statement. The signature covers it, so that one kind cannot pass for the other."""

    def sign(self, identity: Identity) -> Signed:
        """Return this statement, signed by `identity`."""
        payload = serialization.to_msgpack(self)
        return Signed(identity.peer_id, payload, identity.sign(self.DOMAIN, payload))

    @classmethod
    def _read(cls, signed: Signed, max_bytes: int) -> Self:
        """Check the size and the signature, and only then decode the payload. Raise `ProtocolError` on failure."""
        if len(signed.payload) > max_bytes:
            raise ProtocolError(f"a {cls.DOMAIN} of {len(signed.payload)} bytes")
        if not verify(signed.author, signed.signature, cls.DOMAIN, signed.payload):
            raise ProtocolError(f"a {cls.DOMAIN} with a signature that is not its author's")
        try:
            return msgspec.msgpack.decode(signed.payload, type=cls)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise ProtocolError(f"a bad {cls.DOMAIN}: {error}") from None


class TreeHead(Statement, frozen=True):
    """The author's statement that the first `size` entries of its ledger in this run have this Merkle root."""

    DOMAIN: ClassVar[str] = "TreeHead"

    run_id: str
    size: int
    root: bytes
    round: int
    at: float
    """Unix seconds on the author's clock."""

    @classmethod
    def read(cls, signed: Signed) -> TreeHead:
        """Verify the author's signature and return the head, or raise `ProtocolError` if it is invalid."""
        head = cls._read(signed, MAX_HEAD_BYTES)
        counts_are_valid = 0 < head.size <= _MAX_COUNT and 0 <= head.round <= _MAX_COUNT
        if len(head.root) != HASH_BYTES or not counts_are_valid:
            raise ProtocolError("a TreeHead that no ledger has")
        if not math.isfinite(head.at):
            raise ProtocolError("a TreeHead without a time")
        return head


class FrameReceipt(Statement, frozen=True):
    """The author's statement that it has received these frames from `sender` since its last receipt, in this order.

    A stream may break while frames are in flight, so a receipt covers only those that arrived.
    """

    DOMAIN: ClassVar[str] = "Receipt"

    run_id: str
    sender: PeerId
    number: int
    """Counts the author's receipts to this sender, starting from 1. It jumps after a gap in the author's ledger."""
    bytes: int
    digests: Octets
    """The BLAKE3 digests of the frames' payloads, concatenated, 32 bytes each."""
    at: float

    @classmethod
    def read(cls, signed: Signed) -> FrameReceipt:
        """Verify the author's signature and return the receipt, or raise `ProtocolError` if it is invalid."""
        receipt = cls._read(signed, MAX_RECEIPT_BYTES)
        counts_are_valid = 0 < receipt.number <= _MAX_COUNT and 0 <= receipt.bytes <= _MAX_COUNT
        if len(receipt.digests) % HASH_BYTES != 0 or not counts_are_valid:
            raise ProtocolError("a Receipt that counts what cannot be")
        return receipt

    @property
    def frames(self) -> list[str]:
        """The frames' digests in hex, as the sender's ledger writes them."""
        return [self.digests[start : start + HASH_BYTES].hex() for start in range(0, len(self.digests), HASH_BYTES)]


def encode_line(signed: Signed) -> bytes:
    """Return a statement as one line of a file, including the newline."""
    return serialization.to_json(signed) + b"\n"


def decode_line(line: bytes) -> Signed:
    """Return the statement in a line, without verifying its signature.

    Raises:
        ProtocolError: The line is not a signed statement.
    """
    try:
        return msgspec.json.decode(line, type=Signed)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise ProtocolError(f"not a signed statement: {error}") from None
