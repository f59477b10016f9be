"""Defines the frames and signed statements with which members invite new members and collect signatures.

A proposal is a set of documents, such as an amendment, that still needs signatures. An invitation lets its holder join
as a new member. It contains the private key of a one-off key pair, whose public key is called its *ticket*.
`swarm.governance` implements both.
"""

from typing import Literal

from swarm.identity.peer_id import PeerId
from swarm.net.wire.frame import Frame, Sealed

SigningStatus = Literal["invited", "here", "signed", "declined"]


class Proposed(Frame, frozen=True):
    """A member's signed statement that opens a proposal. `documents` is its file, with the signatures so far."""

    documents: bytes
    expires: int


class Endorsed(Frame, frozen=True):
    """A member's signed statement that supports a proposal, with its signature for each of the documents."""

    proposal: str
    signatures: tuple[str, ...]


class Invited(Frame, frozen=True):
    """A member's signed statement that whoever holds the private key of `ticket` may ask to become this new member."""

    run_id: str
    name: str
    country: str
    ticket: PeerId
    expires: int
    replaces: str = ""
    """The former key of a member with this name who has left, if there is one."""


class Reply(Frame, frozen=True):
    """An invited member's reply to the invitation, signed with its new member key."""

    ticket: PeerId
    proof: bytes
    """The ticket's signature over the new key, which proves that the sender holds the invitation."""
    peer: PeerId
    declines: bool
    recovery_key: PeerId = PeerId("")
    recovery_signature: str = ""
    """The two fields of the member's entry in the charter. They are empty if the run admits releases before 0.11."""


class AnswerInvitation(Frame, frozen=True):
    """The request that an invited member repeats until the charter is signed. It needs no passport.

    The answer is `Signing` or `Refusal`.
    """

    reply: Sealed
    known: str
    """The run id of the draft that `signature` belongs to. Both are empty until the member has signed a draft."""
    signature: str


class Signing(Frame, frozen=True):
    """Tells an invited member how far the signing has come."""

    members: tuple[tuple[str, SigningStatus], ...]
    """The name and status of each member."""
    charter: bytes = b""
    """The draft with all members' keys. It is left out if the member knows it already."""
    signature: str = ""
    """The member's own signature of the draft, if it has sent one."""


class ShareProposals(Frame, frozen=True):
    """Exchanges statements about open proposals between two members' nodes. The answer is `ProposalsAre`."""

    known: tuple[bytes, ...]
    """Identifies the statements that the sender already has."""
    statements: tuple[Sealed, ...]


class ProposalsAre(Frame, frozen=True):
    """The answer to `ShareProposals`, with the same fields from the answering node's side."""

    known: tuple[bytes, ...]
    statements: tuple[Sealed, ...]
    documents: int
    """The number of amendments and revocations that the node has."""
    certified: int | None = None
    """The length of its log if it has the certificate, and otherwise 0. Releases before 0.12 keep no log."""
