"""Renders the figures of a run's public page as HTML and JSON files, which have no script and load nothing else.

There are two pages: the front page, and the full table of *credit*, which is each peer's share of the run's tokens.
Anybody can choose a peer's name, so every text from the run is escaped, mostly by `_isolate`.
"""

import base64
import hashlib
from collections.abc import Sequence
from html import escape
from importlib.resources import files

import msgspec

from peers.terminal.figures import (
    format_count,
    format_date_and_time,
    format_mbit_s,
    format_percent,
    format_short_number,
    format_size,
)
from peers.tools.page.chart import chart
from peers.tools.page.figures import Country, Figures, Machine, Peer, Rollback
from peers.tools.page.tiles import tiles_of
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.text.display_names import SHORT_ID_LENGTH
from swarm.text.escaping import shell_word

INDEX = "index.html"
FIGURES = "page.json"
CREDIT = "credit.html"
CREDIT_FIGURES = "credit.json"

TOP_PEERS = 12
_TOP_COUNTRIES = 13
_LISTED_ROLLBACKS = 3


_STYLE = files("peers.tools.page").joinpath("style.css").read_text(encoding="utf-8")
_STYLE_HASH = base64.b64encode(hashlib.sha256(_STYLE.encode()).digest()).decode()
POLICY = f"default-src 'none'; style-src 'sha256-{_STYLE_HASH}'; img-src data:; base-uri 'none'; form-action 'none'"
"""The content security policy. The only image is an empty icon, which keeps browsers from asking for one."""
UV_URL = "https://docs.astral.sh/uv/getting-started/installation/"
_INSTALL = "uv tool install --python 3.14 --torch-backend auto --compile-bytecode git+"
"""The sandboxed trainer cannot store bytecode, so without that option it would compile torch at every start."""
_MIN_INDEPENDENT_VOTERS = 3
"""With fewer voters, the rounds depend on one particular machine."""
_CREDIT_RULE = (
    "Tokens are the peers' own claims, as the commit records weigh them. Rounds that were rolled back count for nobody."
)
_SPOT_CHECK_RULE = (
    " Checked tokens came while the peer passed spot checks by other peers, which begin with four trainers."
)


def render_files(figures: Figures) -> dict[str, bytes]:
    """Return the page's files by name. Those that others link to come first, so they can be written in this order."""
    with_top_peers = msgspec.structs.replace(figures, credit=figures.credit[:TOP_PEERS])
    return {
        FIGURES: msgspec.json.encode(with_top_peers),
        CREDIT_FIGURES: msgspec.json.encode({"round": figures.round, "credit": figures.credit}),
        CREDIT: _html_document(figures, "Credit \N{MIDDLE DOT} ", _credit_page(figures)),
        INDEX: _html_document(figures, "", _front_page(with_top_peers)),
    }


def _isolate(text: str) -> str:
    """Escape untrusted text, and isolate it so that right-to-left letters do not reorder their neighbours."""
    return f"<bdi>{escape(text)}</bdi>"


def _html_document(figures: Figures, title_prefix: str, main: str) -> bytes:
    """Wrap a page's main content in the header and footer that both pages share."""
    state_class = "unknown" if figures.may_be_behind and figures.state == "training" else figures.state
    record = f" \N{MIDDLE DOT} record <code>{figures.record[:16]}</code>" if figures.record else ""
    about = f'<p class="lead" id="description">{_isolate(figures.description)}</p>' if figures.description else ""
    contact = f'<p class="lead" id="contact">Contact: {_isolate(figures.contact)}</p>' if figures.contact else ""
    updated = format_date_and_time(figures.updated)
    return f"""<!doctype html>
<html lang="en"><head><meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="{POLICY}">
<meta name="viewport" content="width=device-width, initial-scale=1"><meta name="referrer" content="no-referrer">
<title>{title_prefix}{escape(figures.name)}</title><link rel="icon" href="data:,">
<style>{_STYLE}</style></head>
<body><header><p class="brand"><span class="mark"></span>A Tapestry run</p>
<p id="state" class="pill {state_class}">{figures.state_label}</p>
<h1>{_isolate(figures.name)}</h1>{about}
<p class="lead">{_describe_model(figures)}. {_describe_cooperation(figures)}</p>{contact}</header>
<main>{_stale_notice(figures)}{main}</main>
<footer><p>Updated {updated}, at round {figures.round:,}. Peers choose their own names.</p>
<p>Run <code>{figures.run_id[:16]}</code>{record} \N{MIDDLE DOT} <a href="{FIGURES}">{FIGURES}</a> \N{MIDDLE DOT} \
<a href="credit.json">credit.json</a></p></footer></body></html>
""".encode()


