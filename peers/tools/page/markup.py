"""Turns the figures into the page's files. Each file stands alone: it has no script, and loads nothing.

Every text of a stranger passes `_text`. In the chart, labels stand at percentages and only the lines are stretched, so
one drawing fits every width.
"""

import base64
import hashlib
import math
from collections.abc import Sequence
from html import escape
from importlib.resources import files
from itertools import count

import msgspec

from peers.terminal.figures import (
    format_count,
    format_date,
    format_date_and_time,
    format_mbit_s,
    format_percent,
    format_short_number,
    format_size,
)
from peers.tools.page.figures import Country, Figures, Loss, Peer, Rollback
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.text.display_names import SHORT_ID_LENGTH
from swarm.text.escaping import shell_word

_LOG_FROM = 2.5
"""Losses further apart than this factor get a logarithmic axis, on which their long tail can still be read."""
_LOG_STEPS = (1, 1.5, 2, 2.5, 3, 4, 5, 6, 8)
_HIGHEST = 2.0
"""The axis ends at so many times the first loss: a ruined model must not flatten the rest of the curve."""
_MIN_LOSS = 1e-3
_MARGIN = 0.06
INDEX, FIGURES, CREDIT, CREDIT_FIGURES = "index.html", "page.json", "credit.html", "credit.json"
TOP_PEERS, _TOP_COUNTRIES, _LISTED_ROLLBACKS = 12, 13, 3
_DAY_S = 86_400
_STYLE = files("peers.tools.page").joinpath("style.css").read_text(encoding="utf-8")
_STYLE_HASH = base64.b64encode(hashlib.sha256(_STYLE.encode()).digest()).decode()
POLICY = f"default-src 'none'; style-src 'sha256-{_STYLE_HASH}'; img-src data:; base-uri 'none'; form-action 'none'"
"""The content security policy. The one image is the empty icon, which keeps browsers from asking for one."""
UV_URL = "https://docs.astral.sh/uv/getting-started/installation/"
_INSTALL = "uv tool install --python 3.11 --torch-backend auto --compile-bytecode git+"
"""The sandboxed trainer cannot store bytecode, so without that option it would compile torch at every start."""
_STATES = {
    "waiting": "Waiting for the first round",
    "training": "Training",
    "paused": "Paused",
    "finished": "Finished",
    "expired": "Ended",
}
_CREDIT_RULE = (
    "Tokens are the peers' own claims, as the commit records weigh them. Rounds that were rolled back count for nobody."
)
_AUDIT_RULE = " Checked tokens came while the peer passed audits by other peers, which begin with four trainers."
Tile = tuple[str, str, str, float | None]
"""A label, a figure, the words after it, and the share that is done."""


