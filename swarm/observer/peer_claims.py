"""Turns what a peer claims about itself into *observations*, the input of the status displays (`swarm.telemetry`).

A peer's *announcement* is its entry in the DHT, and its *summary* has the figures that it reports to an observer. Both
are signed, but may come from a stranger. So texts are made safe to display, and impossible numbers are refused.
"""

from msgspec import convert
from msgspec.structs import replace

from swarm.charter import passport as passports
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.telemetry import seen
from swarm.text.escaping import printable

_MAX_TEXT_CHARACTERS = 80
_MAX_LISTED = 128
_MAX_FIGURE = wire.MAX_ROUND**2
"""A bound that no honest figure reaches, whatever its unit."""


def announcement_to_seen(announcement: wire.Announcement, now_s: float) -> seen.Announced:
    """Turn a verified entry of the DHT into an observation."""
    if announcement.dialable:
        reach = "direct"
    elif announcement.is_proxied:
        reach = "through a proxy"
    else:
        reach = "behind NAT"
    passport = passports.decode(announcement.passport).payload
    return seen.Announced(
        peer=announcement.peer,
        at=now_s,  # by our own clock, so that a peer with a slow clock does not look silent
        region=passport.region,
        member=passport.member,
        phase=safe_text(announcement.phase),
        round=max(0, announcement.round - 1),  # it announces the round in progress, and displays show the last one
        tokens_per_s=announcement.tokens_per_s,
        reach=reach,
    )


def summary_to_seen(peer: PeerId, summary: wire.Summary, now_s: float) -> seen.PeerSummary:
    """Turn a peer's summary into an observation. Raises ProtocolError if its figures are impossible."""
    _check_summary(summary)
    parts = {part.round: convert(part, seen.RoundFigures, from_attributes=True) for part in summary.rounds}
    links = tuple(
        seen.Recipient(peer=safe_text(link.peer), region=safe_text(link.region), bytes=link.bytes)
        for link in summary.links
    )
    # Only the age of the commit is taken from the peer, whose clock may be minutes off.
    commit_age_s = min((summary.at - part.at for part in summary.rounds), default=None)
    return seen.PeerSummary(
        peer=peer,
        at=now_s,
        round=summary.round,
        isolation=safe_text(summary.isolation),
        reach=safe_text(summary.reach),
        tokens_per_s=float(summary.tokens_per_s),
        loss=summary.loss,
        bytes_by_kind={safe_text(traffic.kind): traffic.bytes for traffic in summary.sent},
        refused=summary.refused,
        denied=summary.denied,
        aborted=summary.aborted,
        lost=summary.lost,
        epsilon=summary.epsilon,
        delta=summary.delta,
        rounds={number: replace(part, committed=True) for number, part in parts.items()},
        links=links,
        committed_at=None if commit_age_s is None else now_s - max(0.0, commit_age_s),
    )


def _check_summary(summary: wire.Summary) -> None:
    """Raise ProtocolError if a summary has a negative, huge or NaN figure, or lists too much."""
    numbers: list[float | None] = [summary.at, summary.tokens_per_s, summary.delta, summary.loss, summary.epsilon]
    for part in summary.rounds:
        numbers += [part.at, part.seconds, part.form_s, part.reduce_s, part.loss, part.held_out]
        numbers += [part.round, part.tokens, part.inside_bytes, part.across_bytes]
    numbers += [*(summary.fault or ()), *(summary.too_slow_s or ())]
    numbers += [summary.round, summary.refused, summary.denied, summary.aborted, summary.lost]
    numbers += [traffic.bytes for traffic in (*summary.sent, *summary.links)]
    if not all(number is None or 0 <= number <= _MAX_FIGURE for number in numbers):  # a NaN is in no range
        raise ProtocolError("a summary with a figure that is out of range")
    if max(len(summary.rounds), len(summary.links), len(summary.sent)) > _MAX_LISTED:
        raise ProtocolError("a summary that is too long")


def safe_text(text: str) -> str:
    """Return a stranger's text shortened and without control characters."""
    return printable(text[:_MAX_TEXT_CHARACTERS])
