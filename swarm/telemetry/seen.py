"""Defines the *observations*, which are everything that can be learnt about a swarm and the input of `facts.py`.

Local event logs produce `LoggedEvent`, and an observer on the network produces the others. Each observation is either
true for good, or has the time `at` at which it was true, in Unix seconds on its author's clock. Their order therefore
does not matter. Nothing is verified here, because the code that makes an observation has already done that.
"""

import msgspec

from swarm import events


class _Seen(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    pass


class RunSeen(_Seen, frozen=True, kw_only=True):
    """The charter, as founded or as last amended."""

    at: float
    run_id: str
    name: str
    admission: str
    min_contributors: int
    parameters: int
    frozen_parameters: int = 0
    """The number of frozen parameters in an adapter run, where `parameters` counts only those of the adapter."""
    regions: dict[str, tuple[str, ...]]
    """The countries of each region."""
    members: tuple[str, ...] = ()
    """The members' names, in the charter's order."""
    longest_round_s: float = 0.0
    """The longest that a round is planned to take, or 0 if rounds are due after steps or tokens."""


class LoggedEvent(_Seen, frozen=True, kw_only=True):
    """One line of a peer's event log."""

    peer: str
    at: float
    event: events.AnyEvent


class Announced(_Seen, frozen=True, kw_only=True):
    """A peer's signed entry in the DHT."""

    peer: str
    at: float
    region: str
    member: str
    phase: str
    """What the peer is doing, such as "auxiliary" or "leaving"."""
    round: int
    tokens_per_s: float
    reach: str
    """How the peer can be reached, such as "direct" or "behind NAT"."""


class Vanished(_Seen, frozen=True, kw_only=True):
    """A peer's entry in the DHT has expired, or the peer has stopped answering. Any later news of it ends that."""

    peer: str
    at: float


class Absence(_Seen, frozen=True, kw_only=True):
    """The members without a running peer. It replaces an older report."""

    at: float
    members: tuple[str, ...]
    pauses: bool
    """Whether too few members are present for a secure sum or a quorum."""


class Participant(msgspec.Struct, frozen=True, kw_only=True):
    """One peer in a committed round."""

    peer: str
    region: str
    member: str
    tokens: int
    weight: int
    counted: bool
    """Whether its update went into the mean of at least one chunk."""
    tokens_per_s: float = 0.0


class RecordSeen(_Seen, frozen=True, kw_only=True):
    """A verified commit record."""

    round: int
    attempt: int
    leader: str
    participants: tuple[Participant, ...] = msgspec.field(name="seats")
    votes: tuple[str, ...]
    """The peers whose votes are in the record."""
    voters: int
    state_digest: str
    chain: int = 0
    """The number of times that the observer had switched to another fork (`ChainSwitch`) when it saw this record."""
    accepting: float | None = None
    rejecting: float | None = None
    """The weights of the members' votes on quality if they rejected the round's model, and otherwise None."""
    is_empty: bool = False
    """Whether this is a record without updates."""
    counted_tokens: int | None = None
    """What the round adds to the run's tokens, which is less than the participants claim if a limit applies."""


class ChainSwitch(_Seen, frozen=True, kw_only=True):
    """The observer has switched to another chain, which forks off after `round`. The old later records are void."""

    chain: int
    round: int


class Recipient(msgspec.Struct, frozen=True, kw_only=True):
    """The bytes that a peer has sent to one other peer since its node started."""

    peer: str
    region: str
    bytes: int


class RoundFigures(msgspec.Struct, frozen=True, kw_only=True):
    """One peer's figures for one round. Unknown values are None."""

    at: float
    """The time of the commit in Unix seconds on the peer's clock, or until then, that of the newest value here."""
    committed: bool = False
    seconds: float | None = None
    """The time from the peer's update to its new Shared Base."""
    form_s: float | None = None
    reduce_s: float | None = None
    inside_bytes: int | None = None
    """The bytes sent within the peer's region from the node's start up to this round."""
    across_bytes: int | None = None
    """The same for the bytes sent to other regions."""
    loss: float | None = None
    held_out: float | None = None
    """The loss of the round's Shared Base on text that this peer never trains on."""
    tokens: int = 0


class PeerSummary(_Seen, frozen=True, kw_only=True):
    """The figures that a peer reports about itself to an observer. See `view.PeerRow` for their meanings."""

    peer: str
    at: float
    round: int
    isolation: str
    reach: str
    tokens_per_s: float
    loss: float | None
    bytes_by_kind: dict[str, int]
    refused: int
    denied: int
    aborted: int
    lost: int
    epsilon: float | None
    delta: float
    rounds: dict[int, RoundFigures]
    links: tuple[Recipient, ...]
    committed_at: float | None = None
    """The time of the peer's last commit, converted to the observer's clock."""


class ScoreboardSeen(_Seen, frozen=True, kw_only=True):
    """The whole of the members' scoreboard, which replaces an older one."""

    at: float
    peers: tuple[events.PeerScores, ...]


class Remark(_Seen, frozen=True, kw_only=True):
    """A sentence about what the observer sees or cannot see. It replaces an older one on the same subject."""

    subject: str
    at: float
    text: str
    """One sentence on each line, or "" to withdraw the previous remark."""


Seen = (
    RunSeen
    | LoggedEvent
    | Announced
    | Vanished
    | Absence
    | RecordSeen
    | ChainSwitch
    | PeerSummary
    | ScoreboardSeen
    | Remark
)
"""Any observation."""
