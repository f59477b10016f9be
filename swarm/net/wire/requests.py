"""The first frames of a stream: `Hello`, and one request. The docstring of each request lists its answers."""

from swarm.identity.peer_id import PeerId
from swarm.net.wire.frame import Frame, Sealed
from swarm.net.wire.governance import AnswerInvitation, ShareProposals
from swarm.net.wire.spot_checks import GetClaim, GetCosines, OpenAudit
from swarm.net.wire.statements import Ballot
from swarm.sovereignty.signed import Signed


class Hello(Frame, frozen=True):
    """First frame of every stream. Strangers leave both fields empty."""

    run_id: str
    passport: bytes


class GetCharter(Frame, frozen=True):
    """Answered by `CharterIs`. A stranger may ask."""


class GetTime(Frame, frozen=True):
    """Answered by `TimeIs`. A stranger may ask."""


class GetStatus(Frame, frozen=True):
    """Answered by `Status`."""


class JoinRound(Frame, frozen=True):
    """Peer to leader. Answered by any number of `Waiting`, then another `LeaderFrame`."""

    join: Sealed
    refused: tuple[Sealed, ...] = ()
    """`MeanMade` of owners whose means were refused, until a record bars them."""


class OpenReduce(Frame, frozen=True):
    """To an owner of chunks. `Part`, `Sum` and `GetReduced` follow. One `ChunkResult` per chunk comes, in any order."""

    round: int
    ballot: Ballot


class GetResults(Frame, frozen=True):
    """Chunks of the value with this digest. Answered by one `ChunkResult` or `Missing` per chunk, in order."""

    round: int
    value_digest: bytes
    chunks: tuple[int, ...]


class GetReduced(Frame, frozen=True):
    """Asks for the results that one attempt has so far, by chunk. Answered like `GetResults`."""

    round: int
    ballot: Ballot
    chunks: tuple[int, ...]


class GetRecords(Frame, frozen=True):
    """Answered by one `RecordIs` per round from `first` on, then `Missing`."""

    first: int
    count: int = 0
    """The size of a batch of old records, which shares the uplink like a download; 0 for the newest records."""
    may_refer: bool = False
    """A peer whose head is round `first` may answer `FetchFrom`, and nothing more."""


class FetchFrom(Frame, frozen=True):
    """Stands for a long frame, which `holders` pass on. As a request it stands for a record, and is not answered."""

    round: int
    digest: bytes
    """BLAKE3 of the encoded frame."""
    size: int
    holders: tuple[PeerId, ...]
    wait_s: float
    """After so many seconds without the frame, the next holder is asked as well."""


class GetPassed(Frame, frozen=True):
    """The bytes with this digest. Answered by `PassedIs` as soon as the other end has them, or by `Missing`."""

    digest: bytes


class GetState(Frame, frozen=True):
    """Answered by `StateIs`, then `StateChunk` for each wanted index in order, or by `Missing`."""

    round: int
    wanted: tuple[int, ...]
    follows: bool = False
    """The donor need not hold this state: it may answer `Missing` once its head has moved."""


class GetCorpus(Frame, frozen=True):
    """Contents of the corpus with this digest. Answered by `CorpusIs`, `Missing` or `Refusal`."""

    corpus: str


class GetCorpusPieces(Frame, frozen=True):
    """Pieces of one file. Answered by `CorpusFileIs`, then a `CorpusPiece` for each wanted index in order.

    `Missing` or `Refusal` may come instead of `CorpusFileIs`. `file` is the file's place in the corpus's contents.
    """

    corpus: str
    file: int
    wanted: tuple[int, ...]


class GiveCorpus(Frame, frozen=True):
    """To a member's auxiliary peer. Answered by `Missing` or `Refusal`; `swarm.corpora.uploading` has the rest.

    `amendment` names the corpus and has a member's signature. It is empty if the charter in force names the corpus.
    """

    corpus: str
    amendment: bytes


class Prepare(Frame, frozen=True):
    """Leader to witness. Answered by `PromiseIs` or `Refusal`, or as `AskVote` by a witness at another round."""

    round: int
    ballot: Ballot


class AskVote(Frame, frozen=True):
    """Leader to witness, with the votes of more than half of the roster. Answered by `CastVote` or `Refusal`.

    A witness that has not reached this round answers `NeedRecords`. A witness past this round answers `RecordIs`.
    """

    proposal: Sealed
    value: bytes
    votes: tuple[Sealed, ...]


class CastQuality(Frame, frozen=True):
    """Any peer in a roster to its leader, and to every elector: a `QualityVote`. Not answered."""

    vote: Sealed


