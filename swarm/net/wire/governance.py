"""The frames and signed statements of invitations and open proposals (`swarm.governance`)."""

from typing import Literal

from swarm.identity.peer_id import PeerId
from swarm.net.wire.frame import Frame, Sealed

SigningStatus = Literal["invited", "here", "signed", "declined"]


class Proposed(Frame, frozen=True):
    """Sealed by a member's key: the bytes of a proposal's file, with the signatures so far."""

    documents: bytes
    expires: int


class Endorsed(Frame, frozen=True):
    """Sealed by a member's key: its signature under each document of a proposal."""

    proposal: str
    signatures: tuple[str, ...]


class Invited(Frame, frozen=True):
    """Sealed by a member's key: whoever holds the key `ticket` may ask to become this member."""

    run_id: str
    name: str
    country: str
    ticket: PeerId
    expires: int
    replaces: str = ""
    """The key with which a member of this name has left."""


class Reply(Frame, frozen=True):
    """Sealed by an invited member's new key. `proof` is the ticket's signature over that key."""

    ticket: PeerId
    proof: bytes
    peer: PeerId
    declines: bool


class AnswerInvitation(Frame, frozen=True):
    """From an invited member, again and again. Answered by `Signing` or `Refusal`. A stranger may ask."""

    reply: Sealed
    known: str
    """The run id of the draft that `signature` is under; both are empty before."""
    signature: str


class Signing(Frame, frozen=True):
    members: tuple[tuple[str, SigningStatus], ...]
    charter: bytes = b""
    """The draft with all keys, unless the member knows it."""
    signature: str = ""
    """The member's own under it, if it has sent one."""


class ShareProposals(Frame, frozen=True):
    """Between members' nodes. Answered by `ProposalsAre`. `known` names the statements that the sender holds."""

    known: tuple[bytes, ...]
    statements: tuple[Sealed, ...]


class ProposalsAre(Frame, frozen=True):
    known: tuple[bytes, ...]
    statements: tuple[Sealed, ...]
    documents: int
    """The number of amendments and revocations that the node holds."""
