"""Puts a report into the words that its two forms share, the text for a terminal and the page of HTML."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from peers.terminal.figures import format_count, format_size
from peers.tools.audit.decisions import DataSet, Event
from peers.tools.audit.kinds import Content
from peers.tools.audit.recipients import Role
from peers.tools.audit.report import Recipient, Report
from swarm.charter.countries import name_of
from swarm.text.names import format_names

UNKNOWN = "unknown"
CONTENT_HEADINGS = {
    Content.TEXT: "Text",
    Content.LEARNT: "Numbers learnt from text",
    Content.STATISTICS: "Statistics",
    Content.OTHER: "Housekeeping",
}
SOURCES_NOTE = (
    "Members and countries come from passports, which a member signs for each of its machines. A country is that "
    "member's statement, and nobody has measured it. Times are UTC, by this machine's clock."
)
TERMS_NOTE = (
    "A run is the joint training of one model by its members. In each round, their machines (peers) learn from their "
    "own text and send out changes to the model (updates). Each peer lists all that it sends in a ledger, and other "
    'peers (notaries) keep proof of that list. "On file" means in the folder from which this report was written.'
)
LIMITS = (
    "The ledger covers one peer. It omits other programs on the machine, enrolment, the upkeep of connections, "
    "downloads of models, and commands that were typed there.",
    "A message is recorded before it is sent, so one that is listed may never have arrived.",
    "A model can memorise text that it was trained on, and everybody who receives the model has that knowledge.",
)
_NAMED_HOUSEKEEPING = 2
"""How many kinds of housekeeping a recipient's row names. More would hide the kinds that matter."""
_ROLE_NOUNS: dict[Role, tuple[str, str]] = {
    "peer": ("a member's machine", "machines of a member"),
    "server": ("a server of the run", "servers of the run"),
    "volunteer": ("a volunteer", "volunteers"),
    "visitor": ("a command that visited the run", "commands that visited the run"),
    "observer": ("an observer", "observers"),
    "directory": ("the run's directory of addresses", ""),
    "service": ("a metrics service", "metrics services"),
    "unknown": ("an unidentified machine", "unidentified machines"),
    "hidden": ("recipients that are not revealed", ""),
}
"""The words for one recipient and for several, in the order in which reports list them."""


@dataclass(frozen=True, kw_only=True)
class RecipientGroup:
    """The recipients with the same role, member and countries, which share a row if they got the same sort of thing."""

    member: str
    country: str
    who: str
    """Their number and role."""
    basis: str
    ids: tuple[str, ...]
    period: str
    size: str
    received: tuple[tuple[Content, str], ...]
    """For each content, the kinds and sizes that they have received."""


def group_recipients(report: Report) -> list[RecipientGroup]:
    """Return the rows of the table of recipients. Those that got text, or numbers learnt from it, come first."""
    sensitive_kinds = {
        sent.kind: sent.content for sent in report.kinds if sent.content in (Content.TEXT, Content.LEARNT)
    }
    groups: dict[object, list[Recipient]] = {}
    for recipient in report.recipients:
        # A row must not suggest that many have received what only one of them has.
        sensitive = frozenset(sensitive_kinds[kind] for kind in recipient.bytes if kind in sensitive_kinds)
        key = (recipient.role, recipient.member, recipient.countries, recipient.basis, sensitive)
        groups.setdefault(key, []).append(recipient)

    roles = list(_ROLE_NOUNS)

    def rank(group: Sequence[Recipient]) -> tuple[bool, int, str]:
        is_routine = sensitive_kinds.keys().isdisjoint(group[0].bytes)
        return is_routine, roles.index(group[0].role), group[0].member

    return [_describe_group(group, report) for group in sorted(groups.values(), key=rank)]


