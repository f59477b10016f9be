"""Frames that answer a request, and frames that follow on the same stream."""

from swarm.identity.peer_id import PeerId
from swarm.net.wire.frame import Frame, Sealed
from swarm.net.wire.requests import FetchFrom
from swarm.sovereignty.signed import Signed


class Refusal(Frame, frozen=True):
    """The other end refuses; `code` is stable, `reason` is for people."""

    code: str
    reason: str


class Missing(Frame, frozen=True):
    """The other end does not have the requested data."""


class ProveHead(Frame, frozen=True):
    """The receipts are kept. The newest known head of that ledger is over `size` entries; 0 if none is known."""

    size: int
    receipts: tuple[Signed, ...]
    """Receipts for the other end, which keeps them before it answers."""


class HeadProof(Frame, frozen=True):
    """RFC 9162 consistency proof between the shown head and the known one; empty if no head is known."""

    hashes: tuple[bytes, ...]


class NameTaken(Frame, frozen=True):
    is_saved: bool
    """Whether the name is on the keeper's disk."""
    has_counted: bool
    """Whether the keeper has seen its author counted. Only such names are saved."""


class NamesAre(Frame, frozen=True):
    names: tuple[Sealed, ...]
    digest: bytes


class CharterIs(Frame, frozen=True):
    charter: bytes


class TimeIs(Frame, frozen=True):
    at: float
    """Unix seconds on the answering peer's clock."""


class Status(Frame, frozen=True, forbid_unknown_fields=False):
    """`head` is the last committed round, `head_digest` its record's digest (empty for round 0)."""

    head: int
    head_digest: bytes
    attempt: int
    phase: str
    term: int = 0
    """Number of the founders' restart in force."""
    due_in_s: float | None = None
    """Seconds until the updates of the open round are due, if the charter counts seconds and the peer knows."""


class Waiting(Frame, frozen=True):
    """The leader is alive and still collecting, reducing or counting.

    From a donor, with zeros: the next piece of the state waits for its turn on the uplink.
    """

    joined: int
    expected: int


class RosterClosed(Frame, frozen=True):
    roster: Sealed


class Propose(Frame, frozen=True):
    proposal: Sealed
    value: bytes


class NeedRecords(Frame, frozen=True):
    """The witness needs the records from round `first` on (`PushRecord`) before it can answer."""

    first: int


class CastVote(Frame, frozen=True):
    vote: Sealed


class AskQuality(Frame, frozen=True):
    """Leader to guests: score the state that follows from the results with these digests.

    Guests send `CastQuality` or `NoQuality` to the leader and to every elector."""

    chunk_digests: tuple[bytes, ...]
    candidate: bytes
    """Digest of that state."""


class PromiseIs(Frame, frozen=True):
    promise: Sealed


class Committed(Frame, frozen=True):
    record: bytes


class PassedIs(Frame, frozen=True):
    data: bytes


class Part(Frame, frozen=True):
    """One chunk of one peer's encoded update, which is masked if the charter has secure sums.

    A peer that withholds its update asks for results with `GetReduced` instead.
    """

    chunk: int
    data: memoryview


class Sum(Frame, frozen=True):
    """The encoded mean of one chunk over a group's `contributors` (a bitmap over the roster), from that group's owner.

    The mean counts with the sum of the contributors' weights.
    """

    chunk: int
    contributors: bytes
    data: memoryview
    length: float = 0.0
    """Mean length of the updates, if the charter has guards."""
    made: Sealed | None = None
    """Its owner's `MeanMade`, unless sums are masked."""
    products: bytes = b""
    """As in `ChunkResult`."""


class ChunkResult(Frame, frozen=True):
    """The encoded mean of a chunk; bit i of `contributors` is set if roster member i is in it."""

    chunk: int
    contributors: bytes
    data: memoryview
    made: Sealed | None = None
    """Its owner's `MeanMade`, unless sums are masked. Left out for a result that was asked for by its digest."""
    products: bytes = b""
    """Under `aggregation.checked`, two little-endian float32 for each contributor: the guards' factor for its update,
    and the update's inner product with this mean, divided by the mean's square. For a peer that came within a group's
    sum, both are that sum's, and the factor has a minus sign."""


class KeptIs(Frame, frozen=True):
    """`PartsKept` from a lane's owner, for the peer that sent the parts."""

    receipt: Sealed


class AllKeptIs(Frame, frozen=True):
    """A peer's `AllKept`, from its author or passed on."""

    statement: Sealed


class SelfMaskIs(Frame, frozen=True):
    """A peer's `SelfMask`, from its author or passed on to peers that sum the same parts."""

    statement: Sealed


class RecordIs(Frame, frozen=True):
    record: bytes


class Observed(Frame, frozen=True, forbid_unknown_fields=False):
    """The author's own `Summary`, and the round of its newest record; a bootstrap node has no summary."""

    summary: Sealed | None
    head: int
    release: str = ""
    """The release of the author's node; empty for the first release, which does not name itself."""


class ObservedRecord(Frame, frozen=True):
    """A commit record for an observer."""

    record: bytes


class RelayFrom(Frame, frozen=True):
    """From a relay, on a parked stream: `peer` is at the other end from now on. The peer has yet to prove that."""

    peer: PeerId


class RelayData(Frame, frozen=True):
    """Encrypted data from one end of a relayed stream to the other; the relay cannot read it."""

    data: memoryview


class RelayKey(Frame, frozen=True):
    """A statement: `author` opens (or answers) a relayed stream with `peer`, under this fresh X25519 key."""

    run_id: str
    peer: PeerId
    key: bytes
    answers: bytes
    """The opening peer's key; empty in the opening peer's own statement."""
    punches: bool
    """Whether the stream only arranges a direct connection (punch.py)."""


class RestartsAre(Frame, frozen=True):
    """Founders' restarts, by term; each verifies from the charter alone."""

    documents: tuple[bytes, ...]


class Restorable(Frame, frozen=True):
    """A past state that the peer has checked against its record, and can restore."""

    round: int
    record: bytes
    """Digest of that round's record; empty for round 0."""
    age_s: float | None


class DocumentsAre(Frame, frozen=True):
    """The known amendments and revocations, in no order. Each verifies from the charter and earlier documents."""

    documents: tuple[bytes, ...]


class StateIs(Frame, frozen=True):
    """The Merkle leaves of a state, to be checked against the digest in its commit record."""

    leaves: tuple[bytes, ...]


class StateChunk(Frame, frozen=True):
    index: int
    data: bytes


class CorpusIs(Frame, frozen=True):
    """The contents of a corpus, to be checked against the charter (`swarm.corpora.contents`)."""

    contents: bytes


class FilesWanted(Frame, frozen=True):
    """The files of a corpus that its new host lacks, by their places in the contents."""

    files: tuple[int, ...]


class CorpusFileIs(Frame, frozen=True):
    """The digests of a file's pieces, one after another, to be checked against the corpus's contents."""

    digests: bytes


class CorpusPiece(Frame, frozen=True):
    index: int
    data: bytes


class Load(Frame, frozen=True):
    """Bytes without meaning, to measure a link. The other end sends `wanted` bytes back."""

    data: memoryview
    wanted: int


class PassportIs(Frame, frozen=True):
    """The passport that a member has signed for the asking peer."""

    passport: bytes


class PassportTaken(Frame, frozen=True):
    waits: bool
    """Whether the passport's peer has asked here lately. Passports for other peers are not kept."""


LeaderFrame = (
    Waiting | RosterClosed | AskQuality | Propose | Committed | FetchFrom | RestartsAre | DocumentsAre | Refusal
)
