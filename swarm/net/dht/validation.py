"""Checks an entry of the DHT. The same rules apply whether it arrives over libp2p or over a session."""

from collections.abc import Callable

from swarm.clock import unix_s
from swarm.identity.peer_id import PeerId
from swarm.net.dht.listing import Entry
from swarm.net.wire import MAX_ANNOUNCEMENT_BYTES

Accept = Callable[[PeerId, bytes], float | None]
"""Returns the Unix time on its author's clock until which a signed announcement may be kept, or None to refuse it."""

MAX_ANSWER_BYTES = 3_900_000
"""The most bytes of entries in one answer. p2pd carries at most 4 MiB, including the neighbours."""
MAX_BAD_ENTRIES = 64
"""The most bad entries that are checked in one answer, because each check costs time."""
_MAX_LIFETIME_S = 600.0
_STORE_DELAY_S = 5.0
"""How long an entry may outlast its announcement, because storing it takes time."""


def is_valid_entry(author: PeerId, entry: Entry, accept: Accept) -> bool:
    """Return whether an entry has a bounded size, content that `accept` allows, and an expiry that fits the content."""
    if len(entry.sealed) > MAX_ANNOUNCEMENT_BYTES:
        return False
    until_s = accept(author, entry.sealed)
    if until_s is None:
        return False

    # Anyone can store a peer's old announcement again. If it could get a later expiry than the announcement itself
    # allows, it would hide the peer's newer ones. The comparison is written so that NaN fails too.
    return entry.expires_s <= min(until_s + _STORE_DELAY_S, unix_s() + _MAX_LIFETIME_S)
