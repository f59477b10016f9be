"""Explains each kind of message to a reader who knows neither the protocol nor machine learning."""

from enum import StrEnum
from typing import NamedTuple

from peers.tools.audit.traffic import FILLER, UNCLEAR
from swarm.sovereignty.permit import Kind


class Content(StrEnum):
    """What a kind of message has to do with the training text, from the closest relation to the most distant."""

    TEXT = "text"
    LEARNT = "learnt"
    """Numbers that training has computed from text."""
    STATISTICS = "statistics"
    OTHER = "other"


class KindWords(NamedTuple):
    name: str
    meaning: str
    content: Content


_UPDATE = "The changes that training on this machine's text made to the model's numbers."
_MASKED_UPDATE = KindWords(
    "masked model updates",
    f"{_UPDATE} Random masks hide them from the recipient, and cancel only in a sum of at least three members.",
    Content.LEARNT,
)
_READABLE_UPDATE = KindWords(
    "model updates",
    f"{_UPDATE} This run does not mask them, so a recipient can read its part, and may infer some of the text.",
    Content.LEARNT,
)
_TEXT = {
    Kind.CORPUS: ("open text", "Text that the run's charter names as open, and that its peers pass on to each other."),
    UNCLEAR: ("open text or model files", "These entries do not tell the two apart, as before release 0.10."),
}
_LEARNT = {
    Kind.UPDATE: ("model updates", f"{_UPDATE} Without the run's charter, it is unknown whether they were masked."),
    Kind.SUM: ("partial sums", "The updates of several machines, added up on the way to a round's average."),
    Kind.RESULT: (
        "averages",
        "Parts of the average of a round's updates, this machine's included, from which peers compute the new model.",
    ),
    Kind.FORWARDED: (
        "samples for checking",
        "Parts of updates, this machine's among them, for a peer that checks an average. Masked ones stay masked.",
    ),
    Kind.STATE: (
        "the shared model",
        "The model that all have trained together, for a peer that needs a copy. A few hundred bytes only describe it.",
    ),
    Kind.AUDITED: (
        "spot checks",
        "Parts of other peers' updates from the run's open text, sent for checking.",
    ),
}
_STATISTICS = {
    Kind.VERDICT: ("quality votes", "Whether a new model does worse on text that this machine keeps out of training."),
    Kind.OBSERVED: ("status reports", "Records of rounds, speed and traffic, and the loss if the policy allows that."),
    Kind.SCORES: (
        "scores",
        "How well the shared model does on text that this machine keeps out of training, with the text's language, as "
        "far as the policy allows. The recipients pass them on to all members.",
    ),
    Kind.FIGURES: ("metrics", "This machine's speed and progress, for a service that its data policy names."),
}
_OTHER = {
    FILLER: (
        "link test filler",
        'Zeros that measure the speed of the connection when a peer starts. The ledger lists them under "control", '
        "and their recorded digests show that they were zeros.",
    ),
    Kind.CONTROL: (
        "coordination",
        "Who takes part in a round, with amounts of text, speeds and any scores that the policy allows. Zeros that "
        "test a connection count here too, unless they are listed as filler.",
    ),
    Kind.PASSED_SCORES: ("other machines' scores", "Scores that other machines have shared, and none of this one's."),
    Kind.MASK: ("mask keys", "Keys that unmask a completed sum of at least three members, but no single update."),
    Kind.HELLO: ("introductions", "This machine's passport, which names its member and country."),
    Kind.REQUEST: ("requests", "Questions to other machines, such as for the time or the newest round."),
    Kind.VOTE: ("votes", "Signatures that agree on the result of a round."),
    Kind.RECORD: ("records of rounds", "Signed lists of who took part in a round, with the digest of its result."),
    Kind.CHARTER: ("rules and proposals", "The run's charter, its amendments, and proposals to change it."),
    Kind.EVIDENCE: ("ledger proofs", "Signed digests of this ledger, and receipts for messages that have arrived."),
    Kind.ANNOUNCE: ("announcements", "This machine's network address, passport and progress."),
    Kind.MODEL_FILES: ("model files", "The tokenizer and other files with which the run began."),
    Kind.RELAYED: (
        "relayed traffic",
        "Encrypted messages that a relay passes on and cannot read. This machine's own are also listed under their "
        "final recipient.",
    ),
}
_WORDS_BY_CONTENT = {
    Content.TEXT: _TEXT,
    Content.LEARNT: _LEARNT,
    Content.STATISTICS: _STATISTICS,
    Content.OTHER: _OTHER,
}
_WORDS: dict[str, KindWords] = {
    kind: KindWords(name, meaning, content)
    for content, words in _WORDS_BY_CONTENT.items()
    for kind, (name, meaning) in words.items()
}


def describe_kind(kind: str, *, is_masked: bool | None) -> KindWords:
    """Return the words for a kind of message. `is_masked` says whether the run masks updates, if that is known."""
    if kind == Kind.UPDATE and is_masked is not None:
        return _MASKED_UPDATE if is_masked else _READABLE_UPDATE
    return _WORDS[kind]
