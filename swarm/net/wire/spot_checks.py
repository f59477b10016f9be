"""Defines the frames of spot checks, which test whether an update really came from the run's shared corpus.

A server that runs the checks asks a trainer which sequences it trained on (`GetClaim`). It sends a sample of them,
mixed with others, to a second trainer, the checker, together with a few chunks of the update (`OpenAudit`). The checker
reports how well each sequence's gradient aligns with the update (`Cosines`). On the wire, a spot check is an "audit".
"""

from typing import Annotated, Literal

import msgspec

from swarm.net.wire.frame import KIB, Frame

MAX_CLAIM_BYTES = 1024 * KIB
MAX_CHECKED_PEERS = 4
MAX_CHECKED_SEQUENCES = 256
TokenBytes = Literal[1, 2, 4]
"""The size of one token in a shard."""
_Number = Annotated[int, msgspec.Meta(ge=0, le=2**50)]


class GetClaim(Frame, frozen=True):
    """Asks a trainer which sequences went into its update of a round. The answer is `Claim`."""

    round: _Number


class Sequences(msgspec.Struct, frozen=True):
    """The locations of some training sequences within one shard of the run's corpus."""

    corpus: str
    shard: _Number
    token_bytes: TokenBytes
    starts: tuple[_Number, ...]
    """The offset of each sequence in the shard, in tokens."""


class Claim(Frame, frozen=True):
    """A trainer's own account of the sequences that it trained on."""

    read: tuple[Sequences, ...] = ()
    """The sequences, or none if the peer trains on its own text."""
    can_audit: bool = False
    """Whether this peer can act as a checker of others."""


class OpenAudit(Frame, frozen=True):
    """Asks a trainer to make a spot check. The answer is `Cosines`.

    It is followed by one `AuditedParts` for each checked peer, and then by one `CorpusPiece` for each sequence.
    """

    id: int
    round: _Number
    chunks: tuple[_Number, ...]
    peers: Annotated[int, msgspec.Meta(ge=1, le=MAX_CHECKED_PEERS)]
    sequences: Annotated[int, msgspec.Meta(ge=1, le=MAX_CHECKED_SEQUENCES)]


class AuditedParts(Frame, frozen=True):
    """The checked chunks of one peer's update, as that peer sent them. The checker is not told whose they are."""

    parts: tuple[bytes, ...]


class GetCosines(Frame, frozen=True):
    """Asks a checker for the result of its last finished spot check. The answer is `Cosines`."""


class Cosines(Frame, frozen=True):
    """The result of a checker's last finished spot check."""

    id: int = 0
    rows: tuple[tuple[float, ...], ...] = ()
    """One row for each sequence, with the cosine between that sequence's gradient and each checked peer's update."""
    seconds: Annotated[float, msgspec.Meta(ge=0, le=1e9)] = 0.0
    """The time that the check took away from the checker's training."""
