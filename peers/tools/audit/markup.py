"""Renders a report as one page of HTML, which can be printed and filed. It has no script and loads nothing.

Other people chose the names of runs and members, and a ledger may have been edited, so all text passes `_text`.
"""

import base64
import hashlib
import re
from collections.abc import Iterable, Sequence
from html import escape
from importlib.resources import files

from peers.terminal.figures import format_size
from peers.tools.audit import wording
from peers.tools.audit.kinds import Content
from peers.tools.audit.report import Report
from swarm.sovereignty.auditing.audit import Audit
from swarm.sovereignty.auditing.export import ExportCheck
from swarm.text.escaping import printable
from swarm.text.names import format_names, shorten_peer_ids
from swarm.versioning.serialization import CURRENT_RELEASE

_STYLE = files("peers.tools.audit").joinpath("style.css").read_text(encoding="utf-8")
_STYLE_HASH = base64.b64encode(hashlib.sha256(_STYLE.encode()).digest()).decode()
_POLICY = f"default-src 'none'; style-src 'sha256-{_STYLE_HASH}'; img-src data:; base-uri 'none'; form-action 'none'"
"""The content security policy. The only image is an empty icon, which keeps browsers from asking for one."""
_TITLE = "What has left this machine"


def render_page(result: Audit | ExportCheck, report: Report | None, now_s: float) -> bytes:
    """Return the page. There is no report if the ledger has failed its checks, so the page then only says why."""
    if report is None:
        title = _TITLE
        main = _failure_section(result)
    else:
        title = " \N{MIDDLE DOT} ".join(part for part in (_TITLE, report.member, report.run) if part)
        sections = [
            _fact_list(report),
            _finding_section(result, report),
            _event_section(report),
            _change_section(report),
            _recipient_section(report),
            _kind_section(report),
            _data_section(report),
        ]
        main = "".join(sections)

    return f"""<!doctype html>
<html lang="en"><head><meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="{_POLICY}">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{escape(printable(title))}</title><link rel="icon" href="data:,">
<style>{_STYLE}</style></head>
<body><header><p class="brand">Tapestry audit report</p><h1>{_TITLE}</h1></header>
<main>{main}{_evidence_section(result, report)}</main>
<footer><p>Written on {wording.format_time(now_s)} UTC by Tapestry {CURRENT_RELEASE}. This page is not signed: to check
it, run <code>tapestry audit verify</code> on the same ledger, and compare the digests.</p></footer></body></html>
""".encode()


def _text(text: str) -> str:
    """Escape any text, and isolate it so that right-to-left letters do not reorder their neighbours."""
    return f"<bdi>{escape(printable(text))}</bdi>"


def _keep_units(text: str) -> str:
    """Keep a line from breaking between a number and its unit."""
    return re.sub(r"(?<=\d) ", "\N{NO-BREAK SPACE}", text)


def _small(text: str) -> str:
    return f"<small>{_text(text)}</small>"


def _section(name: str, title: str, body: str) -> str:
    return f'\n<section id="{name}"><h2>{title}</h2>{body}</section>'


def _bullets(lines: Iterable[str]) -> str:
    return "<ul>" + "".join(f"<li>{_text(line)}</li>" for line in lines) + "</ul>"


def _definitions(name: str, values: dict[str, str]) -> str:
    items = "".join(f"<div><dt>{label}</dt><dd>{_text(value)}</dd></div>" for label, value in values.items() if value)
    return f'<dl id="{name}">{items}</dl>'


