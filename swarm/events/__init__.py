"""Gives every event that can happen to a peer, as one frozen tagged union.

Dashboards, metrics, reports and tests read this one stream, so nothing is logged as text only. `Sink` receives each
event once, in order. Seconds are durations on the node's loop clock. Bytes are payload bytes handed to the transport.
"""

from collections.abc import Callable
from functools import reduce
from operator import or_
from typing import TYPE_CHECKING

import msgspec

from swarm.events.base import Event as Event
from swarm.events.governance import *
from swarm.events.peers import *
from swarm.events.rounds import *

if TYPE_CHECKING:
    AnyEvent = Event
else:  # msgspec decodes by tag only into a union
    AnyEvent = reduce(or_, Event.__subclasses__())

Sink = Callable[[AnyEvent], None]


class Stamped(msgspec.Struct, frozen=True, kw_only=True):
    """One line of an event file."""

    at: float
    """Unix seconds."""
    event: AnyEvent


def encode_line(at: float, event: AnyEvent) -> bytes:
    """One JSON line, newline included."""
    return msgspec.json.encode(Stamped(at=at, event=event)) + b"\n"


def decode_line(line: bytes) -> Stamped:
    """The event in a line made by `encode_line`. Raises msgspec.DecodeError for anything else."""
    return _DECODER.decode(line)


_DECODER = msgspec.json.Decoder(Stamped)
