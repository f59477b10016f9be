"""The answers of the policy gate: a `Permit`, without which no message (frame) leaves the machine, or a `Denied`.

This module also defines the kinds of frames that a permit can cover, and how a `Decision` is written to the ledger.
"""

from dataclasses import InitVar, dataclass
from enum import StrEnum
from typing import Literal

from swarm.sovereignty.reasons import Reason

DIGEST_CHARACTERS = 32
"""The number of hex digits of a state digest that a decision includes. A policy's digest is written in full."""
SANDBOX_ENTRY = "sandbox/"
"""The prefix of the ledger entry that records the trainer's isolation level."""
SHARDS_PERMIT = "/shards"
"""The suffix of the id of a permit for text. Older `corpus` entries lack it, and may have been model files."""
_EMPTY_FIELD = "-"
_DECISION_FIELDS = 6


class Kind(StrEnum):
    """Kinds of frames, as the ledger names them."""

    HELLO = "hello"
    REQUEST = "request"
    CONTROL = "control"
    """Joins, rosters, proposals and status, and the megabytes of filler with which a starting peer tests its link."""
    VOTE = "vote"
    VERDICT = "verdict"
    """This peer's own vote on the model that a round proposes, which it has scored on held-out data."""
    ANNOUNCE = "announce"
    """This peer's entry in the DHT: passport, addresses and progress."""
    CHARTER = "charter"
    RECORD = "record"
    STATE = "state"
    """The Shared Base and the outer optimizer's state, for peers that catch up."""
    EVIDENCE = "evidence"
    """Signed heads of the ledger, and receipts for frames."""
    RELAYED = "relayed"
    """Encrypted frames of a relayed stream, from one of its ends or passed on for other peers."""
    OBSERVED = "observed"
    """Records and this peer's own figures, for an observer."""
    FIGURES = "figures"
    """This peer's own figures, for a metrics service outside the run that its policy names."""
    SCORES = "scores"
    """Signed scores for the members' scoreboard, this peer's own among them."""
    PASSED_SCORES = "passed-scores"
    """The same without any score of this peer: it only passes on what other peers have shared."""
    CORPUS = "corpus"
    """Open text of a corpus that the charter names: the only data that travels."""
    MODEL_FILES = "model-files"
    """Files that travel like a corpus and hold no text: tokenizer, frozen weights, manifests and lists of files."""
    MASK = "mask"
    """A self-mask of a secure sum, this peer's own or a forwarded one. It reveals the sum, but no single update."""
    AUDITED = "audited"
    """A few chunks of other peers' updates from the run's open text, sent to the checker of a spot check."""
    FORWARDED = "forwarded"
    """The updates and sums that went into a few of this peer's means, its own among them, for a voter to recompute."""
    SUM = "sum"
    """A group's sum of one chunk, for the owner one level up, who may be abroad."""
    RESULT = "result"
    """One chunk's mean over the whole round."""
    UPDATE = "update"
    """Chunks of this peer's own update, for their owners."""
    DECISION = "decision"
    """Not a frame, but a decision of the gate, or the policy that applies from this entry onwards."""


PROTOCOL_KINDS = frozenset(Kind) - {
    Kind.AUDITED,
    Kind.FORWARDED,
    Kind.RESULT,
    Kind.SUM,
    Kind.UPDATE,
    Kind.VERDICT,
    Kind.OBSERVED,
    Kind.FIGURES,
    Kind.SCORES,
    Kind.PASSED_SCORES,
    Kind.CORPUS,
    Kind.MODEL_FILES,
    Kind.DECISION,
}
"""The kinds that carry no data, single update or not yet committed sum, and may therefore go to any participant."""