def _describe_model(figures: Figures) -> str:
    size = format_short_number(figures.parameters)
    if figures.frozen_parameters:
        frozen_size = format_short_number(figures.frozen_parameters)
        frozen_model = f"{_isolate(figures.origin)}, a frozen language model of {frozen_size} parameters"
        return f"One adapter of {size} parameters for {frozen_model}"
    origin = f", continued from {_isolate(figures.origin)}" if figures.origin else ""
    return f"One language model of {size} parameters{origin}"


def _describe_cooperation(figures: Figures) -> str:
    if figures.is_over:  # the last voters do not tell who voted during the run
        return "Its peers trained it together."
    if figures.voters >= _MIN_INDEPENDENT_VOTERS:
        return "Its peers train it together, with no coordinator."
    if figures.voters == 1:
        return "Its peers train it together, and one machine alone decides the rounds."
    return "Its peers train it together."


def _front_page(figures: Figures) -> str:
    link = ""
    if figures.peers > TOP_PEERS:
        link = f'<p class="more"><a href="credit.html">All {figures.peers:,} peers</a></p>'
    countries = _country_list(figures)
    return f"""{_alarm_section(figures)}{_awaited_section(figures)}
{_tile_list(figures)}{_loss_section(figures)}{_join_section(figures)}
<div class="pair"><section id="credit"><h2>Credit</h2>{_credit_table(figures)}{link}</section>
<section id="countries"><h2>Peers by country <small>self-declared</small></h2>{countries}</section></div>"""


def _credit_page(figures: Figures) -> str:
    shown = len(figures.credit)
    scope = format_count(shown, "peer")
    if shown != figures.peers:
        scope = f"the first {shown:,} of {figures.peers:,} peers"
    return f"""<p class="back"><a href="{INDEX}">Back to the run</a></p>
<section id="credit"><h2>Credit <small>{scope}</small></h2>{_credit_table(figures)}</section>"""


def _stale_notice(figures: Figures) -> str:
    if not figures.may_be_behind:
        return ""
    known = f"Its figures end at round {figures.round:,}" if figures.round else "It knows of no round"
    return f"""<section id="behind" role="status"><h2>This page may be out of date</h2>
<p>It has not heard from enough of the run's peers. {known}, but the run may be further, or have finished.</p>
</section>"""


def _alarm_section(figures: Figures) -> str:
    jump = figures.alarm
    better = figures.better
    stall = figures.stall
    if jump is not None:
        title = "The held-out loss has jumped"
        text = f"""<p>It went from {jump.good_loss:.2f} after round {jump.good_round:,} to {jump.loss:.2f} after round \
{jump.round:,}. The founder can go back:</p><code>tapestry run rollback INVITE <span>--identity KEY</span> \
<span>--before {jump.before}</span></code>"""
    elif better is not None:
        title = "An earlier model was better"
        text = f"<p>After round {better.round:,}, the held-out loss was {better.loss:.3f}.</p>"
    elif stall is not None and not figures.is_over:
        title = "The held-out loss has stopped falling"
        text = f"<p>It was {stall.good_loss:.3f} after round {stall.good_round:,}, and has not improved since.</p>"
    else:
        return ""
    return f'<section id="alarm" role="alert"><h2>{title}</h2>{text}</section>'


