"""Defines the base class of all frames, the envelope of signed statements, and the size limits of frames."""

import msgspec

from swarm.identity.peer_id import PeerId

KIB = 1024
MAX_HELLO_BYTES = 8 * KIB
MAX_REQUEST_BYTES = 64 * KIB
MAX_CHARTER_BYTES = 1024 * KIB
MAX_CONTROL_BYTES = 64 * KIB * KIB
"""The limit for rosters, proposals and records, which list every chunk. 64 MiB is enough for a million chunks."""
MAX_CHUNK_OVERHEAD_BYTES = 4 * KIB
MAX_ANNOUNCEMENT_BYTES = 4 * KIB
MAX_RELAYED_BYTES = 516 * KIB
"""The limit for one `RelayData`. A longer frame is relayed in several pieces."""
MAX_RELAYS = 4
MAX_ROUND = 2**40
MAX_PEERS = 4096


class Frame(msgspec.Struct, frozen=True, tag=True, tag_field="t", array_like=False, forbid_unknown_fields=True):
    """The base class of all frames. On the wire, the field `t` holds the class name.

    A frame with an unknown field is refused, so that an older peer cannot overlook a newer rule. Frames that are purely
    informational opt out of this, and ignore unknown fields.
    """


class Sealed(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A signed envelope: an encoded statement, and its author's signature over exactly those bytes."""

    author: PeerId
    payload: bytes
    signature: bytes
