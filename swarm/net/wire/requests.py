"""Defines the messages (frames) that begin a stream: `Hello`, and then one request.

Each request's docstring lists its answers, which `answers.py` defines. A *stranger* is a caller without a passport. A
*witness* is a voter that keeps no model. A *value* is the outcome of a round that voters are asked to accept. A
*restart* is a document with which the founders appoint new voters, and restarts are numbered by their *term*.
"""

from swarm.identity.peer_id import PeerId
from swarm.net.wire.frame import Frame, Sealed
from swarm.net.wire.governance import AnswerInvitation, ShareProposals
from swarm.net.wire.scores import GetScores
from swarm.net.wire.servers import GetAddresses, GetFinish, TellFinish
from swarm.net.wire.spot_checks import GetClaim, GetCosines, OpenAudit
from swarm.net.wire.statements import Ballot
from swarm.net.wire.verification import Accuse, GetEvidence, GetInputs, GetOwnerStatements
from swarm.sovereignty.signed import Signed


class Hello(Frame, frozen=True):
    """The first frame of every stream, which says who is calling. A stranger leaves both fields empty."""

    run_id: str
    passport: bytes


class GetCharter(Frame, frozen=True):
    """Asks for the run's charter. The answer is `CharterIs`. Strangers may ask."""


class GetTime(Frame, frozen=True):
    """Asks for the time on the other end's clock. The answer is `TimeIs`. Strangers may ask."""


class GetStatus(Frame, frozen=True):
    """Asks how far the other end is in the run. The answer is `Status`.

    In a run that tolerates faults, a voter also says how far it is itself, because the other end may be unable to ask.
    """

    round: int = 0
    term: int = 0
    attempt: int = 0


class JoinRound(Frame, frozen=True):
    """Asks a leader for a place in its roster. The answer is any number of `Waiting`, then another `LeaderFrame`."""

    join: Sealed
    refused: tuple[Sealed, ...] = ()
    """The signed `MeanMade` statements of means that were rejected as faulty.

    A peer repeats them until a commit record bars the owners that signed them. Under `reduce.verified`, they include
    the means that it has found forged, or whose inputs were not shown to it.
    """


class OpenReduce(Frame, frozen=True):
    """Opens the all-reduce's stream to an owner of chunks.

    The sender continues with `Part`, `Sum` and `GetReduced` frames. The owner answers with one `ChunkResult` for each
    chunk, in any order.
    """

    round: int
    ballot: Ballot


class GetResults(Frame, frozen=True):
    """Asks for the means of some chunks of a value. Each chunk is answered in order, by `ChunkResult` or `Missing`."""

    round: int
    value_digest: bytes
    chunks: tuple[int, ...]


class GetReduced(Frame, frozen=True):
    """Asks for the means that an attempt has produced so far for some chunks. It is answered like `GetResults`."""

    round: int
    ballot: Ballot
    chunks: tuple[int, ...]


class GetRecords(Frame, frozen=True):
    """Asks for commit records from round `first` on. The answer is one `RecordIs` for each round, then `Missing`."""

    first: int
    count: int = 0
    """The size of a batch of old records, which share the uplink like a download, or 0 to ask for the newest ones."""
    may_refer: bool = False
    """Whether a peer whose head is round `first` may answer with just a `FetchFrom` instead."""


class FetchFrom(Frame, frozen=True):
    """A placeholder for a long frame, which the receiver should fetch from `holders` with `GetPassed`.

    When it is sent as a request, it stands for a commit record and gets no answer.
    """

    round: int
    digest: bytes
    """The BLAKE3 digest of the encoded frame."""
    size: int
    holders: tuple[PeerId, ...]
    wait_s: float
    """How long to wait for one holder before also asking the next."""


class GetPassed(Frame, frozen=True):
    """Asks for the frame that a `FetchFrom` named. The answer is `PassedIs` once the holder has it, or `Missing`."""

    digest: bytes


class GetState(Frame, frozen=True):
    """Asks for pieces of the state after a round.

    The answer is `StateIs` followed by one `StateChunk` for each wanted index, in order, or else `Missing`.
    """

    round: int
    wanted: tuple[int, ...]
    follows: bool = False
    """Whether the downloader keeps up with new rounds meanwhile, and so does not depend on this round's state.

    If so, the source may answer `Missing` once its head has moved.
    """