def _awaited_section(figures: Figures) -> str:
    lines = (*figures.waiting, *figures.proposals)
    if not lines:
        return ""
    paragraphs = "".join(f"<p>{_isolate(line[:1].upper() + line[1:])}</p>" for line in lines)
    return f'<section id="awaited" role="status"><h2>What the run is waiting for</h2>{paragraphs}</section>'


def _tile_list(figures: Figures) -> str:
    cells: list[str] = []
    for label, value, remark, share in tiles_of(figures):
        bar = "" if share is None else _bar(share)
        cells.append(f"<div><dt>{label}</dt><dd><b>{value}</b>{escape(remark)}{bar}</dd></div>")
    return f'<dl id="tiles">{"".join(cells)}</dl>'


def _bar(share: float, solid_share: float | None = None) -> str:
    """Draw a bar that fills `share` of its width. With `solid_share`, the rest of it is pale."""
    layers = [("full", share)] if solid_share is None else [("pale", share), ("full", solid_share)]
    rects = (f'<rect class="{css_class}" width="{min(width, 1):.1%}" height="100%"/>' for css_class, width in layers)
    return f'<svg class="bar" aria-hidden="true">{"".join(rects)}</svg>'


def _loss_section(figures: Figures) -> str:
    items = "".join(f"<li>{_describe_rollback(rollback)}</li>" for rollback in figures.rollbacks[-_LISTED_ROLLBACKS:])
    rollbacks = f'<ul id="rollbacks">{items}</ul>' if items else ""
    if not figures.curve:
        return f'<section id="loss"><h2>Rollbacks</h2>{rollbacks}</section>' if rollbacks else ""
    heading = "<h2>Held-out loss <small>nats a token, over tokens trained</small></h2>"
    return f'<section id="loss">{heading}{chart(figures)}{rollbacks}</section>'


def _describe_rollback(rollback: Rollback) -> str:
    if not rollback.lost_rounds:
        return f"The founder restarted the run from round {rollback.round:,}."
    lost = format_count(rollback.lost_rounds, "round")
    if rollback.lost_tokens:
        lost += f" with {format_short_number(rollback.lost_tokens)} tokens"
    return f"The founder rolled the run back to round {rollback.round:,}, and gave up {lost}."


def _join_section(figures: Figures) -> str:
    """Show the command for taking part, or for downloading the model once the run is over."""
    invite = figures.invite or "INVITE"
    introduction = ""
    if figures.is_over:
        title = "Take the model home"
        command = f"tapestry export {invite} --out model/"
        text = "The export is verified against the run's commit records."
    else:
        title = "Take part"
        command = f"tapestry service install {invite}"
        text = """Tapestry checks your machine, says what the run costs it, and asks before it trains in the background.
Add <code>--name TEXT</code> to be named on this page. <code>tapestry status</code> shows what you have given, and
<code>tapestry service remove</code> ends it. To stay in a terminal, give <code>tapestry join</code> the same invite."""
        if not figures.has_text:
            command += " --data FOLDER"
            text += " FOLDER holds your own text, which stays on your machine."
        else:
            text += " On Windows, the same commands work in PowerShell without WSL2, which is experimental."
        if not figures.is_open:
            text += " A member must admit your machine."
        if figures.needs is not None:
            introduction = _needs_paragraph(figures.needs)
        if figures.costs is not None:
            introduction += f"""<p id="costs">{figures.costs.sentence} This is predicted for a PC that is always on.
<code>--monthly-gb</code> and <code>--hours</code> set limits.</p>"""

    if not figures.invite:
        text += " Ask the founder for the invite."
    if figures.install_from:
        introduction += (
            f'<p>On Linux, macOS, or Windows with WSL2, install git and <a href="{UV_URL}">uv</a>. Then type:\n</p>'
            f"<pre><code>{_INSTALL}{escape(shell_word(figures.install_from))}</code></pre>"
        )
    else:
        text += " The founder can tell you where to get Tapestry."
    return f"""<section id="join"><h2>{title}</h2>{introduction}<pre><code>{escape(command)}</code></pre>
<p>{text}</p></section>"""


