"""One peer's place in a roster, and the limits of what it may state there."""

import math
from dataclasses import dataclass, field

from swarm.charter.passport import SignedPassport
from swarm.identity.peer_id import PeerId

MAX_BPS = 2**43
"""Bits per second that a join may claim. Only the division of chunks among owners depends on it."""
MAX_HELD_OUT = 1000.0
"""Nats a token. A higher held-out loss, or one that is no number, is stated as this."""
MAX_HELD_OUT_AGE = 32
"""Rounds for which a peer repeats a held-out loss."""


@dataclass(frozen=True)
class Seat:
    """One peer's place in a roster."""

    peer: PeerId
    member: str
    region: str
    contributes: bool
    dialable: bool
    tokens: int
    up_bps: int = 0
    down_bps: int = 0
    reduce_s: float = 0.0
    tokens_per_s: float = 0.0
    mask_key: bytes = b""
    adds_noise: bool = False
    """Whether the peer says that it trains with differential privacy."""
    valid_from_s: float = 0.0
    """When its passport begins, in Unix seconds."""
    expires_s: float = math.inf
    """When its passport ends, in Unix seconds."""
    passport: SignedPassport | None = field(default=None, repr=False)
    is_auxiliary: bool = False
    is_part_time: bool = False
    leaves: bool = False
    held_out: float | None = None
    """The loss of a recent base on the run's held-out text, by this peer's word."""
    held_out_age: int = 0
    """The rounds from that base to the one of this round."""
    is_short: bool = False
    """Whether the seat is its leader's word, without a signed join and so without a passport (`short_seats.py`)."""
