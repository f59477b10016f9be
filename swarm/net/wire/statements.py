"""Defines the statements that peers sign, so that third parties can verify them later.

A statement travels inside a `Sealed` envelope, and "the author" below means the peer that signed that envelope.

A round is decided by Paxos, in one or more *attempts*. The *value* that is voted on describes the round's outcome. In a
*secure sum*, each contributor hides its update under masks that cancel in the sum, and under one *self-mask* of its
own, which it reveals only once all masked updates have arrived.
"""

import msgspec

from swarm.charter.epochs import GENESIS_RULES, RulesId
from swarm.identity.peer_id import PeerId
from swarm.net.wire.frame import Frame, Sealed
from swarm.sovereignty.privacy import Spent
from swarm.vector.optimizer_settings import OptimizerSettings


class Ballot(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A Paxos ballot number (Lamport 2001), which orders the attempts of a round by term, attempt and leader."""

    attempt: int
    leader: PeerId
    term: int = 0
    """The number of the founders' restart that is in force, or 0 if the run was never restarted."""

    @property
    def rank(self) -> tuple[int, int, PeerId]:
        return self.term, self.attempt, self.leader

    def __lt__(self, other: Ballot) -> bool:
        return self.rank < other.rank

    def __le__(self, other: Ballot) -> bool:
        return self.rank <= other.rank

    def __gt__(self, other: Ballot) -> bool:
        return self.rank > other.rank

    def __ge__(self, other: Ballot) -> bool:
        return self.rank >= other.rank


class Vote(Frame, frozen=True):
    """A vote: the author has exactly the bytes of this value, and accepts it in this ballot."""

    run_id: str
    round: int
    ballot: Ballot
    value_digest: bytes


class Endorsement(Frame, frozen=True):
    """The author has checked this value, and endorses no other in this ballot (`swarm.chain.endorsements`)."""

    run_id: str
    round: int
    ballot: Ballot
    value_digest: bytes


class QualityVote(Frame, frozen=True):
    """The author's verdict on a proposed state, after scoring it on its own held-out data."""

    run_id: str
    round: int
    base_digest: bytes
    """The digest of the state before the round."""
    candidate: bytes
    """The digest of the proposed state."""
    accepts: bool
    change_percent: int | None
    """The rise of the loss in whole per cent, or None if the figure is withheld because the data is private."""


class Accepted(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The highest vote a peer has cast in a round, with the value it was for."""

    ballot: Ballot
    value: bytes
    """The encoded value. With many voters, a join carries only its digest here (`swarm.round.attempts.joining`)."""
    endorsements: tuple[Sealed, ...] = ()
    """In a run that tolerates faults, the quorum's endorsements on which the vote was cast."""


class Join(Frame, frozen=True):
    """The author's request to take part in an attempt.

    If the author is a voter, this is also its Paxos promise not to vote in any lower ballot of the round.
    """

    run_id: str
    round: int
    ballot: Ballot
    base_digest: bytes
    """The digest of the previous round's state. Updates that start from different states cannot be averaged."""
    passport: bytes
    contributes: bool
    """Whether the peer sends an update. If it has none or its gate forbids that, it still gets the result and votes."""
    dialable: bool
    tokens: int
    up_bps: int
    """The peer's upload rate in bits per second, as measured in earlier rounds, or 0 if it is not known yet."""
    down_bps: int
    accepted: Accepted | None
    reduce_s: float = 0.0
    """How long this peer would wait for others in the all-reduce. The median of all peers is the common deadline."""
    tokens_per_s: float = 0.0
    """The peer's training speed, or 0 if unknown. All peers plan the length of the next round from these figures."""
    mask_key: bytes = b""
    """A fresh X25519 key, if the peer contributes to a secure sum. It is used for this attempt only."""
    rules: RulesId = GENESIS_RULES
    """The amendments and revocations that the peer follows in this attempt."""
    privacy: Spent | None = None
    """The cost of differential privacy for this peer's data so far, its update in this round included."""
    is_auxiliary: bool = False
    """Whether this peer has no trainer."""
    is_part_time: bool = False
    """Whether this peer runs at certain hours only."""
    leaves: bool = False
    """Whether this peer stops after this round, and so should not vote on the next."""
    held_out: float | None = None
    """The loss of the last base that this peer has scored on the run's held-out text (`swarm.chain.held_out`)."""
    held_out_age: int = 0
    """The number of rounds since the base that `held_out` was measured on."""
    is_spent: bool = False
    """Whether the peer must stay out of this round's secure sums, as it revealed a self-mask and then restarted."""
    release: str = ""
    """The peer's release, in runs that earlier releases would run with another protocol (`swarm.compat.charters`)."""
    verdicts: bytes | None = None
    """The packed verdicts of spot checks, if the peer is a server that runs them (`swarm.chain.verdicts`)."""
    leave_out: str = ""
    """The member that secure sums should do without, because earlier ones have failed (`LeaveOneOut`)."""
    optimizer: OptimizerSettings | None = None
    """The settings of the trainer's optimizer, if the run applies them (`swarm.chain.declared_step`)."""
    wants_momentum: bool = False
    """Whether the trainer asks for outer momentum, if the run has it on request (`swarm.chain.schedule`)."""
    first_batches: int = 0
    """A checksum of the first batches of a user's own loop (`swarm.diloco.first_batches`), or 0 if there is none."""
    wanted_round_s: float = 0.0
    """The length to which this peer asks to extend the rounds (`training.min_round_steps`), or 0 if it does not."""


class Name(Frame, frozen=True):
    """The name under which the author wants to appear on the run's public page.

    Names are kept out of commit records, so that they can be withdrawn.
    """

    run_id: str
    name: str
    """Empty for no name."""
    country: str
    at: int
    """Unix seconds. Of two statements of one peer, the later one counts."""


class Promise(Frame, frozen=True):
    """A witness's Paxos promise. It takes the place of a `Join`, because a witness takes no part in averaging."""

    run_id: str
    round: int
    ballot: Ballot
    accepted: Accepted | None


class Roster(Frame, frozen=True):
    """The leader's list of the participants in an attempt, made of their signed joins."""

    run_id: str
    round: int
    ballot: Ballot
    joins: tuple[Sealed, ...]
    rules: RulesId = GENESIS_RULES
    """The rules in force for the roster and every join in it."""
    short_seats: bytes = b""
    """Compact entries for further volunteers, which only the leader vouches for (`swarm.chain.compact_entries`)."""
    refused: tuple[Sealed, ...] = ()
    """The `MeanMade` statements of means that peers have rejected as faulty.

    The owners that signed them get no chunks in this roster, unless nobody else can own any.
    """
    same_address: tuple[tuple[int, ...], ...] = ()
    """Under `quorum.spread`, the groups of participants (by index) that reached the leader from the same IP address."""


class MeanMade(Frame, frozen=True):
    """An owner's statement that it computed this mean of a chunk. If the mean is faulty, this is the evidence."""

    run_id: str
    round: int
    roster: bytes
    """The roster's digest."""
    chunk: int
    is_sum: bool
    """Whether the mean is one group's `Sum`, rather than the chunk's final `ChunkResult`."""
    digest: bytes
    """The digest of the mean's bytes and its contributors."""
    rms: float
    """The root mean square of the encoded mean."""
    min_rms: float = msgspec.field(name="least_rms")
    """The minimum that `rms` may be, which follows from the last record and the roster."""
    max_rms: float = msgspec.field(name="most_rms")
    """The maximum that `rms` may be, which follows in the same way."""
    products: bytes = b""
    """The digest of the `products` in the `Sum` or `ChunkResult` that carries this statement, if it has any."""
    agreement: float = 1.0
    """The weighted mean of those products, which is close to 1 for the true mean of the updates."""
    inputs: bytes = b""
    """Under `reduce.verified`, the digest of the encoded `InputList` from which the mean follows."""
    arrived: bytes = b""
    """If a result is empty because too few updates arrived for it, the bitmap of those that did."""


class PartsKept(Frame, frozen=True):
    """A receipt in a secure sum: the author has received every masked part or sum that `sender` owes it as an owner."""

    run_id: str
    group: bytes
    """Identifies one attempt's secure sum, by its run, round, roster and ranges."""
    sender: PeerId
    digest: bytes
    """The BLAKE3 digest of each chunk's number and bytes, in the order in which they were sent."""


class AllKept(Frame, frozen=True):
    """The author signs who is in a secure sum, and will reveal its self-mask once all of those have signed the same."""

    run_id: str
    group: bytes
    missing: tuple[int, ...] = ()
    """The roster indices of the contributors in the author's masking group that are not in the sum."""


class SelfMask(Frame, frozen=True):
    """Reveals the seed of the author's self-mask. Its update can never be sent again, even if this sum fails."""

    run_id: str
    group: bytes
    seed: bytes
    pair_seeds: tuple[tuple[int, bytes], ...] = ()
    """For each contributor that is not in the sum, its roster index and the seed that the author shares with it."""


class Proposal(Frame, frozen=True):
    """A Paxos proposal: the leader of `ballot` asks for votes on one value."""

    run_id: str
    round: int
    ballot: Ballot
    value_digest: bytes


class Announcement(Frame, frozen=True, forbid_unknown_fields=False):
    """A peer's entry in the DHT."""

    run_id: str
    peer: PeerId
    region: str
    passport: bytes
    addresses: tuple[str, ...]
    round: int
    """The round that the peer is working towards."""
    tokens: int
    tokens_per_s: float
    phase: str
    """One of "joining", "training", "ready", "auxiliary", "halted", "leaving" and "finished"."""
    at: float
    """Unix seconds on the author's clock."""
    dialable: bool
    """Whether most of the peers that it asked could dial it. This is also true until it has found a peer to ask."""
    relays: tuple[PeerId, ...]
    """Peers that relay streams to this peer, if it cannot be dialled."""
    privacy: Spent | None = None
    """The cost of differential privacy for this peer's data so far; None if it trains without."""
    is_proxied: bool = False
    """Whether this peer is behind a proxy and reaches only its relays, which then publish its entry for it."""
    release: str = ""
    """The same as `Join.release`."""


class KindSent(msgspec.Struct, frozen=True):
    """The bytes of one kind of data that a node has sent since it started, according to its ledger."""

    kind: str
    bytes: int


class SentTo(msgspec.Struct, frozen=True):
    """The bytes that a node has sent to one peer since it started."""

    peer: PeerId
    region: str
    """Empty for a bootstrap node, whose region is not known."""
    bytes: int


class RoundTold(msgspec.Struct, frozen=True):
    """A peer's report on how one of the recent rounds went for it."""

    round: int
    at: float
    """The time at which this peer committed the round, in Unix seconds."""
    seconds: float
    form_s: float | None
    """The seconds spent forming the roster."""
    reduce_s: float | None
    """The seconds spent in the all-reduce."""
    inside_bytes: int | None
    """The bytes sent within the region, from the node's start to the round's end. `across_bytes` counts the rest."""
    across_bytes: int | None
    loss: float | None
    tokens: int
    held_out: float | None = None
    """The loss of the round's base on text that this peer never trains on."""


class Summary(Frame, frozen=True, forbid_unknown_fields=False):
    """The figures that a peer reports about itself to observers. They contain no weights or updates.

    `links` is meant for the consortium, so it is empty for strangers, like the recipients in an exported ledger.
    """

    run_id: str
    at: float
    """Unix seconds on the author's clock."""
    round: int
    """The last round that this peer has committed."""
    isolation: str
    """The level of the trainer's sandbox (`swarm.sandbox.levels`)."""
    reach: str
    """How other peers can reach this one, such as "direct" or "behind NAT"."""
    tokens_per_s: float
    loss: float | None
    """None if the peer's data is private, or its trainer reports no loss."""
    sent: tuple[KindSent, ...]
    refused: int
    """The number of frames from other peers that broke the protocol."""
    denied: int
    """The number of updates that the data policy's gate held back."""
    aborted: int
    """The number of attempts at a round that were aborted."""
    lost: int
    """How often a peer that this one relied on stopped answering."""
    epsilon: float | None
    """The differential privacy budget spent so far, or None if the peer trains without differential privacy."""
    delta: float
    rounds: tuple[RoundTold, ...]
    links: tuple[SentTo, ...]
    fault: tuple[int, bool] | None = None
    """The last round in which this peer's hardware gave wrong bits, and whether the peer has repaired its state."""
    too_slow_s: tuple[float, float] | None = None
    """The duration of this peer's inner step and the limit for it, while its steps are too slow to count."""