class _Axes:
    """Places tokens and losses, in per cent from the top left."""

    def __init__(self, figures: Figures) -> None:
        points = [*figures.curve, *(point for each in figures.rollbacks for point in each.lost_curve)]
        losses = [max(point.loss, _MIN_LOSS) for point in points]
        self.tokens = max(1, figures.tokens, *(point.tokens for point in points))
        low, high = min(losses), min(max(losses), _HIGHEST * losses[0])
        self.is_log = high > _LOG_FROM * low
        margin = max(_MARGIN * (self._scaled(high) - self._scaled(low)), 0.01)
        self._low, self._high = self._scaled(low) - margin, self._scaled(high) + margin

    def x(self, tokens: float) -> float:
        return round(100 * tokens / self.tokens, 2)

    def y(self, loss: float) -> float:
        return round(max(0.0, 100 * (self._high - self._scaled(loss)) / (self._high - self._low)), 2)

    def loss_ticks(self) -> list[float]:
        if not self.is_log:
            return _ticks(max(0.0, self._low), self._high, 6)
        steps = (step * 10.0**power for power in range(-3, 4) for step in _LOG_STEPS)
        found = [loss for loss in steps if self._low <= self._scaled(loss) <= self._high]
        return found[:: -(-len(found) // 8)]

    def line(self, points: Sequence[Loss]) -> str:
        return "M" + "L".join(f"{self.x(point.tokens):g} {self.y(point.loss):g}" for point in points)

    def _scaled(self, loss: float) -> float:
        return math.log(max(loss, _MIN_LOSS)) if self.is_log else loss


def _ticks(low: float, high: float, most: float) -> list[float]:
    """Round numbers from `low` to `high`, at most `most` steps apart."""
    first = math.floor(math.log10((high - low) / most))
    step = next(
        step for power in count(first) for digit in (1, 2, 5) if (step := digit * 10.0**power) * most >= high - low
    )
    return [step * number for number in range(math.ceil(low / step), math.floor(high / step) + 1)]


def chart(figures: Figures) -> str:
    """The drawing of a curve with at least one point."""
    axes, first, last = _Axes(figures), figures.curve[0], figures.curve[-1]
    scale = ", on a logarithmic axis" if axes.is_log else ""
    title = f"Held-out loss from {first.loss:.2f} in round {first.round:,} to {last.loss:.2f} in round {last.round:,}"
    parts = [f"<title>{title}{scale}</title>"]
    for loss in axes.loss_ticks():
        y = f"{axes.y(loss):g}%"
        parts.append(
            f'<line class="grid" x2="100%" y1="{y}" y2="{y}"/><text x="-8" y="{y}" class="left">{loss:.4g}</text>'
        )
    for tokens in _ticks(0, max(axes.tokens, 6), 5.5):
        if tokens <= axes.tokens:
            parts.append(
                f'<text x="{axes.x(tokens):g}%" y="100%" dy="20" class="below">{format_short_number(tokens)}</text>'
            )
    line = axes.line(figures.curve)
    lost = "".join(axes.line(each.lost_curve) for each in figures.rollbacks if each.lost_curve)
    parts += [
        '<svg viewBox="0 0 100 100" preserveAspectRatio="none">',
        f'<path class="area" d="{line}V100H{axes.x(first.tokens):g}Z"/>',
        f'<path class="lost" d="{lost}"/>' if lost else "",
        f'<path class="line" d="{line}"/></svg><line class="axis" x2="100%" y1="100%" y2="100%"/>',
    ]
    for each in figures.rollbacks:
        x = f"{axes.x(each.tokens):g}%"
        parts.append(f'<line class="rollback" x1="{x}" x2="{x}" y2="100%"/>')
    look = "end alarming" if figures.alarm else "end"
    parts.append(f'<circle class="{look}" cx="{axes.x(last.tokens):g}%" cy="{axes.y(last.loss):g}%" r="4.5"/>')
    return f'<div class="chart"><svg role="img">{"".join(parts)}</svg></div>'


def render_files(figures: Figures) -> dict[str, bytes]:
    """The files by name. Those that others link to come first."""
    top = msgspec.structs.replace(figures, credit=figures.credit[:TOP_PEERS])
    return {
        FIGURES: msgspec.json.encode(top),
        CREDIT_FIGURES: msgspec.json.encode({"round": figures.round, "credit": figures.credit}),
        CREDIT: _document(figures, "Credit \N{MIDDLE DOT} ", _all_credit(figures)),
        INDEX: _document(figures, "", _front(top)),
    }


def _text(text: str) -> str:
    """Escaped, and isolated: right-to-left letters do not reorder their neighbours."""
    return f"<bdi>{escape(text)}</bdi>"


def _document(figures: Figures, title: str, main: str) -> bytes:
    origin = f", continued from {_text(figures.origin)}" if figures.origin else ""
    model = f"One language model of {format_short_number(figures.parameters)} parameters{origin}"
    if figures.frozen_parameters:
        frozen = f"{_text(figures.origin)}, a frozen language model of {format_short_number(figures.frozen_parameters)} parameters"
        model = f"One adapter of {format_short_number(figures.parameters)} parameters for {frozen}"
    verb = "trained" if figures.is_over else "train"
    record = f" \N{MIDDLE DOT} record <code>{figures.record[:16]}</code>" if figures.record else ""
    about = f'<p class="lead" id="description">{_text(figures.description)}</p>' * bool(figures.description)
    contact = f'<p class="lead" id="contact">Contact: {_text(figures.contact)}</p>' * bool(figures.contact)
    state = _STATES[figures.state]
    if figures.may_be_behind and not figures.is_over:
        state = "State unknown"
    return f"""<!doctype html>
<html lang="en"><head><meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="{POLICY}">
<meta name="viewport" content="width=device-width, initial-scale=1"><meta name="referrer" content="no-referrer">
<title>{title}{escape(figures.name)}</title><link rel="icon" href="data:,">
<style>{_STYLE}</style></head>
<body><header><p class="brand"><span class="mark"></span>A Tapestry run</p>
<p id="state" class="pill {figures.state}">{state}</p>
<h1>{_text(figures.name)}</h1>{about}
<p class="lead">{model}. Its peers {verb} it together, with no coordinator.</p>{contact}</header>
<main>{_behind(figures)}{main}</main>
<footer><p>Updated {format_date_and_time(figures.updated)}, at round {figures.round:,}. Peers choose their own names.</p>
<p>Run <code>{figures.run_id[:16]}</code>{record} \N{MIDDLE DOT} <a href="{FIGURES}">{FIGURES}</a> \N{MIDDLE DOT} \
<a href="credit.json">credit.json</a></p></footer></body></html>
""".encode()


def _front(figures: Figures) -> str:
    more = f'<p class="more"><a href="credit.html">All {figures.peers:,} peers</a></p>' * (figures.peers > TOP_PEERS)
    return f"""{_alarm(figures)}{_tiles(figures)}{_loss(figures)}{_join(figures)}
<div class="pair"><section id="credit"><h2>Credit</h2>{_credit(figures)}{more}</section>
<section id="countries"><h2>Peers by country <small>self-declared</small></h2>{_countries(figures)}</section></div>"""


def _all_credit(figures: Figures) -> str:
    shown = len(figures.credit)
    scope = format_count(shown, "peer") if shown == figures.peers else f"the first {shown:,} of {figures.peers:,} peers"
    return f"""<p class="back"><a href="{INDEX}">Back to the run</a></p>
<section id="credit"><h2>Credit <small>{scope}</small></h2>{_credit(figures)}</section>"""


def _behind(figures: Figures) -> str:
    if not figures.may_be_behind:
        return ""
    known = f"Its figures end at round {figures.round:,}" if figures.round else "It knows of no round"
    return f"""<section id="behind" role="status"><h2>This page may be out of date</h2>
<p>It has not heard from enough of the run's peers. {known}, but the run may be further, or have finished.</p>
</section>"""


def _alarm(figures: Figures) -> str:
    if (jump := figures.alarm) is not None:
        title = "The held-out loss has jumped"
        text = f"""<p>It went from {jump.good_loss:.2f} after round {jump.good_round:,} to {jump.loss:.2f} after round \
{jump.round:,}. The founder can go back:</p><code>tapestry run rollback INVITE <span>--identity KEY</span> \
<span>--before {jump.before}</span></code>"""
    elif (better := figures.better) is not None:
        title = "An earlier model was better"
        text = f"<p>After round {better.round:,}, the held-out loss was {better.loss:.3f}.</p>"
    elif (stall := figures.stall) is not None and not figures.is_over:
        title = "The held-out loss has stopped falling"
        text = f"<p>It was {stall.good_loss:.3f} after round {stall.good_round:,}, and has not improved since.</p>"
    else:
        return ""
    return f'<section id="alarm" role="alert"><h2>{title}</h2>{text}</section>'


def tiles_of(figures: Figures) -> tuple[Tile, ...]:
    """Loss, tokens, time and peers, in the words of the page, `watch` and the dashboard."""
    label, loss, since = "Held-out loss", "\N{EN DASH}", "none on record"
    if figures.loss is not None:
        first, last = figures.curve[0], figures.curve[-1]
        loss, since = f"{figures.loss:.3f}", f"in round {last.round:,}, from {first.loss:.3f} in round {first.round:,}"
        if figures.is_loss_old:
            unscored = "the final model has no score. Get one with: tapestry eval INVITE --text DIR"
            why = unscored if figures.is_over else f"the run is at round {figures.round:,}"
            label, since = "Old held-out loss", f"in round {last.round:,}; {why}"
    of_plan, share = f"in {format_count(figures.round, 'round')}", None
    if figures.planned_tokens:
        share = figures.tokens / figures.planned_tokens
        of_plan = f"{format_percent(share)} of {format_short_number(figures.planned_tokens)}"
    planned_s = figures.expires - figures.created
    passed_s = min(max(0, figures.updated - figures.created), planned_s - 1)
    of_days = f"of {-(-planned_s // _DAY_S):,}, to {format_date(figures.expires)}"
    time = ("Day", f"{passed_s // _DAY_S + 1:,}", of_days, passed_s / planned_s)
    if figures.is_over:
        time = ("Rounds", f"{figures.round:,}", f"since {format_date(figures.created)}", None)
    return (
        (label, loss, since, None),
        ("Tokens", format_short_number(figures.tokens), of_plan, share),
        time,
        ("Peers", f"{figures.peers:,}", f"{figures.training:,} training now", None),
    )


def _tiles(figures: Figures) -> str:
    tiles = ((*words, "" if share is None else _bar(share)) for *words, share in tiles_of(figures))
    cells = (f"<div><dt>{name}</dt><dd><b>{big}</b>{escape(small)}{bar}</dd></div>" for name, big, small, bar in tiles)
    return f'<dl id="tiles">{"".join(cells)}</dl>'


def _bar(share: float, inner: float | None = None) -> str:
    """With `inner`, the bar is pale, and solid up to that share."""
    widths = (("full", share),) if inner is None else (("pale", share), ("full", inner))
    parts = "".join(f'<rect class="{look}" width="{min(width, 1):.1%}" height="100%"/>' for look, width in widths)
    return f'<svg class="bar" aria-hidden="true">{parts}</svg>'


def _loss(figures: Figures) -> str:
    if figures.curve:
        drawn = chart(figures)
    elif figures.round:
        drawn = '<p class="empty">No record has a held-out loss. Peers state one if they train on the run\'s text.</p>'
    else:
        drawn = '<p class="empty">The curve begins with the first round.</p>'
    notes = "".join(f"<li>{_rollback(each)}</li>" for each in figures.rollbacks[-_LISTED_ROLLBACKS:])
    listed = f'<ul id="rollbacks">{notes}</ul>' if notes else ""
    heading = "<h2>Held-out loss <small>nats a token, over tokens trained</small></h2>"
    return f'<section id="loss">{heading}{drawn}{listed}</section>'


def _rollback(rollback: Rollback) -> str:
    if not rollback.lost_rounds:
        return f"The founder restarted the run from round {rollback.round:,}."
    lost = format_count(rollback.lost_rounds, "round")
    lost += f" with {format_short_number(rollback.lost_tokens)} tokens" if rollback.lost_tokens else ""
    return f"The founder rolled the run back to round {rollback.round:,}, and gave up {lost}."


def _join(figures: Figures) -> str:
    invite, after = figures.invite or "INVITE", "" if figures.invite else " Ask the founder for the invite."
    before = ""
    if figures.is_over:
        title, line = "Take the model home", f"tapestry export {invite} --out model/"
        text = "The export is verified against the run's commit records."
    else:
        title, line = "Take part", f"tapestry service install {invite}" + " --data FOLDER" * (not figures.has_text)
        text = """Tapestry checks your machine, says what the run costs it, and asks before it trains in the background.
Add <code>--name TEXT</code> to be named on this page. <code>tapestry status</code> shows what you have given, and
<code>tapestry service remove</code> ends it. To stay in a terminal, give <code>tapestry join</code> the same invite."""
        text += "" if figures.has_text else " FOLDER holds your own text, which stays on your machine."
        text += "" if figures.is_open else " A member must admit your machine."
        if needs := figures.needs:
            before = f"""<p id="needs">You need about {format_size(needs.gpu_bytes)} on a GPU, \
{format_size(needs.memory_bytes)} of memory, {format_size(needs.disk_bytes)} of disk beside PyTorch, and an upload of at \
least {format_mbit_s(needs.link_bps)}. A smaller GPU or a CPU needs more memory, and is slower.</p>"""
    if figures.install_from:
        before += f"""<p>On Linux, macOS, or Windows with WSL2, install git and <a href="{UV_URL}">uv</a>. Then type:
</p><pre><code>{_INSTALL}{escape(shell_word(figures.install_from))}</code></pre>"""
    else:
        after += " The founder can tell you where to get Tapestry."
    return f"""<section id="join"><h2>{title}</h2>{before}<pre><code>{escape(line)}</code></pre>
<p>{text}{after}</p></section>"""


def _credit(figures: Figures) -> str:
    if not figures.credit:
        return '<p class="empty">No round has counted a peer yet. Yours can be the first.</p>'
    countries = {each.code: escape(each.name) for each in figures.countries}
    rows = "\n".join(_row(rank, peer, countries[peer.country], figures) for rank, peer in enumerate(figures.credit, 1))
    legend = '<i class="on"></i>Training now. ' * bool(figures.training)
    return f"""<table><thead><tr><th class="rank">#<th>Peer<th class="number">Tokens<th class="number share">Share\
<th class="number">Rounds</thead><tbody>{rows}</tbody></table>
<p class="note">{legend}{_CREDIT_RULE}{_AUDIT_RULE * figures.is_audited}</p>"""


def _row(rank: int, peer: Peer, country: str, figures: Figures) -> str:
    name = _text(peer.name) if peer.name else f"<em>{'banned' if peer.is_banned else 'no name'}</em>"
    dot = '<i class="on" role="img" aria-label="training now"></i>' * peer.is_training
    place = "" if peer.country == UNNAMED_JURISDICTION else f" <span>{country}</span>"
    share = escape(format_percent(peer.tokens / max(1, figures.tokens)))
    checked = f"{100 * peer.checked_tokens // max(1, peer.tokens)} % checked" if peer.checked_tokens else "unchecked"
    checked = f"<small>{'fails audits' if peer.has_failed else checked}</small>" * figures.is_audited
    return (
        f"<tr><td>{rank}<th scope=row>{name}<small>{dot}<code>{escape(peer.peer[-SHORT_ID_LENGTH:])}</code>{place}</small>"
        f"<td>{format_short_number(peer.tokens)}{checked}<td class=share>{share}<td>{peer.rounds:,}"
    )


def _countries(figures: Figures) -> str:
    if not figures.countries:
        return '<p class="empty">None yet.</p>'
    most = max(each.peers for each in figures.countries)

    def row(country: Country) -> str:
        bar = _bar(country.peers / most, country.training / most if figures.training else None)
        return f"<li><span>{escape(country.name)}</span><b>{country.peers:,}</b>{bar}"

    def listed(countries: Sequence[Country]) -> str:
        return f"<ul>{''.join(map(row, countries))}</ul>"

    top, rest = figures.countries[:_TOP_COUNTRIES], figures.countries[_TOP_COUNTRIES:]
    more = f"<details><summary>{len(rest)} more</summary>{listed(rest)}</details>" if rest else ""
    legend = '<p class="note">The solid part of a bar is training now.</p>' * (0 < figures.training < figures.peers)
    return listed(top) + more + legend