def _describe_group(group: Sequence[Recipient], report: Report) -> RecipientGroup:
    bytes_by_kind = Counter[str]()
    for recipient in group:
        bytes_by_kind.update(recipient.bytes)

    received: list[tuple[Content, str]] = []
    for content in Content:
        kinds = [sent for sent in report.kinds if sent.content is content and sent.kind in bytes_by_kind]
        sizes = Counter({sent.name: bytes_by_kind[sent.kind] for sent in kinds})
        if sizes:
            received.append((content, _format_sizes(sizes, _NAMED_HOUSEKEEPING if content is Content.OTHER else None)))

    first = group[0]
    singular, plural = _ROLE_NOUNS[first.role]
    country = format_countries(first.countries)
    if first.role == "volunteer" and first.countries:
        country += " (self-declared)"
    return RecipientGroup(
        member=first.member or ("none" if first.role == "volunteer" else UNKNOWN),
        country=country,
        who=singular if len(group) == 1 else f"{len(group):,} {plural}",
        basis=first.basis,
        ids=tuple(recipient.id for recipient in group if recipient.role not in ("directory", "hidden")),
        period=format_period(min(each.first_s for each in group), max(each.last_s for each in group)),
        size=format_size(bytes_by_kind.total()),
        received=tuple(received),
    )


def _format_sizes(sizes: Counter[str], max_named: int | None) -> str:
    """List the largest kinds with their sizes, and then the size of all others."""
    named = dict(sizes.most_common(max_named))
    if len(named) < len(sizes):
        named["other"] = sizes.total() - sum(named.values())
    return ", ".join(f"{name} {format_size(size_bytes)}" for name, size_bytes in named.items())


def describe_destinations(report: Report) -> list[str]:
    """Say in a sentence each who has received text, and who has received numbers that were learnt from text."""
    sentences: list[str] = []
    groups = group_recipients(report)
    for content in (Content.TEXT, Content.LEARNT):
        receiving = [group for group in groups if content in dict(group.received)]
        names = format_names(dict.fromkeys(map(_name_with_country, receiving)), "; ")
        if names:
            sentences.append(f"{CONTENT_HEADINGS[content]} went directly to: {names}.")
    if any(sent.content is Content.LEARNT for sent in report.kinds):
        sentences.append("The model that these numbers shape reaches every peer of the run, also through other peers.")
    return sentences


def _name_with_country(group: RecipientGroup) -> str:
    has_member = group.member not in (UNKNOWN, "none")
    if group.country != UNKNOWN:
        return f"{group.member if has_member else group.who} in {group.country}"
    # The member's bare name would look like a second, contradictory entry for its machines.
    return f"{group.who}, member {group.member}, country unknown" if has_member else f"{group.who}, country unknown"


def describe_data_set(data: DataSet) -> tuple[str, str]:
    """Return the terms of a data set, and how it was used."""
    where = "anywhere" if data.countries is None else f"only in {format_countries(data.countries)}"
    terms = f"labelled {data.label}, usable {where}, licence {' and '.join(data.licences) or 'not named'}"
    if not data.updates:
        return terms, "no update from it was allowed to leave"
    return terms, f"updates from it were allowed to leave in {format_count(data.updates, 'round')}"


def describe_event(event: Event) -> str:
    return event.text if event.count == 1 else f"{event.text} This happened {event.count:,} times."


def format_countries(codes: Sequence[str]) -> str:
    return " and ".join(map(name_of, codes)) or UNKNOWN


def format_period(first_s: float, last_s: float) -> str:
    """Format two times, such as "2026-09-13 08:30 to 09:10"."""
    first = format_time(first_s)
    last = format_time(last_s)
    if first == last:
        return first
    day, _, _ = first.partition(" ")
    return f"{first} to {last.removeprefix(f'{day} ')}"


def format_time(unix_s: float) -> str:
    """Format a time in UTC. A ledger's owner can write any number there."""
    try:
        return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%d %H:%M}"
    except OverflowError, ValueError, OSError:
        return "(impossible time)"
