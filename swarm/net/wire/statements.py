"""Statements that peers sign, so that others can check them later. They travel inside `Sealed`."""

import msgspec

from swarm.charter.epochs import GENESIS_RULES, RulesId
from swarm.identity.peer_id import PeerId
from swarm.net.wire.frame import Frame, Sealed
from swarm.sovereignty.privacy import Spent


class Ballot(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Orders proposals within a round (Paxos, Lamport 2001): by term, then by attempt."""

    attempt: int
    leader: PeerId
    term: int = 0
    """Number of the founders' restart in force; 0 until there is one."""

    @property
    def rank(self) -> tuple[int, int, PeerId]:
        return self.term, self.attempt, self.leader

    def __lt__(self, other: "Ballot") -> bool:
        return self.rank < other.rank

    def __le__(self, other: "Ballot") -> bool:
        return self.rank <= other.rank

    def __gt__(self, other: "Ballot") -> bool:
        return self.rank > other.rank

    def __ge__(self, other: "Ballot") -> bool:
        return self.rank >= other.rank


class Vote(Frame, frozen=True):
    """`author` holds exactly the bytes of this value and accepts it in this ballot."""

    run_id: str
    round: int
    ballot: Ballot
    value_digest: bytes


class QualityVote(Frame, frozen=True):
    """`author` has scored the state with digest `candidate`, which would follow `base_digest`, on held-out data."""

    run_id: str
    round: int
    base_digest: bytes
    candidate: bytes
    accepts: bool
    change_percent: int | None
    """How much higher the loss is, in whole per cent; None if it is withheld because the data is private."""


class Accepted(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The highest vote a peer has cast in a round, with the value it was for."""

    ballot: Ballot
    value: bytes
    """Among many voters, a join has only the value's digest here (`swarm.round.joining`)."""


class Join(Frame, frozen=True):
    """`author` is in this attempt; if it is an elector it promises to vote in no lower ballot of the round."""

    run_id: str
    round: int
    ballot: Ballot
    base_digest: bytes
    """State digest of the round before; peers on another base cannot be averaged."""
    passport: bytes
    contributes: bool
    """False: takes the result and votes, sends no update (nothing to give, or the gate said no)."""
    dialable: bool
    tokens: int
    up_bps: int
    """Bits per second of this peer's link, as measured in earlier rounds; 0 while nothing has been measured."""
    down_bps: int
    accepted: Accepted | None
    reduce_s: float = 0.0
    """How long this peer would wait for others in the all-reduce. The median of all peers is the common deadline."""
    tokens_per_s: float = 0.0
    """How fast this peer trains, so that all peers plan the same length of the next round; 0 while it is unknown."""
    mask_key: bytes = b""
    """Fresh X25519 key of a peer that contributes to a secure sum; of no use after this attempt."""
    rules: RulesId = GENESIS_RULES
    """Epoch and revocation list that this peer holds to in this attempt."""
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
    """The rounds since that base."""
    is_spent: bool = False
    """Whether this peer can give nothing to this round's secure sums, since it revealed a self-mask before a
    restart."""
    release: str = ""
    """Set in runs that earlier releases would run on another protocol (`swarm.compat.charters`)."""
    verdicts: bytes | None = None
    """Only from an examiner: its packed verdicts of audits (`swarm.chain.participant`)."""


class Name(Frame, frozen=True):
    """How `author` wants to appear on the run's public page. It is on no record, so that it can be withdrawn."""

    run_id: str
    name: str
    """Empty for no name."""
    country: str
    at: int
    """Unix seconds. Of two statements of one peer, the later one counts."""


class Promise(Frame, frozen=True):
    """A witness's half of a join: the promise without the update."""

    run_id: str
    round: int
    ballot: Ballot
    accepted: Accepted | None


class Roster(Frame, frozen=True):
    """The leader's list of the peers in an attempt. Every join in it is sealed by its author."""

    run_id: str
    round: int
    ballot: Ballot
    joins: tuple[Sealed, ...]
    rules: RulesId = GENESIS_RULES
    """The rules in force for the roster and every join in it."""
    short_seats: bytes = b""
    """Further seats, of volunteers, on the leader's word (`swarm.chain.participant`)."""
    refused: tuple[Sealed, ...] = ()
    """`MeanMade` of owners whose means were refused. They own no chunks under this roster if others can."""
    same_address: tuple[tuple[int, ...], ...] = ()
    """Under `quorum.spread`, groups of seats that have reached the leader from one IP address."""


class MeanMade(Frame, frozen=True):
    """`author` has made this result or sum as an owner."""

    run_id: str
    round: int
    roster: bytes
    """The roster's digest."""
    chunk: int
    is_sum: bool
    digest: bytes
    """Of the mean's bytes and its contributors."""
    rms: float
    """The root mean square of the encoded mean."""
    least_rms: float
    most_rms: float
    """Its limits, as they follow from the last record and the roster."""
    products: bytes = b""
    """The digest of the frame's `products`, if it has any."""
    agreement: float = 1.0
    """Their weighted mean, which is near 1 for the true mean of the updates."""


class PartsKept(Frame, frozen=True):
    """A receipt: `author` has every masked part, or sum, of `sender` for the chunks that `author` owns."""

    run_id: str
    group: bytes
    """Names one attempt's secure sum: run, round, roster and ranges (swarm.vector.masks)."""
    sender: PeerId
    digest: bytes
    """BLAKE3 over number and bytes of each chunk, in the order sent."""


class AllKept(Frame, frozen=True):
    """`author` has every receipt it needs, and will reveal its self-mask once all givers have said this."""

    run_id: str
    group: bytes


class SelfMask(Frame, frozen=True):
    """The self-mask of `author`. From here on its update is spent, even if the sum fails."""

    run_id: str
    group: bytes
    seed: bytes


class Proposal(Frame, frozen=True):
    """The leader of `ballot` asks for votes on one value."""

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
    """The round it is working towards."""
    tokens: int
    tokens_per_s: float
    phase: str
    """"joining", "training", "ready", "auxiliary", "leaving" or "finished"."""
    at: float
    """Unix seconds on the author's clock."""
    dialable: bool
    """Whether most of the peers that it asked could dial it; also True before it has found a peer to ask."""
    relays: tuple[PeerId, ...]
    """Peers that relay streams to this peer, if it cannot be dialled."""
    privacy: Spent | None = None
    """The cost of differential privacy for this peer's data so far; None if it trains without."""
    is_proxied: bool = False
    """Whether this peer reaches only its relays. They pass its entry on in the DHT."""
    release: str = ""
    """As in `Join`."""


class KindSent(msgspec.Struct, frozen=True):
    """Bytes of one kind of the ledger since this node started."""

    kind: str
    bytes: int


class SentTo(msgspec.Struct, frozen=True):
    """Bytes that went to one peer since this node started."""

    peer: PeerId
    region: str
    """Empty for a bootstrap node, whose region is not known."""
    bytes: int


class RoundTold(msgspec.Struct, frozen=True):
    """How one of the last rounds went, as this peer saw it."""

    round: int
    at: float
    """Unix seconds of its commit here."""
    seconds: float
    form_s: float | None
    reduce_s: float | None
    inside_bytes: int | None
    """Sent inside the region from this node's start to the round's end; `across_bytes` left it."""
    across_bytes: int | None
    loss: float | None
    tokens: int
    held_out: float | None = None
    """The loss of the round's base on text that this peer never trains on."""


class Summary(Frame, frozen=True, forbid_unknown_fields=False):
    """Self-reported figures that a peer gives to observers. They hold nothing that training made.

    `links` is for the consortium: it stays empty for strangers, like the recipients in an export of the ledger.
    """

    run_id: str
    at: float
    """Unix seconds on the author's clock."""
    round: int
    """The last round that this peer has committed."""
    isolation: str
    reach: str
    tokens_per_s: float
    loss: float | None
    """None if the peer's data is private, or its trainer reports no loss."""
    sent: tuple[KindSent, ...]
    refused: int
    """Frames from other peers that broke the protocol."""
    denied: int
    """Updates that the gate kept back."""
    aborted: int
    lost: int
    """How often this peer counted on another one in vain."""
    epsilon: float | None
    """Spent so far on differential privacy; None without it."""
    delta: float
    rounds: tuple[RoundTold, ...]
    links: tuple[SentTo, ...]
    fault: tuple[int, bool] | None = None
    """The last round in which this peer's hardware gave wrong bits, and whether the peer has repaired its state."""
    too_slow_s: tuple[float, float] | None = None
    """The seconds of this peer's inner step and their limit, while its steps are too slow to count."""
