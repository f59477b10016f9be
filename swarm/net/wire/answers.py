"""Defines the messages (frames) that answer a request (`requests.py`), and those that follow on the same stream.

A name that ends in `Is` or `Are` delivers the thing named, so `CharterIs` carries the charter. `Sealed` and `Signed`
are envelopes with a signature, and `statements.py` defines the statements inside `Sealed`.
"""

from swarm.identity.peer_id import PeerId
from swarm.net.wire.frame import Frame, Sealed
from swarm.net.wire.requests import FetchFrom
from swarm.sovereignty.signed import Signed


class Refusal(Frame, frozen=True):
    """A refusal of a request. `code` is stable and meant for programs, while `reason` is meant for people."""

    code: str
    reason: str


class Missing(Frame, frozen=True):
    """The other end does not have the requested data. It also serves to end a list, and as an empty acknowledgement."""


class ProveHead(Frame, frozen=True):
    """The answer to `ShowHead`, from a peer (notary) that keeps signed hashes (heads) of the other end's ledger.

    It confirms that the receipts are stored, and asks for proof that the ledger has only grown.
    """

    size: int
    """The number of entries under the newest head of that ledger that the notary knows, or 0 if it knows none."""
    receipts: tuple[Signed, ...]
    """Receipts for the other end, which stores them before it answers."""
    head: Signed | None = None
    """That head itself, from which the other end can tell whether it has lost a part of its ledger."""


class OwnHeadIs(Frame, frozen=True):
    """The answer to `GetOwnHead`."""

    head: Signed | None
    """The newest head of the asker's ledger that this notary keeps, if it keeps any."""


class HeadIsLost(Frame, frozen=True):
    """Replaces `HeadProof` if the sender has lost the entries under the known head, and its ledger declares that."""

    kept_entries: int
    """The number of entries that the lost history and the present one have in common, at least."""


class HeadProof(Frame, frozen=True):
    """The RFC 9162 consistency proof between a ledger's known head and its new one. It is empty if none is known."""

    hashes: tuple[bytes, ...]


class NameTaken(Frame, frozen=True):
    """The answer to `TellName`, which confirms that the node has received the name."""

    is_saved: bool
    """Whether the name is on the node's disk."""
    has_counted: bool
    """Whether the node has seen a round count the author's update. Only such authors' names are saved."""


class NamesAre(Frame, frozen=True):
    """The answer to `GetNames`: the signed `Name` statements, and a digest to send with the next request."""

    names: tuple[Sealed, ...]
    digest: bytes


class CharterIs(Frame, frozen=True):
    """The answer to `GetCharter`: the signed charter's file."""

    charter: bytes


class TimeIs(Frame, frozen=True):
    """The answer to `GetTime`."""

    at: float
    """Unix seconds on the answering peer's clock."""


class Status(Frame, frozen=True, forbid_unknown_fields=False):
    """The answer to `GetStatus`: how far a peer claims to be in the run."""

    head: int
    """The last committed round."""
    head_digest: bytes
    """The digest of that round's record, which is empty for round 0."""
    attempt: int
    """The peer's current attempt at the round after `head`."""
    phase: str
    term: int = 0
    """The number of the founders' restart that is in force."""
    due_in_s: float | None = None
    """Seconds until the updates of the open round are due, if the charter counts seconds and the peer knows."""
    promised_attempt: int = 0
    """The attempt that the peer promised before it was restarted, as long as it has not entered one again."""


class Waiting(Frame, frozen=True):
    """A keep-alive from a leader that is still collecting joins, reducing or counting votes.

    The source of a download sends it too, with zeros, while the next piece waits for its turn on the uplink.
    """

    joined: int
    expected: int


class RosterClosed(Frame, frozen=True):
    """Delivers the leader's signed `Roster`, after which the all-reduce begins."""

    roster: Sealed


class Propose(Frame, frozen=True):
    """Delivers the leader's signed `Proposal`, with the encoded value that followers should vote on."""

    proposal: Sealed
    value: bytes
    justification: tuple[Sealed, ...] = ()
    """In a run that tolerates faults, a quorum's endorsements of this value from an earlier attempt, if it has any."""


