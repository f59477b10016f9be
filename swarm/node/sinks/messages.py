"""The messages between a node and its metrics process, each of which is one typed JSON line."""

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
    """The settings of the metrics process, passed as one JSON argument. The keys are in its environment instead."""

    parent_pid: int
    author: Author
    services: tuple[Service, ...]
    """The services that the gate permits."""
    readable: tuple[str, ...]
    """The folders and files that the process may read."""


class Tell(Message, frozen=True):
    """From the node: send a round's figures to every service."""

    figures: Figures


class Answer(Message, frozen=True):
    """From the node: the answer to the oldest `Ask` that has none yet."""

    may_go: bool
    """Whether the request has been recorded in the ledger, and may therefore be sent."""


class End(Message, frozen=True):
    """From the node: send the figures that are still queued, and exit."""


class Ask(Message, frozen=True):
    """To the node: record a web request in the ledger. The request is sent only after the node's answer."""

    address: str
    size: Annotated[int, msgspec.Meta(ge=0, le=MAX_REQUEST_BYTES)]
    digest: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")]
    """The BLAKE3 of the bytes that the ledger counts, in hex."""


class Say(Message, frozen=True):
    """To the node: show the user a note."""

    text: Annotated[str, msgspec.Meta(max_length=MAX_NOTE_CHARACTERS)]


FromNode = Tell | Answer | End
FromSinks = Ask | Say
