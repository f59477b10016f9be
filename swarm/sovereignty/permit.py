"""The gate's answers: a permit, without which no frame leaves a machine, or a denial; and its line in the ledger."""

from dataclasses import InitVar, dataclass
from enum import StrEnum
from typing import Literal

from swarm.sovereignty.reasons import Reason

DIGEST_CHARACTERS = 32
"""Hex digits that are written of a state digest; a policy's digest is written in full."""
SANDBOX_ENTRY = "sandbox/"
SHARDS_PERMIT = "/shards"
"""Ends the id of a permit for text. Older `corpus` entries lack it, and may be model files."""
_NONE = "-"


class Kind(StrEnum):
    """Kinds of frames, as the ledger names them."""

    HELLO = "hello"
    REQUEST = "request"
    CONTROL = "control"
    """Joins, rosters, proposals and status."""
    VOTE = "vote"
    VERDICT = "verdict"
    """This peer's own vote on a candidate base, which it has scored on held-out data."""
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
    CORPUS = "corpus"
    """Open text of a corpus that the charter names: the only data that travels."""
    MODEL_FILES = "model-files"
    """Files that travel like a corpus and hold no text: tokenizer, frozen weights, manifests and lists of files."""
    MASK = "mask"
    """A self-mask of a secure sum, this peer's own or one passed on. It opens the sum, and no single part."""
    AUDITED = "audited"
    """A few chunks of updates that other peers have made from the run's open text, on their way to an auditor."""
    SUM = "sum"
    """A group's sum of one chunk, for the owner one level up, who may be abroad."""
    RESULT = "result"
    """One chunk's mean over the whole round."""
    UPDATE = "update"
    """Chunks of this peer's own update, for their owners."""
    DECISION = "decision"
    """No frame: a decision of the gate, or the policy that is in force from here on."""


PROTOCOL_KINDS = frozenset(Kind) - {
    Kind.AUDITED,
    Kind.RESULT,
    Kind.SUM,
    Kind.UPDATE,
    Kind.VERDICT,
    Kind.OBSERVED,
    Kind.FIGURES,
    Kind.CORPUS,
    Kind.MODEL_FILES,
    Kind.DECISION,
}
"""Kinds that carry no data, no single update and no fresh aggregate, and go to peers that take part."""


@dataclass(frozen=True, eq=False)
class Permit:
    """Permission to send frames of some kinds to some peers. Only `Gate` makes one, and it never changes."""

    token: InitVar[object]
    id: str
    kinds: frozenset[Kind]
    peers: frozenset[str] | None
    """Peer ids, or the one address of a service outside the run; None for every admitted peer."""
    region: str = ""
    """The region that the frames must not leave, relays included; empty if they may cross borders."""

    def __post_init__(self, token: object) -> None:
        if token is not _GATE_TOKEN:
            raise TypeError("a Permit is made by swarm.sovereignty.gate.Gate and nowhere else")

    def covers(self, kind: Kind, peer: str) -> bool:
        """Whether a frame of `kind` may go to `peer`."""
        return kind in self.kinds and (self.peers is None or peer in self.peers)


_GATE_TOKEN = object()


@dataclass(frozen=True)
class Decision:
    """One verdict of the gate.

    Every decision on an update is an entry of the ledger (kind `decision`, to "gate", no bytes), and so is every denied
    aggregate. Permitted aggregates have no such entry: their frames name the permit. The policy for them is the one in
    the newest `policy` entry before them.

        permit/update/7/allowed/<policy>/<basis>          round 7; the basis is the base and the attempt it was made for
        denied/update/7/purpose_mismatch/<policy>/<basis>
        permit/verdict/7/verdict_only/<policy>/-          a vote on a candidate base: one bit, and no loss
        permit/figures/0/allowed/<policy>/-               to a metrics service outside the run, once a start
        policy/<policy>                                   from here on this policy is in force (`trained.py`)
        sandbox/system-call-filter                        from here on the trainer has this level of isolation
    """

    verdict: Literal["permit", "denied"]
    subject: str
    """`update`, `aggregate`, `verdict` or `figures`."""
    round: int
    code: Reason
    policy: str
    """Hex SHA-256 of the policy in force; empty where there is none."""
    basis: str = ""
    """The base and the attempt that an update was made for (`basis_of`)."""
    reason: str = ""
    """A sentence for people; no part of the line."""

    @property
    def line(self) -> str:
        """The decision as the ledger writes it."""
        fields = (self.verdict, self.subject, str(self.round), self.code.value, self.policy, self.basis)
        return "/".join(field or _NONE for field in fields)


def read_decision(line: str) -> Decision | None:
    """The decision in a ledger entry's permit field; None if it is something else."""
    parts = line.split("/")
    if len(parts) != 6 or not parts[2].isdecimal() or parts[3] not in tuple(Reason):
        return None
    verdict, subject, round_text, code, policy, basis = ("" if part == _NONE else part for part in parts)
    if verdict not in ("permit", "denied"):
        return None
    return Decision(verdict, subject, int(round_text), Reason(code), policy, basis)


def basis_of(state_digest: bytes, term: int, attempt: int) -> str:
    """The state before a round (the first half of its digest), and the attempt whose roster an update went into.

    If founders take a round back, the next round of the same number has a higher term, and so another basis.
    """
    return f"{state_digest.hex()[:DIGEST_CHARACTERS]}@{term}.{attempt}"


@dataclass(frozen=True)
class Denied:
    """A refusal. `code` is stable, `reason` is for people, `policy` is the digest of the policy that was followed."""

    code: Reason
    reason: str
    policy: str = ""
