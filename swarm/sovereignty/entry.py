"""One entry of the ledger: its line, its leaf in the Merkle log, and the fields that each visibility tier may see.

The leaf holds the canonical event (RFC 8785): the public fields, and one salted commitment per tier above them. So an
export can reveal a tier of some entries without changing history, and says nothing about the other entries.

    public       time, kind, number of bytes
    consortium   recipient, permit of the gate
    private      digest of the payload: a reader that has a payload can tell whether it was this one

A commitment is SHA-256(salt || canonical JSON of the tier); salts are 32 bytes, independent for each entry and tier.
"""

import hashlib
from enum import StrEnum
from zlib import crc32

import msgspec

from swarm.sovereignty.merkle import leaf_hash
from swarm.sovereignty.permit import Kind

SALT_BYTES = 32
Octets = bytes
"""`bytes`, for classes that have a field of that name."""


class Tier(StrEnum):
    """Groups of readers. Each tier also sees the fields of the tiers before it."""

    PUBLIC = "public"
    CONSORTIUM = "consortium"
    PRIVATE = "private"


class ForConsortium(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Fields in the order of canonical JSON."""

    peer: str
    """The recipient's peer id, "directory" for announcements, or the address of a metrics service."""
    permit: str
    """Id of the permit the gate gave."""


class ForOwner(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    digest: str
    """Hex BLAKE3 of the payload."""


class Event(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of a leaf. Fields in the order of canonical JSON."""

    at: float
    """Unix seconds, to the millisecond."""
    bytes: int
    consortium: str
    """Hex commitment to `ForConsortium`."""
    kind: Kind
    private: str
    """Hex commitment to `ForOwner`."""

    def leaf(self) -> "Octets":
        """The leaf hash of this event."""
        return leaf_hash(_encode(msgspec.structs.replace(self, at=_canonical(self.at))))


class Entry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One line of `ledger.jsonl`, with the fields of all tiers."""

    n: int
    """Number of the entry, from 0; its place in the Merkle log."""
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
    salts: "Octets"
    """The consortium tier's 32 bytes, then the private tier's."""
    check: int
    """CRC-32 of this line up to here, begun with the check of the entry before. It shows which line was edited
    carelessly. If an editor recomputes the checks, the signed tree heads still show the change."""


def event_of(entry: Entry) -> Event:
    """The content of an entry's leaf, made from its line."""
    return Event(
        entry.at,
        entry.bytes,
        commitment(entry.salts[:SALT_BYTES], ForConsortium(entry.peer, entry.permit)),
        entry.kind,
        commitment(entry.salts[SALT_BYTES:], ForOwner(entry.digest)),
    )


def commitment(salt: bytes, revealed: ForConsortium | ForOwner) -> str:
    """The hex commitment to one tier's fields."""
    return hashlib.sha256(salt + _encode(revealed)).hexdigest()


def truncate_to_ms(unix_s: float) -> float:
    """A time as the ledger keeps it."""
    return _canonical(int(unix_s * 1000) / 1000)


class Line(msgspec.Struct, frozen=True):
    """A line to be written: the fields of an `Entry` without its check, which `encode_line` appends."""

    n: int
    at: float
    peer: str
    kind: Kind
    bytes: int
    digest: str
    permit: str
    salts: "Octets"


def encode_line(line: Line, check_before: int) -> tuple[bytes, int]:
    """One line of the file, newline included, and its check."""
    body = _encode(line)[:-1]
    check = crc32(body, check_before)
    return b"".join((body, b',"check":', str(check).encode(), b"}\n")), check


def decode_line(line: bytes) -> Entry:
    """The entry in a line, exactly as `encode_line` writes one.

    Raises:
        ValueError: `encode_line` does not write such a line.
    """
    try:
        entry = _DECODER.decode(line)
    except RecursionError as error:
        raise ValueError(str(error)) from None
    if len(entry.salts) != 2 * SALT_BYTES:
        raise ValueError("not salted as a ledger salts its entries")
    entry = msgspec.structs.replace(entry, at=_canonical(entry.at))
    if _encode(entry) != line.removesuffix(b"\n"):
        raise ValueError("not written as a ledger writes its lines")
    return entry


def has_valid_check(line: bytes, entry: Entry, check_before: int) -> bool:
    """Whether an entry's check fits its line and the check of the entry before."""
    return crc32(line[: line.rindex(b',"check":')], check_before) == entry.check


def _canonical(at: float) -> float:
    """Canonical JSON writes a whole number as an integer."""
    whole = int(at)
    return whole if whole == at else at


_encode = msgspec.json.Encoder().encode
_DECODER = msgspec.json.Decoder(Entry)
