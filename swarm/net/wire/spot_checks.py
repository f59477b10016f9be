"""The frames between an examiner and the trainers that it audits, or that audit for it (`swarm.node.spot_checks`)."""

from typing import Annotated, Literal

import msgspec

from swarm.net.wire.frame import KIB, Frame

MAX_CLAIM_BYTES = 1024 * KIB
MAX_CHECKED_PEERS, MAX_CHECKED_SEQUENCES = 4, 256
TokenBytes = Literal[1, 2, 4]
_Number = Annotated[int, msgspec.Meta(ge=0, le=2**50)]


class GetClaim(Frame, frozen=True):
    """Asks for the text that went into a peer's update of a round. Answered by `Claim`."""

    round: _Number


class Sequences(msgspec.Struct, frozen=True):
    """Training sequences in one shard of the run's text."""

    corpus: str
    shard: _Number
    token_bytes: TokenBytes
    starts: tuple[_Number, ...]
    """In tokens."""


class Claim(Frame, frozen=True):
    """Empty if the peer trains on text of its own."""

    read: tuple[Sequences, ...] = ()
    can_audit: bool = False


class OpenAudit(Frame, frozen=True):
    """`AuditedParts` follow for each peer, and then a `CorpusPiece` for each sequence. Answered by `Cosines`."""

    id: int
    round: _Number
    chunks: tuple[_Number, ...]
    peers: Annotated[int, msgspec.Meta(ge=1, le=MAX_CHECKED_PEERS)]
    sequences: Annotated[int, msgspec.Meta(ge=1, le=MAX_CHECKED_SEQUENCES)]


class AuditedParts(Frame, frozen=True):
    """One unnamed peer's parts of the audit's chunks, as it sent them."""

    parts: tuple[bytes, ...]


class GetCosines(Frame, frozen=True):
    """Answered by `Cosines`."""


class Cosines(Frame, frozen=True):
    """For each sequence of an auditor's last finished audit, the cosine of its gradient with each peer's parts."""

    id: int = 0
    rows: tuple[tuple[float, ...], ...] = ()
    seconds: Annotated[float, msgspec.Meta(ge=0, le=1e9)] = 0.0
    """The time that they have taken from its training."""