class GetCorpus(Frame, frozen=True):
    """Asks for the list of files in the corpus with this digest. The answer is `CorpusIs`, `Missing` or `Refusal`."""

    corpus: str


class GetCorpusPieces(Frame, frozen=True):
    """Asks for pieces of one file of a corpus. `file` is its index in the corpus's list of files.

    The answer is `CorpusFileIs` followed by one `CorpusPiece` for each wanted index, in order, or else `Missing` or
    `Refusal`.
    """

    corpus: str
    file: int
    wanted: tuple[int, ...]


class GiveCorpus(Frame, frozen=True):
    """Offers to upload a corpus to a member's auxiliary peer (`swarm.corpora.uploading`).

    The answer is `Missing` to accept, or `Refusal`. `amendment` is an amendment that names the corpus and has a
    member's signature. It is empty if the charter in force names the corpus already.
    """

    corpus: str
    amendment: bytes


class Prepare(Frame, frozen=True):
    """A leader's request for a witness's promise.

    The answer is `PromiseIs` or `Refusal`. A witness that is at another round answers as it does to `AskVote`.
    """

    round: int
    ballot: Ballot


class AskEndorsement(Frame, frozen=True):
    """A leader's request for a witness's endorsement, backed by the `endorsements` of voters that hold the results.

    The answer is `CastEndorsement` or `Refusal`. A witness that is at another round answers as it does to `AskVote`.
    """

    proposal: Sealed
    value: bytes
    endorsements: tuple[Sealed, ...]
    justification: tuple[Sealed, ...]
    """The same as `Propose.justification`."""


class AskVote(Frame, frozen=True):
    """A leader's request for a witness's vote, backed by the votes of more than half of the roster.

    The answer is `CastVote` or `Refusal`.

    A witness that has not reached this round answers `NeedRecords`, and one that is past it answers `RecordIs`.
    """

    proposal: Sealed
    value: bytes
    votes: tuple[Sealed, ...]
    endorsements: tuple[Sealed, ...] = ()
    """In a run that tolerates faults, a quorum's endorsements of the proposal."""


class CastQuality(Frame, frozen=True):
    """Delivers a participant's `QualityVote` to the leader and to every voting peer. It gets no answer."""

    vote: Sealed


class NoQuality(Frame, frozen=True):
    """Replaces `CastQuality` if a peer cannot score the proposed state, because it lacks the data or the state."""

    round: int
    candidate: bytes
    """Digest of the state that was to be scored."""


class CallToAttempt(Frame, frozen=True):
    """A leader's call to peers that have not joined its attempt yet. It gets no answer: peers that agree join."""

    round: int
    ballot: Ballot
    awaits_steps: bool = False
    """Whether the leader waits for trainers to finish their inner steps. If not, they join without an update."""


class PushRecord(Frame, frozen=True):
    """Tells any peer that a round was committed, by sending it the record. It gets no answer."""

    record: bytes


class PushRestarts(Frame, frozen=True):
    """Sends any peer the founders' restarts that follow the last record, ordered by term. It gets no answer."""

    documents: tuple[bytes, ...]


class ShowHead(Frame, frozen=True):
    """Shows a peer the newest signed hash (head) of the sender's ledger, which that peer keeps as its *notary*.

    It also delivers receipts for the frames that the notary has sent.

    The notary answers with `ProveHead`, and the sender then proves with `HeadProof` that its ledger has only grown.
    """

    head: Signed
    receipts: tuple[Signed, ...]


class GetOwnHead(Frame, frozen=True):
    """Asks a notary for the newest head of the sender's own ledger. The answer is `OwnHeadIs`."""


class GetRestarts(Frame, frozen=True):
    """Asks for the newest restart that the other end knows. The answer is `RestartsAre`."""


class GetRestorable(Frame, frozen=True):
    """Asks which states up to round `until` a peer can restore.

    The answer is one `Restorable` for each state, newest first, and then `Missing`.
    """

    until: int


