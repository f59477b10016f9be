"""The messages between a node and its metrics process: one typed JSON line each."""

from typing import Annotated

import msgspec

from swarm.net.web import MAX_REQUEST_BYTES
from swarm.node.lifecycle.config import Service
from swarm.node.sinks.reporter import Author
from swarm.node.training.messages import Message
from swarm.telemetry.figures import Figures

MAX_LINE_BYTES = 4096
MAX_NOTE_CHARACTERS = 500


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The process's settings, passed as one JSON argument. Keys are in its environment."""

    parent_pid: int
    author: Author
    services: tuple[Service, ...]
    """The services that the gate permits."""
    readable: tuple[str, ...]
    """Folders and files that the process may read."""


class Tell(Message, frozen=True):
    """Send a round's figures to every service."""

    figures: Figures


class Answer(Message, frozen=True):
    """The node's answer to the oldest `Ask` without one."""

    may_go: bool
    """Whether the request is on record."""


class End(Message, frozen=True):
    """Send the figures that still wait, and end."""


class Ask(Message, frozen=True):
    """Put a request on record, which leaves only after the node's answer."""

    address: str
    size: Annotated[int, msgspec.Meta(ge=0, le=MAX_REQUEST_BYTES)]
    digest: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")]
    """BLAKE3 of the bytes that the ledger counts."""


class Say(Message, frozen=True):
    """A note for the user."""

    text: Annotated[str, msgspec.Meta(max_length=MAX_NOTE_CHARACTERS)]


FromNode = Tell | Answer | End
FromSinks = Ask | Say
