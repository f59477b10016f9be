"""Defines the files in STATE/governance: one for each document, and `log`, which has their order."""

import msgspec

from swarm.charter.amendment import SignedAmendment
from swarm.charter.epochs import Rules, SignedDocument, decode, digest_of
from swarm.charter.key_change import SignedKeyChange, describe_key_change
from swarm.charter.wording import describe_revocation
from swarm.compat.lost_decisions import FormerLog
from swarm.errors import StateError
from swarm.net import wire

_DIGEST_DIGITS_IN_NAME = 16
# The kinds of document that a member issues alone, as events and file names spell them.
KEY_CHANGE = "key change"
WITHDRAWAL = "withdrawal"


class StoredLog(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the file STATE/governance/log."""

    version: int = 1
    documents: tuple[bytes, ...]
    """The entries of the log."""
    heads: tuple[wire.Sealed, ...]
    requests: tuple[str, ...]
    """The digests of the requests, in the order of their arrival."""
    former_logs: tuple[FormerLog, ...] = ()
    """The earlier logs with entries that a restart has lost."""


def decode_log(data: bytes | None) -> StoredLog:
    """Decode the file STATE/governance/log, which is absent until there is a document. Raises `StateError`."""
    if data is None:
        return StoredLog(documents=(), heads=(), requests=())
    try:
        stored = msgspec.msgpack.decode(data, type=StoredLog)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise damaged_log(str(error)) from None
    if stored.version != 1:
        raise StateError("the file governance/log was written by a newer release: upgrade this machine")
    return stored


def damaged_log(cause: str) -> StateError:
    """Return the error for a file `log` that cannot be used."""
    return StateError(f"the file governance/log is damaged ({cause}): delete it, and it is restored from the run")


def file_name(data: bytes) -> str:
    """Return the name of a document's file in STATE/governance."""
    kind = kind_of(decode(data)).replace(" ", "-")
    return f"{kind}-{digest_of(data)[:_DIGEST_DIGITS_IN_NAME]}.json"


def describe_document(document: SignedDocument, rules: Rules) -> str:
    """Describe the effect of a document in one line."""
    if isinstance(document, SignedKeyChange):
        return describe_key_change(document.change)
    if isinstance(document, SignedAmendment):
        amendment = document.amendment
        from_round = f" from round {amendment.from_round} on" if amendment.from_round > 1 else ""
        return f"epoch {amendment.epoch}{from_round}: {amendment.reason}"
    return describe_revocation(document.revocation, rules)


def kind_of(document: SignedDocument) -> str:
    """Return the kind of a document, as events and file names spell it."""
    if isinstance(document, SignedKeyChange):
        return KEY_CHANGE
    if isinstance(document, SignedAmendment):
        return "amendment"
    return "revocation" if document.revocation.data is None else WITHDRAWAL