class NoQuality(Frame, frozen=True):
    """In place of `CastQuality`, from a peer that cannot score a candidate: it lacks the data or the candidate."""

    round: int
    candidate: bytes
    """Digest of the state that was to be scored."""


class CallToAttempt(Frame, frozen=True):
    """Leader of an attempt to peers that are not in it yet. Not answered: peers that agree join."""

    round: int
    ballot: Ballot
    awaits_steps: bool = False
    """Whether the leader waits for trainers to finish their inner steps. Otherwise they come without an update."""


class PushRecord(Frame, frozen=True):
    """Any peer to any peer: this round is committed. Not answered."""

    record: bytes


class PushRestarts(Frame, frozen=True):
    """Any peer to any peer: the founders' restarts that follow the last record, by term. Not answered."""

    documents: tuple[bytes, ...]


class ShowHead(Frame, frozen=True):
    """A peer's newest tree head, and its receipts for what the other end has sent it (swarm.node.reporting.evidence).

    Answered by `ProveHead`; then the asking peer sends `HeadProof`.
    """

    head: Signed
    receipts: tuple[Signed, ...]


class GetRestarts(Frame, frozen=True):
    """Answered by `RestartsAre`, for the newest restart that the other end knows."""


class GetRestorable(Frame, frozen=True):
    """Answered by one `Restorable` per state up to `until`, newest first, then `Missing`."""

    until: int


class OfferRestart(Frame, frozen=True):
    """A founders' rollback, to its voter first (swarm.node.rollbacks).

    Answered by `RestartsAre` with the restart that the voter follows now, or by `Missing` if it lacks the state.
    """

    document: bytes


class Observe(Frame, frozen=True):
    """An observer asks for this peer's `Summary`, and for records from round `first` on.

    Answered by `Observed`, one `ObservedRecord` per round, then `Missing`; or by `Refusal`. 0 asks for no records.
    """

    first: int


class GetDocuments(Frame, frozen=True):
    """Answered by `DocumentsAre`. A stranger may ask: amendments and revocations are as public as the charter."""


class PushDocuments(Frame, frozen=True):
    """Any peer to any peer: amendments and revocations that may be new there. Not answered."""

    documents: tuple[bytes, ...]


class TellName(Frame, frozen=True):
    """A peer's own `Name`, for a keeper. Answered by `NameTaken`, or by `Missing` from a node that keeps none."""

    name: Sealed


class GetNames(Frame, frozen=True):
    """Answered by `NamesAre`; by `Missing` if the keeper's names still have the digest `known`, or it keeps none."""

    known: bytes


class Park(Frame, frozen=True):
    """From an undialable peer: keep this stream for peers that ask for me. `RelayFrom` comes, then `RelayData`."""


class RelayTo(Frame, frozen=True):
    """To a relay: join this stream to one that `peer` has parked. `RelayData` both ways, or `Refusal`."""

    peer: PeerId


class ForwardTo(Frame, frozen=True):
    """From a peer behind a proxy: open a stream to `peer`, and join it to this one. Answered like `RelayTo`."""

    peer: PeerId
    is_bulk: bool
    """Whether many bytes follow."""


class ForwardFrom(Frame, frozen=True):
    """From a relay that was asked by `ForwardTo`: `peer` is at the other end, and has yet to prove that."""

    peer: PeerId


class TryLink(Frame, frozen=True):
    """Asks to measure the link. `Load` frames follow, each answered by another one. A stranger may ask."""


class AskPassport(Frame, frozen=True):
    """From a peer that waits until a member admits it. Answered by `PassportIs` or `Missing`."""


class GivePassport(Frame, frozen=True):
    """A member's passport for a waiting peer. Answered by `PassportTaken` or `Refusal`. Any sender may bring it."""

    passport: bytes


Request = (
    GetCharter
    | GetTime
    | GetStatus
    | JoinRound
    | OpenReduce
    | GetResults
    | GetReduced
    | GetRecords
    | FetchFrom
    | GetPassed
    | GetState
    | GetCorpus
    | GetCorpusPieces
    | GiveCorpus
    | Prepare
    | AskVote
    | CastQuality
    | NoQuality
    | CallToAttempt
    | PushRecord
    | PushRestarts
    | ShowHead
    | GetRestarts
    | GetRestorable
    | OfferRestart
    | GetDocuments
    | PushDocuments
    | Observe
    | TellName
    | GetNames
    | Park
    | RelayTo
    | ForwardTo
    | ForwardFrom
    | TryLink
    | AskPassport
    | GivePassport
    | AnswerInvitation
    | ShareProposals
    | GetClaim
    | OpenAudit
    | GetCosines
)