def _table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table of cells that are markup already. Each cell names its column, for windows without a heading."""
    headings = "".join(f'<th scope="col">{column}</th>' for column in columns)
    lines: list[str] = []
    for first, *others in rows:
        cells = (f'<td data-label="{column}">{cell}</td>' for column, cell in zip(columns[1:], others, strict=True))
        lines.append(f'\n<tr><th scope="row">{first}</th>{"".join(cells)}</tr>')
    return f"<table><thead><tr>{headings}</tr></thead><tbody>{''.join(lines)}</tbody></table>"


def _fact_list(report: Report) -> str:
    period = "nothing was sent"
    if report.first_s is not None and report.last_s is not None:
        period = wording.format_period(report.first_s, report.last_s)
    facts = {
        "Run": report.run or wording.UNKNOWN,
        "Member": report.member or wording.UNKNOWN,
        "Country": wording.format_countries(report.countries),
        "Period (UTC)": period,
        "Sent in all": format_size(sum(sent.bytes for sent in report.kinds)),
    }
    return _definitions("facts", facts)


def _finding_section(result: Audit | ExportCheck, report: Report) -> str:
    answer, _, caveats = result.summary.partition(". ")
    headline = f"{answer}." if caveats else answer
    paragraphs = "".join(f"<p>{_text(line)}</p>" for line in (caveats, *wording.describe_destinations(report)) if line)
    return _section("finding", _text(headline), paragraphs) + f'<p class="note">{_text(wording.TERMS_NOTE)}</p>'


def _failure_section(result: Audit | ExportCheck) -> str:
    body = f"<p>{_text(result.summary)}. Its content is therefore not reported.</p>{_bullets(result.faults)}"
    return _section("failure", "The ledger has failed its checks", body)


def _recipient_section(report: Report) -> str:
    rows: list[list[str]] = []
    for group in wording.group_recipients(report):
        id_list = group.ids[0] if len(group.ids) == 1 else shorten_peer_ids(format_names(group.ids))
        ids = f"<small><code>{_text(id_list)}</code></small>" if id_list else ""
        received = "".join(
            f'<p class="{content}"><b>{wording.CONTENT_HEADINGS[content]}:</b> {_text(_keep_units(kinds))}</p>'
            for content, kinds in group.received
        )
        who = _text(group.who[0].upper() + group.who[1:]) + _small(group.basis) + ids
        rows.append([who, _text(group.member), _text(group.country), group.period, received, group.size])
    if not rows:
        return ""
    table = _table(("Recipient", "Member", "Country", "When", "What", "Size"), rows)
    return _section("recipients", "Who received what", f'{table}<p class="note">{wording.SOURCES_NOTE}</p>')


def _kind_section(report: Report) -> str:
    tables: list[str] = []
    for content in Content:
        rows: list[list[str]] = []
        for sent in report.kinds:
            if sent.content is content:
                period = wording.format_period(sent.first_s, sent.last_s)
                name = sent.name.capitalize()
                rows.append([name, _text(sent.meaning), period, f"{sent.messages:,}", format_size(sent.bytes)])
        if rows:
            tables.append(_table((wording.CONTENT_HEADINGS[content], "What it is", "When", "Messages", "Size"), rows))
    return _section("kinds", "What was sent", "".join(tables)) if tables else ""


def _data_section(report: Report) -> str:
    rows: list[list[str]] = []
    for data in report.data:
        terms, use = wording.describe_data_set(data)
        period = wording.format_period(data.first_s, data.last_s)
        rows.append([_text(data.name) + _small(data.content), _text(terms), period, use])
    if not rows:
        return ""
    return _section("data", "Data trained on", _table(("Data set", "Terms", "When", "Use"), rows))


def _event_section(report: Report) -> str:
    rows = [
        [wording.format_period(event.first_s, event.last_s), _text(wording.describe_event(event))]
        for event in report.events
    ]
    return _section("events", "Events", _table(("When", "What happened"), rows)) if rows else ""


def _change_section(report: Report) -> str:
    rows = [[f"by {wording.format_time(change.by_s)}", _text(change.text)] for change in report.changes]
    return _section("changes", "Changes to the run", _table(("When", "What happened"), rows)) if rows else ""


def _evidence_section(result: Audit | ExportCheck, report: Report | None) -> str:
    values = {"Peer": result.peer or wording.UNKNOWN, "Run id": "" if report is None else report.run_id}
    if isinstance(result, Audit):
        notarised = f"{result.witnessed_entries:,} of them confirmed by other peers (notaries)"
        if not result.witnesses:
            notarised = "none confirmed by another peer, which --notary would check"
        values |= {"Ledger": result.ledger, "Entries": f"{result.entries:,}, {notarised}"}
        values["Trainer's sandbox"] = ", ".join(result.disclosure.sandboxes)
        values["Remarks"] = "; ".join(result.notes)
    else:
        values["Export"] = f"{result.export}, {result.tier} tier"
        values["Entries"] = f"{result.entries:,} of {result.size:,}"
    values |= {"Verdict": result.verdict, "Digest of the ledger": result.root}
    limits = "" if report is None else _section("limits", "What this report cannot show", _bullets(wording.LIMITS))
    return limits + _section("evidence", "Evidence", _definitions("details", values))