class CastEndorsement(Frame, frozen=True):
    """Delivers a signed `Endorsement` to the leader."""

    endorsement: Sealed


class EndorsementsAre(Frame, frozen=True):
    """Delivers a quorum's endorsements of the leader's proposal, on which a voter may vote for it."""

    endorsements: tuple[Sealed, ...]


class NeedRecords(Frame, frozen=True):
    """The answer of a witness (a voter without a model) that it first needs the records from round `first` on.

    They are sent with `PushRecord`.
    """

    first: int


class CastVote(Frame, frozen=True):
    """Delivers a signed `Vote` to the leader."""

    vote: Sealed


class AskQuality(Frame, frozen=True):
    """A leader's request that its followers score the state that follows from the means with these digests.

    Each follower sends `CastQuality` or `NoQuality` to the leader and to every voting peer.
    """

    chunk_digests: tuple[bytes, ...]
    candidate: bytes
    """The digest of that state."""


class PromiseIs(Frame, frozen=True):
    """A witness's answer to `Prepare`: its signed `Promise`."""

    promise: Sealed


class Committed(Frame, frozen=True):
    """Delivers the round's commit record from the leader to a follower."""

    record: bytes


class PassedIs(Frame, frozen=True):
    """The answer to `GetPassed`: the encoded frame."""

    data: bytes


class Part(Frame, frozen=True):
    """One chunk of one peer's encoded update, which is masked if the charter has secure sums.

    A peer that withholds its update asks for results with `GetReduced` instead.
    """

    chunk: int
    data: memoryview
    sent: Sealed | None = None
    """The sender's signed `PartSent`, under `reduce.verified`."""


class Sum(Frame, frozen=True):
    """One group's encoded mean of a chunk, which the group's owner sends on to the next level of the all-reduce.

    There it counts with the total weight of its `contributors`, a bitmap over the roster.
    """

    chunk: int
    contributors: bytes
    data: memoryview
    length: float = 0.0
    """The mean norm of the group's updates, if the charter has guards."""
    made: Sealed | None = None
    """The owner's signed `MeanMade`. Secure sums have one only under `reduce.verified`."""
    products: bytes = b""
    """The same as `ChunkResult.products`."""


class ChunkResult(Frame, frozen=True):
    """The final, encoded mean of a chunk. Bit i of `contributors` is set if it includes participant i's update."""

    chunk: int
    contributors: bytes
    data: memoryview
    made: Sealed | None = None
    """The owner's signed `MeanMade`, as for a `Sum`. It is left out if the result was requested by digest."""
    products: bytes = b""
    """The figures with which receivers check the mean's direction, under `aggregation.checked`.

    There are two little-endian float32 for each contributor: the factor by which the guards scaled its update, and the
    update's inner product with this mean, divided by the mean's squared norm. If the update arrived within a group's
    sum, both figures describe that sum, and the factor is negated.
    """


class KeptIs(Frame, frozen=True):
    """Delivers an owner's signed receipt (`PartsKept`) to the peer that sent it the masked parts."""

    receipt: Sealed


class PartsReport(Frame, frozen=True):
    """Tells the coordinator of a masking group what its sender has received, and whom it has lost."""

    group: bytes
    missing: tuple[int, ...]
    """The roster indices of the peers that the sender knows to be declared missing."""
    lost: tuple[int, ...]
    """Those that the sender has itself given up on."""
    has_all_parts: bool
    """Whether the sender has the parts of all who are not missing, for all the chunks that it now owns."""


class PeersMissing(Frame, frozen=True):
    """Tells a masking group which of its peers have dropped out, according to its coordinator."""

    group: bytes
    missing: tuple[int, ...]
    is_final: bool
    """Whether the owners have all other parts, so that the remaining contributors can sign this list."""


class AllKeptIs(Frame, frozen=True):
    """Delivers a peer's signed `AllKept`, either from its author or passed on by another peer."""

    statement: Sealed


class SelfMaskIs(Frame, frozen=True):
    """Delivers a peer's signed `SelfMask`, either from its author or passed on to peers that sum the same parts."""

    statement: Sealed


