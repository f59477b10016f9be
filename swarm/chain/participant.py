"""Defines a participant: one peer's entry in a roster, with everything that it stated when it joined.

An entry is made from a *join*, the peer's signed request to take part (`joins.py`). For most volunteers of a large run,
it is made from a *compact entry*, an unsigned summary of that join (`compact_entries.py`). Both kinds must keep the
limits in this file.
"""

import math
from dataclasses import dataclass, field

from swarm.charter.passport import SignedPassport
from swarm.identity.peer_id import PeerId
from swarm.vector.optimizer_settings import OptimizerSettings

MAX_BPS = 2**43
"""The highest link rate that a join may claim. Only the division of chunks among owners depends on that claim."""
MAX_HELD_OUT = 1000.0
"""The highest held-out loss that a join may state, in nats per token. A higher loss, or NaN, is stated as this."""
MAX_HELD_OUT_AGE = 32
"""For how many rounds a peer repeats a held-out loss."""


@dataclass(frozen=True)
class Participant:
    """One peer's entry in a roster. Most fields repeat those of `wire.Join`."""

    peer: PeerId
    member: str
    region: str
    contributes: bool
    """Whether the peer brings an update."""
    dialable: bool
    tokens: int
    """The number of tokens that the peer claims for its update."""
    up_bps: int = 0
    down_bps: int = 0
    reduce_s: float = 0.0
    """How long the peer would wait for the all-reduce."""
    tokens_per_s: float = 0.0
    mask_key: bytes = b""
    """The public key for the peer's pairwise masks, if it contributes to a secure sum."""
    adds_noise: bool = False
    """Whether the peer claims to train with differential privacy."""
    valid_from_s: float = 0.0
    """When its passport begins, in Unix seconds."""
    expires_s: float = math.inf
    """When its passport ends, in Unix seconds."""
    passport: SignedPassport | None = field(default=None, repr=False)
    is_auxiliary: bool = False
    is_part_time: bool = False
    leaves: bool = False
    """Whether this is the peer's last round."""
    is_spent: bool = False
    """Whether the peer can enter no further secure sum in this round."""
    held_out: float | None = None
    """The loss that the peer claims for a recent base on the run's held-out text."""
    held_out_age: int = 0
    """How many rounds older that base is than this round's."""
    is_compact: bool = False
    """Whether this is a compact entry, which rests on the leader's claim and has neither a signature nor a passport."""
    verdicts: bytes | None = field(default=None, repr=False)
    """The packed verdicts of the peer's spot checks (`verdicts.py`)."""
    leave_out: str = ""
    """The member that the peer asks secure sums to do without."""
    optimizer: OptimizerSettings | None = field(default=None, repr=False)
    """The optimizer that the peer's trainer declares for this round's step."""
    wants_momentum: bool = False
    """Whether the peer's loop asks for outer momentum, and lowers its own momentum in return."""
    first_batches: int = 0
    """The checksum of its loop's first batches, or 0 if it states none."""
    wanted_round_s: float = 0.0
    """The length to which the peer asks to extend the rounds, or 0 if it does not."""
    is_surplus: bool = False
    """Whether the join has announced an update, but it is the turn of its member's other peers (`member_turns.py`)."""
