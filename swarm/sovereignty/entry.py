"""The format of a ledger entry: its line in the file, its leaf in the Merkle tree, and its three visibility tiers.

    public       the time, the kind and the number of bytes
    consortium   the recipient and the gate's permit
    private      the payload's digest, with which a reader can tell whether a given payload was this one

A leaf is the hash of canonical JSON (RFC 8785) that has the public fields in the clear, and only a commitment to each
of the other two tiers. An export can therefore reveal one tier of some entries under the same signed root, and
discloses nothing about the other entries.

A commitment is SHA-256(salt || canonical JSON of the tier). Each entry and tier has its own random salt of 32 bytes, so
that a reader cannot confirm a guess of the hidden fields.
"""

import hashlib
from enum import StrEnum
from zlib import crc32

import msgspec

from swarm.sovereignty.merkle import leaf_hash
from swarm.sovereignty.permit import Kind

SALT_BYTES = 32
Octets = bytes
"""Another name for `bytes`, for use in classes that have a field called `bytes`."""


class Tier(StrEnum):
    """A group of readers. Each tier also sees the fields of the tiers before it."""

    PUBLIC = "public"
    CONSORTIUM = "consortium"
    PRIVATE = "private"


class ForConsortium(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The consortium tier of an entry. The fields are in alphabetical order, as canonical JSON requires."""

    peer: str
    """The recipient's peer id, "directory" for announcements, or the address of a metrics service."""
    permit: str
    """The id of the permit that the gate gave."""


class ForOwner(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The private tier of an entry."""

    digest: str
    """The payload's BLAKE3, in hex."""


class Event(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of a Merkle leaf. The fields are in alphabetical order, as canonical JSON requires."""

    at: float
    """Unix seconds, to the millisecond."""
    bytes: int
    consortium: str
    """The commitment to `ForConsortium`, in hex."""
    kind: Kind
    private: str
    """The commitment to `ForOwner`, in hex."""

    def leaf(self) -> Octets:
        """Return the leaf hash of this event."""
        canonical_event = msgspec.structs.replace(self, at=_canonical_number(self.at))
        return leaf_hash(_encode(canonical_event))


class Entry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One line of `ledger.jsonl`, with the fields of all tiers."""

    n: int
    """The number of the entry, counted from 0, which is also its index in the Merkle tree."""
    at: float
    """Unix seconds, to the millisecond."""
    peer: str
    """The recipient, as in `ForConsortium`, or "gate" for decisions."""
    kind: Kind
    bytes: int
    digest: str
    """Hex BLAKE3 of the payload."""
    permit: str
    """Id of the permit the gate gave."""
    salts: Octets
    """The consortium tier's salt, followed by the private tier's, 32 bytes each."""
    check: int
    """The CRC-32 of this line up to here, starting from the previous entry's check.

    It locates a careless edit. Anyone can recompute the checks, so only the signed tree heads reveal a careful one.
    """


def event_of(entry: Entry) -> Event:
    """Return the content of an entry's Merkle leaf."""
    return Event(
        at=entry.at,
        bytes=entry.bytes,
        consortium=commitment(entry.salts[:SALT_BYTES], ForConsortium(entry.peer, entry.permit)),
        kind=entry.kind,
        private=commitment(entry.salts[SALT_BYTES:], ForOwner(entry.digest)),
    )


def commitment(salt: bytes, revealed: ForConsortium | ForOwner) -> str:
    """Return the commitment to one tier's fields, in hex."""
    return hashlib.sha256(salt + _encode(revealed)).hexdigest()


def truncate_to_ms(unix_s: float) -> float:
    """Truncate a time in seconds to whole milliseconds, as the ledger stores it."""
    return _canonical_number(int(unix_s * 1000) / 1000)


class Line(msgspec.Struct, frozen=True):
    """A line to be written: the fields of an `Entry` without its check, which `encode_line` appends."""

    n: int
    at: float
    peer: str
    kind: Kind
    bytes: int
    digest: str
    permit: str
    salts: Octets


def encode_line(line: Line, previous_check: int) -> tuple[bytes, int]:
    """Return a line as it is written to the file, including the newline, and its check."""
    body = _encode(line)[:-1]  # The closing brace is dropped, so that the check can follow as the last field.
    check = crc32(body, previous_check)
    return b"".join((body, b',"check":', str(check).encode(), b"}\n")), check


def decode_line(line: bytes) -> Entry:
    """Return the entry in a line.

    Raises:
        ValueError: The line is not byte for byte what `encode_line` would write for that entry.
    """
    try:
        entry = _DECODER.decode(line)
    except RecursionError as error:
        raise ValueError(str(error)) from None
    if len(entry.salts) != 2 * SALT_BYTES:
        raise ValueError("not salted as a ledger salts its entries")

    # Each entry has exactly one valid spelling, so a line cannot contain anything that its leaf does not cover.
    entry = msgspec.structs.replace(entry, at=_canonical_number(entry.at))
    if _encode(entry) != line.removesuffix(b"\n"):
        raise ValueError("not written as a ledger writes its lines")
    return entry


def has_valid_check(line: bytes, entry: Entry, previous_check: int) -> bool:
    """Return whether an entry's check matches its line and the check of the previous entry."""
    body = line[: line.rindex(b',"check":')]
    return crc32(body, previous_check) == entry.check


def _canonical_number(number: float) -> float:
    """Convert a whole number to `int`, because canonical JSON writes it without a decimal point."""
    integer = int(number)
    return integer if integer == number else number


_encode = msgspec.json.Encoder().encode
_DECODER = msgspec.json.Decoder(Entry)
