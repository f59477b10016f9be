"""Prints a report for a terminal."""

from peers.terminal.figures import format_count, format_size
from peers.tools.audit import wording
from peers.tools.audit.report import Report
from swarm.text.escaping import printable
from swarm.text.names import format_names, shorten_peer_ids

_MAX_LISTED = 20
"""The number of entries in each list. The JSON form has them all."""


def format_report(report: Report) -> str:
    """Return the sections of a report, without control characters."""
    sections = {
        "Events": _event_lines(report),
        "Changes to the run": [f"by {wording.format_time(change.by_s)}: {change.text}" for change in report.changes],
        "Who received what": _recipient_lines(report),
        "What was sent": _kind_lines(report),
        "Data trained on": _data_lines(report),
    }
    lines = _introduction(report)
    for title, section in sections.items():
        if section:
            lines += ["", title, *(f"  {line}" for line in section)]
    return "\n".join(map(printable, [*lines, "", wording.SOURCES_NOTE]))


def _introduction(report: Report) -> list[str]:
    country = wording.format_countries(report.countries)
    lines = [f"Run: {report.run or wording.UNKNOWN}. Member: {report.member or wording.UNKNOWN}. Country: {country}."]
    if report.first_s is not None and report.last_s is not None:
        lines.append(f"Period: {wording.format_period(report.first_s, report.last_s)} UTC.")
    return lines + wording.describe_destinations(report)


def _recipient_lines(report: Report) -> list[str]:
    entries: list[list[str]] = []
    for group in wording.group_recipients(report):
        ids = f" ({shorten_peer_ids(format_names(group.ids))})" if group.ids else ""
        entry = [
            f"{group.who}{ids}: member {group.member}, country {group.country}",
            f"  {group.size}, {group.period}; {group.basis}",
        ]
        entry += [f"  {wording.CONTENT_HEADINGS[content].lower()}: {kinds}" for content, kinds in group.received]
        entries.append(entry)
    return _limit(entries)


def _kind_lines(report: Report) -> list[str]:
    lines: list[str] = []
    for sent in report.kinds:
        amount = f"{format_size(sent.bytes)} in {format_count(sent.messages, 'message')}"
        lines.append(f"{sent.name}, {amount}: {sent.meaning}")
    return lines


def _data_lines(report: Report) -> list[str]:
    entries: list[list[str]] = []
    for data in report.data:
        terms, use = wording.describe_data_set(data)
        period = wording.format_period(data.first_s, data.last_s)
        entries.append([f"{data.name} ({data.content}): {terms}", f"  {period}: {use}"])
    return _limit(entries)


def _event_lines(report: Report) -> list[str]:
    """Return all events, because an incident must not be hidden behind routine refusals."""
    periods = [wording.format_period(event.first_s, event.last_s) for event in report.events]
    return [f"{period}: {wording.describe_event(event)}" for period, event in zip(periods, report.events, strict=True)]


def _limit(entries: list[list[str]]) -> list[str]:
    """Return the lines of the first entries, and a count of the others."""
    lines = [line for entry in entries[:_MAX_LISTED] for line in entry]
    if len(entries) > _MAX_LISTED:
        lines.append(f"and {len(entries) - _MAX_LISTED:,} more, which --html and --json list")
    return lines
