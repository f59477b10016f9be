"""Generates the page on events and reason codes."""

from typing import get_args

from msgspec import inspect as types

from swarm.charter import admission
from swarm.events import AnyEvent, Event, HeldOutLoss, encode_line
from swarm.reduce.secure import phases
from swarm.sovereignty import reasons
from swarm.sovereignty.auditing import audit
from tests.reference import docstrings
from tests.reference.field_types import described
from tests.reference.markdown import Blocks, fenced, grid

_INTRODUCTION = """\
A peer reports what happens to it as events, which it appends to `events.jsonl` in its state folder. Your own training
loop receives the same events from [`Swarm.events`](python.md#swarmevents). Each line of the file holds the Unix time
and one event, whose `event` field is one of the names below:"""
_SECTIONS = {
    "swarm.events.rounds": "Training and rounds",
    "swarm.events.peers": "Peers and their state",
    "swarm.events.governance": "Governance",
}
_CODES = {
    "Policies and outgoing data": reasons.Reason,
    "Refused passports": admission.Reason,
    "Failed secure sums": phases.Code,
    "Faults in a ledger": audit.Code,
}


def _event(event: type[Event]) -> Blocks:
    yield f"### `{event.__name__}`"
    yield from docstrings.prose(event.__doc__)
    meanings = docstrings.of_fields(event)
    rows = []
    for field in types.type_info(event).fields:
        kind = described(field.type) + ("" if field.required else ", optional")
        rows.append((f"`{field.encode_name}`", kind, meanings.get(field.name, "")))
    yield grid(("field", "type", "meaning"), rows)


def page() -> Blocks:
    yield from ("# Events and reason codes", _INTRODUCTION)
    yield fenced(encode_line(1_800_000_000.0, HeldOutLoss(round=12, loss=2.5)).decode().strip(), "json")
    sections: dict[str, list[type[Event]]] = {title: [] for title in _SECTIONS.values()}
    for event in sorted(get_args(AnyEvent), key=lambda event: event.__name__):
        sections[_SECTIONS[event.__module__]].append(event)
    for title, events in sections.items():
        yield f"## {title}"
        for event in events:
            yield from _event(event)
    yield "## Reason codes"
    yield "Scripts should match these codes, because the wording of messages may change between releases."
    for title, enum in _CODES.items():
        yield from (f"### {title}", docstrings.values(enum))