def _needs_paragraph(needs: Machine) -> str:
    return (
        f'<p id="needs">You need about {format_size(needs.gpu_bytes)} on a GPU, '
        f"{format_size(needs.memory_bytes)} of memory, "
        f"{format_size(needs.disk_bytes)} of disk beside PyTorch, "
        f"and an upload of at least {format_mbit_s(needs.link_bps)}. "
        "A smaller GPU needs more of that memory. "
        f"A CPU alone takes about {format_size(needs.cpu_memory_bytes)}, and is much slower.</p>"
    )


def _credit_table(figures: Figures) -> str:
    if not figures.credit:
        return '<p class="empty">No round has counted a peer yet. Yours can be the first.</p>'
    countries = {country.code: escape(country.name) for country in figures.countries}
    rows = "\n".join(
        _credit_row(rank, peer, countries[peer.country], figures) for rank, peer in enumerate(figures.credit, 1)
    )
    legend = '<i class="on"></i>Training now. ' if figures.training else ""
    rules = _CREDIT_RULE + _SPOT_CHECK_RULE if figures.is_audited else _CREDIT_RULE
    return f"""<table><thead><tr><th class="rank">#<th>Peer<th class="number">Tokens<th class="number share">Share\
<th class="number">Rounds</thead><tbody>{rows}</tbody></table>
<p class="note">{legend}{rules}</p>"""


def _credit_row(rank: int, peer: Peer, country: str, figures: Figures) -> str:
    if peer.is_banned:
        name = "<em>banned</em>"
    elif peer.member or peer.name:
        name = ": ".join(_isolate(text) for text in (peer.member, peer.name) if text)
    else:
        name = "<em>no name</em>"
    dot = '<i class="on" role="img" aria-label="training now"></i>' if peer.is_training else ""
    location = "" if peer.country == UNNAMED_JURISDICTION else f" <span>{country}</span>"
    checks = f"<small>{_describe_spot_checks(peer)}</small>" if figures.is_audited else ""
    short_id = escape(peer.peer[-SHORT_ID_LENGTH:])
    share = escape(format_percent(peer.tokens / max(1, figures.tokens)))
    return (
        f"<tr><td>{rank}<th scope=row>{name}<small>{dot}<code>{short_id}</code>{location}</small>"
        f"<td>{format_short_number(peer.tokens)}{checks}<td class=share>{share}<td>{peer.rounds:,}"
    )


def _describe_spot_checks(peer: Peer) -> str:
    if peer.has_failed:
        return "fails spot checks"
    if not peer.checked_tokens:
        return "unchecked"
    return f"{100 * peer.checked_tokens // max(1, peer.tokens)} % checked"


def _country_list(figures: Figures) -> str:
    if not figures.countries:
        return '<p class="empty">None yet.</p>'
    max_peers = max(country.peers for country in figures.countries)

    def item(country: Country) -> str:
        training_share = country.training / max_peers if figures.training else None
        bar = _bar(country.peers / max_peers, training_share)
        return f"<li><span>{escape(country.name)}</span><b>{country.peers:,}</b>{bar}"

    def html_list(countries: Sequence[Country]) -> str:
        return f"<ul>{''.join(map(item, countries))}</ul>"

    html = html_list(figures.countries[:_TOP_COUNTRIES])
    others = figures.countries[_TOP_COUNTRIES:]
    if others:
        html += f"<details><summary>{len(others)} more</summary>{html_list(others)}</details>"
    if 0 < figures.training < figures.peers:
        html += '<p class="note">The solid part of a bar is training now.</p>'
    return html