class RecordIs(Frame, frozen=True):
    """One commit record, in answer to `GetRecords` or from a witness that is already past the round."""

    record: bytes


class Observed(Frame, frozen=True, forbid_unknown_fields=False):
    """The answer to `Observe`: the peer's signed `Summary` (a bootstrap node has none) and its newest round."""

    summary: Sealed | None
    head: int
    release: str = ""
    """The release of the author's node; empty for the first release, which does not name itself."""
    is_resting: bool = False
    """Whether the run rests after its planned tokens, with no decision waiting for a record. Before 0.12, never."""


class ObservedRecord(Frame, frozen=True):
    """A commit record for an observer."""

    record: bytes


class RelayFrom(Frame, frozen=True):
    """A relay's notice on a parked stream that `peer` is now at the other end. It has yet to prove its identity."""

    peer: PeerId


class RelayData(Frame, frozen=True):
    """Encrypted data from one end of a relayed stream to the other; the relay cannot read it."""

    data: memoryview


class RelayKey(Frame, frozen=True):
    """The signed handshake of a relayed stream: the author opens or answers a stream with `peer`, under a fresh key."""

    run_id: str
    peer: PeerId
    key: bytes
    """The author's X25519 public key for this stream."""
    answers: bytes
    """The opening peer's key, which is empty in the opening peer's own statement."""
    punches: bool
    """Whether the stream serves only to arrange a direct connection (`swarm.net.nat.punch`)."""


class RestartsAre(Frame, frozen=True):
    """The founders' restarts, ordered by term. Each one can be verified from the charter alone."""

    documents: tuple[bytes, ...]


class Restorable(Frame, frozen=True):
    """A past state that the peer has checked against its record, and can restore."""

    round: int
    record: bytes
    """Digest of that round's record; empty for round 0."""
    age_s: float | None
    """The seconds since the peer wrote that round to its disk, or None if that is unknown."""


class DocumentsAre(Frame, frozen=True):
    """A node's log of governance documents, followed by its requests. Releases before 0.12 send them in any order.

    In answer to a join, these are instead the documents that the leader has chosen for its attempt.
    """

    documents: tuple[bytes, ...]
    heads: tuple[Sealed, ...] = ()
    """The members' signed `LogHead` statements, which certify the log."""


class StateIs(Frame, frozen=True):
    """The Merkle leaves of a state, to be checked against the digest in its commit record."""

    leaves: tuple[bytes, ...]


class StateChunk(Frame, frozen=True):
    """One piece of a state, to be checked against the Merkle leaf with the same index."""

    index: int
    data: bytes


class CorpusIs(Frame, frozen=True):
    """A corpus's encoded list of files, to be checked against the digest in the charter (`swarm.corpora.contents`)."""

    contents: bytes


class FilesWanted(Frame, frozen=True):
    """The files that the receiver of an uploaded corpus still lacks, by their indices in its list of files."""

    files: tuple[int, ...]


class CorpusFileIs(Frame, frozen=True):
    """The concatenated digests of a file's pieces, to be checked against the corpus's list of files."""

    digests: bytes


class CorpusPiece(Frame, frozen=True):
    """One piece of a corpus's file, or one sequence of a spot check."""

    index: int
    data: bytes


class Load(Frame, frozen=True):
    """Filler bytes for measuring a link. The other end sends `wanted` bytes back."""

    data: memoryview
    wanted: int


class PassportIs(Frame, frozen=True):
    """The passport that a member has signed for the asking peer."""

    passport: bytes


class PassportTaken(Frame, frozen=True):
    """The answer to a `GivePassport` with a valid passport."""

    waits: bool
    """Whether the passport was kept: its peer has asked here recently, or is a volunteer that will be sent it."""


LeaderFrame = (
    Waiting
    | RosterClosed
    | AskQuality
    | Propose
    | EndorsementsAre
    | Committed
    | FetchFrom
    | RestartsAre
    | DocumentsAre
    | Refusal
)
"""Every frame that a leader may send to a follower that has joined it."""
