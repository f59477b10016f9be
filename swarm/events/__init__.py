"""Defines every event that can happen to a peer, as one tagged union of frozen structures.

Dashboards, metrics, reports and tests all read this one stream, so nothing is logged as text alone. A `Sink` receives
each event once, in order. Seconds are durations on the node's event loop clock, and bytes are the payload bytes handed
to the transport.

The names of events and their fields are stored in logs, so they never change, even where the code now uses another
word.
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
from swarm.events.scoreboard import *
from swarm.events.scores import *

if TYPE_CHECKING:
    AnyEvent = Event
else:  # msgspec can decode by tag only into a union, so at run time this is the union of all event classes.
    AnyEvent = reduce(or_, Event.__subclasses__())

Sink = Callable[[AnyEvent], None]
"""A function that receives events."""


class Stamped(msgspec.Struct, frozen=True, kw_only=True):
    """An event with the time at which it happened. This is one line of an event file."""

    at: float
    """The time in Unix seconds."""
    event: "AnyEvent"


def encode_line(at: float, event: "AnyEvent") -> bytes:
    """Encode an event and its time as one line of JSON, including the newline."""
    return msgspec.json.encode(Stamped(at=at, event=event)) + b"\n"


def decode_line(line: bytes) -> Stamped:
    """Decode a line that `encode_line` wrote. Raises msgspec.DecodeError for anything else."""
    return _DECODER.decode(line)


_DECODER = msgspec.json.Decoder(Stamped)
