"""Formats sizes, speeds, counts and times for people: in commands, in `watch` and on the page."""

from datetime import UTC, datetime

from swarm.text.durations import format_duration as format_duration

_SHORT_UNITS = ((1e12, "T"), (1e9, "B"), (1e6, "M"), (1e3, "k"))


def format_size(count: float) -> str:
    """Format a number of bytes, such as "1.2 MB"."""
    if count < 1000:
        return f"{count:.0f} bytes"
    for unit in ("kB", "MB", "GB"):
        count /= 1000
        # The limits lie where rounding would add a digit: 99.95 prints as 100.0, and 999.5 as 1000.
        if count < 99.95:
            return f"{count:.1f} {unit}"
        if count < 999.5:
            return f"{count:.0f} {unit}"
    return f"{count / 1000:,.1f} TB"


def format_mbit_s(rate_bps: float) -> str:
    """Format the speed of a link, such as "20 Mbit/s"."""
    if rate_bps < 10e6:
        return f"{rate_bps / 1e6:.2g} Mbit/s"
    return f"{rate_bps / 1e6:,.0f} Mbit/s"


def format_large_number(number: int) -> str:
    """Format a large number in words, such as "1.24 billion"."""
    for unit, size in (("trillion", 1e12), ("billion", 1e9), ("million", 1e6)):
        if number >= size:
            return f"{number / size:.3g} {unit}"
    return f"{number:,}"


def format_count(count: int, noun: str) -> str:
    """Format a number with its noun, such as "1 shard" or "2,000 shards"."""
    plural = "" if count == 1 else "s"
    return f"{count:,} {noun}{plural}"


def format_short_number(count: float) -> str:
    """Format a number with three digits and a non-breaking space, such as "1.24 B"."""
    rounded = float(f"{count:.3g}")
    for size, unit in _SHORT_UNITS:
        if rounded >= size:
            return f"{rounded / size:g}\N{NO-BREAK SPACE}{unit}"
    return f"{rounded:g}"


def format_percent(share: float) -> str:
    """Format a share, such as "42%". Rounding never turns a part into "100%" or "0%"."""
    if 0 < share < 0.001:
        return "<0.1%"
    if 0 < share < 0.0995:
        return f"{share:.1%}"
    if share < 1:
        return f"{min(share, 0.99):.0%}"
    return "100%"


def format_date(unix_s: int) -> str:
    """Format a date with non-breaking spaces, such as "13 Sep 2026"."""
    time = datetime.fromtimestamp(unix_s, UTC)
    return f"{time.day} {time:%b %Y}".replace(" ", "\N{NO-BREAK SPACE}")


def format_date_and_time(unix_s: int) -> str:
    """Format a moment, such as "2026-09-13 08:30 UTC"."""
    return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%d %H:%M} UTC"
