"""Defines the messages that only sessions use (`swarm.net.session`): the proof of a key, and requests to the DHT.

Like libp2p's own handshake and DHT calls, they belong to the transport, so they never follow a `Hello`.
"""

from swarm.identity.peer_id import PeerId
from swarm.net.wire.frame import Frame


class SessionProof(Frame, frozen=True):
    """Signed by each end of a session, to prove that it took part in this very key exchange."""

    own_key: bytes
    """The author's ephemeral X25519 key."""
    other_key: bytes
    listener: PeerId
    """The node that was dialled."""
    releases: tuple[str, ...]
    """The releases whose frames the author can read."""


class StoreEntry(Frame, frozen=True):
    """Asks a node to publish the sender's own announcement in the DHT. The answer is `EntryStored`."""

    sealed: bytes
    expires_s: float


class EntryStored(Frame, frozen=True):
    """The answer to `StoreEntry`."""

    is_accepted: bool


class GetEntries(Frame, frozen=True):
    """Asks a node for entries of the DHT. The answer is `EntriesAre`."""

    named: tuple[PeerId, ...] | None
    """The peers whose entries are wanted. An empty tuple asks for a sample, and None for all entries."""


class EntriesAre(Frame, frozen=True):
    """The answer to `GetEntries`."""

    entries: tuple[tuple[PeerId, bytes, float], ...]
    """Each entry's author, signed announcement and expiry time."""
    total: int
    """The number of entries in the whole DHT."""