@dataclass(frozen=True, eq=False)
class Permit:
    """An immutable permission to send certain kinds of frames to certain peers. Only `Gate` can create one."""

    token: InitVar[object]
    """A private object that shows the caller to be the gate, so that no other code creates a permit by mistake."""
    id: str
    """The text by which the ledger entries of the permitted frames refer to this permit."""
    kinds: frozenset[Kind]
    peers: frozenset[str] | None
    """The recipients' peer ids, or the address of a service outside the run. None means every admitted peer."""
    region: str = ""
    """The region that the frames must not leave, even through a relay. It is empty if they may cross borders."""

    def __post_init__(self, token: object) -> None:
        if token is not _GATE_TOKEN:
            raise TypeError("a Permit is made by swarm.sovereignty.gate.Gate and nowhere else")

    def covers(self, kind: Kind, peer: str) -> bool:
        """Return whether a frame of this kind may go to `peer`."""
        return kind in self.kinds and (self.peers is None or peer in self.peers)


_GATE_TOKEN = object()


@dataclass(frozen=True)
class Decision:
    """One decision of the gate, in the form that the ledger records.

    Every decision on an update becomes a ledger entry of kind `decision`, with the recipient "gate" and no bytes. So
    does every denied aggregate. A permitted aggregate gets no such entry, because its frames name their permit, and its
    policy is the one in the newest `policy` entry before them. The permit field of a `decision` entry looks like this:

        permit/update/7/allowed/<policy>/<basis>          the update of round 7, made for the base and attempt <basis>
        denied/update/7/purpose_mismatch/<policy>/<basis>
        permit/verdict/7/verdict_only/<policy>/-          a quality vote of one bit, without the loss
        permit/figures/0/allowed/<policy>/-               figures for an outside metrics service, once per start
        permit/scores/7/allowed/<policy>/-                scores up to round 7, for the members' scoreboard
        policy/<policy>                                   this policy applies from here onwards (`sessions.py`)
        sandbox/system-call-filter                        the trainer has this isolation level from here onwards
        gap/<numbers>                                     earlier entries are lost, as after a restore (`gaps.py`)
    """

    verdict: Literal["permit", "denied"]
    subject: str
    """What the decision is about: `update`, `aggregate`, `verdict`, `figures` or `scores`."""
    round: int
    code: Reason
    policy: str
    """The SHA-256 of the active policy in hex, or empty if there is none."""
    basis: str = ""
    """The base and the attempt that an update was made for (`basis_of`)."""
    reason: str = ""
    """An explanation for people, which is not part of `line`."""

    @property
    def line(self) -> str:
        """The decision as it is written in the permit field of its ledger entry."""
        fields = (self.verdict, self.subject, str(self.round), self.code.value, self.policy, self.basis)
        return "/".join(field or _EMPTY_FIELD for field in fields)


def read_decision(line: str) -> Decision | None:
    """Parse the permit field of a ledger entry as a decision, or return None if it is something else."""
    fields = ["" if field == _EMPTY_FIELD else field for field in line.split("/")]
    if len(fields) != _DECISION_FIELDS:
        return None

    verdict, subject, round_text, code, policy, basis = fields
    if verdict not in ("permit", "denied"):
        return None
    if not round_text.isdecimal() or code not in tuple(Reason):
        return None
    return Decision(verdict, subject, int(round_text), Reason(code), policy, basis)


def basis_of(state_digest: bytes, term: int, attempt: int) -> str:
    """Return an update's *basis*, which identifies the state before its round and the attempt that it went into.

    The round number alone would be ambiguous. If the founders roll a round back, the next round with the same number
    has a higher term, and therefore another basis.
    """
    return f"{state_digest.hex()[:DIGEST_CHARACTERS]}@{term}.{attempt}"


def term_of(basis: str) -> int:
    """Return the term in a result of `basis_of`, or 0 if there is none."""
    digits = basis.partition("@")[2].partition(".")[0]
    return int(digits) if digits.isdecimal() else 0


@dataclass(frozen=True)
class Denied:
    """A refusal to let something leave, or to let work on data begin."""

    code: Reason
    """A stable code for programs."""
    reason: str
    """An explanation for people."""
    policy: str = ""
    """The digest of the policy that was applied."""
