"""Lists all that an observer can learn of a swarm, as one tagged union: the input of the projection (`facts.py`).

Local event logs give `Logged`; an observer on the network gives the rest. Each input has the time at which it was true
(`at`, Unix seconds on its author's clock) or is true for good. So their order does not matter. Nothing is verified
here: the code that makes an input has done that.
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
    """In an adapter run; `parameters` are then the adapter's."""
    regions: dict[str, tuple[str, ...]]


class Logged(_Seen, frozen=True, kw_only=True):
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
    round: int
    tokens_per_s: float
    reach: str


class Participant(msgspec.Struct, frozen=True, kw_only=True):
    """One peer in a committed round."""

    peer: str
    region: str
    member: str
    tokens: int
    weight: int
    counted: bool
    """Whether its update is in at least one chunk."""


class Decided(_Seen, frozen=True, kw_only=True):
    """A commit record. The code that makes this has verified it."""

    round: int
    attempt: int
    leader: str
    participants: tuple[Participant, ...] = msgspec.field(name="seats")
    votes: tuple[str, ...]
    """The peers that signed the certificate."""
    voters: int
    state_digest: str
    chain: int = 0
    """The number of the chain, of those that the observer has followed. The highest is the one that it follows now."""
    accepting: float | None = None
    rejecting: float | None = None
    """Members' voices on quality, if they have rejected the candidate; None in other rounds."""
    is_empty: bool = False
    """Whether this is a record without updates."""


class Parted(_Seen, frozen=True, kw_only=True):
    """The observer has changed to another chain, which is the same up to `round`. Later records of the old one are
    void."""

    chain: int
    round: int


class Recipient(msgspec.Struct, frozen=True, kw_only=True):
    """Bytes to one peer since the sender's node started."""

    peer: str
    region: str
    bytes: int


class RoundPart(msgspec.Struct, frozen=True, kw_only=True):
    """One peer's part in a round. Unknown values are None."""

    at: float
    """Unix seconds of the commit on the peer's clock. Until then, of the newest value of this part."""
    committed: bool = False
    seconds: float | None = None
    form_s: float | None = None
    reduce_s: float | None = None
    inside_bytes: int | None = None
    """Bytes sent inside the region since the node started, as of this round."""
    across_bytes: int | None = None
    loss: float | None = None
    held_out: float | None = None
    """The loss of the round's base on text that this peer never trains on."""
    tokens: int = 0


class Told(_Seen, frozen=True, kw_only=True):
    """The figures that a peer publishes about itself."""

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
    rounds: dict[int, RoundPart]
    links: tuple[Recipient, ...]


class Remark(_Seen, frozen=True, kw_only=True):
    """A sentence from the observer about what it sees or cannot see. A newer one replaces it."""

    subject: str
    at: float
    text: str
    """An empty text takes the remark back."""


Seen = RunSeen | Logged | Announced | Decided | Parted | Told | Remark