class OfferRestart(Frame, frozen=True):
    """Offers a founders' rollback to a peer that may have its state, before any other peer sees it.

    The answer is `RestartsAre` with the restart that the peer now follows, or `Missing` if it lacks the state.
    """

    document: bytes


class Observe(Frame, frozen=True):
    """An observer's request for a peer's `Summary` and its records from round `first` on, or no records if that is 0.

    The answer is `Observed`, one `ObservedRecord` for each round and then `Missing`, or else `Refusal`.
    """

    first: int


class GetDocuments(Frame, frozen=True):
    """Asks for the amendments and revocations. The answer is `DocumentsAre`. They are public, so strangers may ask."""


class PushDocuments(Frame, frozen=True):
    """Sends any node governance documents that it may not have yet, as in `DocumentsAre`. It gets no answer."""

    documents: tuple[bytes, ...]
    heads: tuple[Sealed, ...] = ()


class TellName(Frame, frozen=True):
    """Gives the sender's `Name` to a node that stores the run's public names.

    The answer is `NameTaken`, or `Missing` if the node stores no names.
    """

    name: Sealed


class GetNames(Frame, frozen=True):
    """Asks a node for the public names that it stores.

    The answer is `NamesAre`, or `Missing` if the node stores none or they still have the digest `known`.
    """

    known: bytes


class Park(Frame, frozen=True):
    """An undialable peer's request that a relay keep this stream open for whoever asks for that peer.

    Once somebody does, the relay sends `RelayFrom`, and `RelayData` flows in both directions.
    """


class RelayTo(Frame, frozen=True):
    """Asks a relay to join this stream to one that `peer` has parked there.

    The relay answers with `Refusal`, or else `RelayData` flows in both directions.
    """

    peer: PeerId


class ForwardTo(Frame, frozen=True):
    """A proxied peer's request that a relay open a stream to `peer` and join it to this one, as for `RelayTo`."""

    peer: PeerId
    is_bulk: bool
    """Whether the stream will carry bulk data."""


class ForwardFrom(Frame, frozen=True):
    """Begins the stream that a relay opens after `ForwardTo`. The caller `peer` has yet to prove its identity."""

    peer: PeerId


class TryLink(Frame, frozen=True):
    """Asks to measure the link. `Load` frames follow, and each is answered by another. Strangers may ask."""


class AskPassport(Frame, frozen=True):
    """Asks whether a member has left a passport for the waiting caller. The answer is `PassportIs` or `Missing`."""

    proof: bytes = b""
    """Shows that the caller holds the secret of the run's invite (`swarm.net.invite.prove_secret`)."""
    jurisdiction: str = ""
    """The country that a caller with a proof states for its passport, if any."""


class GivePassport(Frame, frozen=True):
    """Leaves a passport for a waiting peer. The answer is `PassportTaken` or `Refusal`. Anyone may deliver it.

    A member's peer may also deliver one for a volunteer (`swarm.node.admissions`).
    """

    passport: bytes


Request = (
    GetCharter
    | GetTime
    | GetStatus
    | JoinRound
    | OpenReduce
    | GetResults
    | GetReduced
    | GetInputs
    | GetOwnerStatements
    | Accuse
    | GetEvidence
    | GetRecords
    | FetchFrom
    | GetPassed
    | GetState
    | GetCorpus
    | GetCorpusPieces
    | GiveCorpus
    | Prepare
    | AskEndorsement
    | AskVote
    | CastQuality
    | NoQuality
    | CallToAttempt
    | PushRecord
    | PushRestarts
    | ShowHead
    | GetOwnHead
    | GetRestarts
    | GetRestorable
    | OfferRestart
    | GetDocuments
    | PushDocuments
    | Observe
    | TellName
    | GetNames
    | GetAddresses
    | TellFinish
    | GetFinish
    | Park
    | RelayTo
    | ForwardTo
    | ForwardFrom
    | TryLink
    | AskPassport
    | GivePassport
    | AnswerInvitation
    | ShareProposals
    | GetScores
    | GetClaim
    | OpenAudit
    | GetCosines
)
"""Every frame that may follow a `Hello`."""
