"""Defines the base class of all events, in its own module so that the modules with events can import it."""

import msgspec


class Event(msgspec.Struct, frozen=True, kw_only=True, tag_field="event", tag=True):
    """The base class of all events. In JSON, the key `event` holds the class name."""
