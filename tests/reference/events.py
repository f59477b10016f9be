"""Generates the page on events and reason codes."""

from typing import get_args

from msgspec import inspect as types

from swarm.charter import admission
from swarm.events import AnyEvent, Event, HeldOutLoss, encode_line
from swarm.reduce.secure import phases
from swarm.sovereignty import reasons
from swarm.sovereignty.auditing import audit
from tests.reference.docstrings import format_docstring, format_enum, read_field_docstrings
from tests.reference.field_types import describe_type
from tests.reference.markdown import Blocks, format_code_block, format_table

_INTRODUCTION = """\
A peer reports what happens to it as events, which it appends to `events.jsonl` in its state folder. Your own training
loop receives the same events from [`Swarm.events`](python.md#swarmevents). Each line of the file holds the Unix time
and one event, whose `event` field is one of the names below:"""
_SECTION_BY_MODULE = {
    "swarm.events.rounds": "Training and rounds",
    "swarm.events.peers": "Peers and their state",
    "swarm.events.governance": "Governance",
    "swarm.events.scores": "A peer's own scores",
    "swarm.events.scoreboard": "The members' scoreboard",
}
_REASON_CODES_BY_TITLE = {
    "Policies and outgoing data": reasons.Reason,
    "Refused passports": admission.Reason,
    "Failed secure sums": phases.Code,
    "Faults in a ledger": audit.Code,
}


def _document_event(event: type[Event]) -> Blocks:
    yield f"### `{event.__name__}`"
    yield from format_docstring(event.__doc__)

    meanings = read_field_docstrings(event)
    rows = []
    for field in types.type_info(event).fields:
        type_text = describe_type(field.type)
        if not field.required:
            type_text += ", optional"
        rows.append((f"`{field.encode_name}`", type_text, meanings.get(field.name, "")))
    yield format_table(("field", "type", "meaning"), rows)


def generate_page() -> Blocks:
    yield "# Events and reason codes"
    yield _INTRODUCTION
    unix_time = 1_800_000_000.0
    example_line = encode_line(unix_time, HeldOutLoss(round=12, loss=2.5))
    yield format_code_block(example_line.decode().strip(), "json")

    events_by_section: dict[str, list[type[Event]]] = {title: [] for title in _SECTION_BY_MODULE.values()}
    for event in sorted(get_args(AnyEvent), key=lambda event: event.__name__):
        section = _SECTION_BY_MODULE[event.__module__]
        events_by_section[section].append(event)
    for title, events in events_by_section.items():
        yield f"## {title}"
        for event in events:
            yield from _document_event(event)

    yield "## Reason codes"
    yield "Scripts should match these codes, because the wording of messages may change between releases."
    for title, enum in _REASON_CODES_BY_TITLE.items():
        yield f"### {title}"
        yield format_enum(enum)
