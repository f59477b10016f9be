"""Formats sizes, speeds, counts and times for people: in commands, in `watch` and on the page."""

from datetime import UTC, datetime

_UNITS = ((1e12, "T"), (1e9, "B"), (1e6, "M"), (1e3, "k"))


def in_bytes(count: float) -> str:
    """A number of bytes, such as "1.2 MB"."""
    if count < 1000:
        return f"{count:.0f} bytes"
    for unit in ("kB", "MB", "GB"):
        count /= 1000
        if count < 999.5:
            return f"{count:.1f} {unit}" if count < 99.95 else f"{count:.0f} {unit}"
    return f"{count / 1000:,.1f} TB"


def format_mbit_s(rate_bps: float) -> str:
    """The speed of a link, such as "20 Mbit/s"."""
    return f"{rate_bps / 1e6:.2g} Mbit/s" if rate_bps < 10e6 else f"{rate_bps / 1e6:,.0f} Mbit/s"


def format_duration(seconds: float) -> str:
    """A span of time, such as "25 min"."""
    units = (("days", 86_400), ("h", 3_600), ("min", 60))
    name, unit_s = next(((name, unit_s) for name, unit_s in units if seconds >= 2 * unit_s), ("s", 1))
    return f"{seconds / unit_s:,.0f} {name}"


def format_large_number(number: int) -> str:
    """A large number, such as "1.24 billion"."""
    for unit, of_unit in (("trillion", 1e12), ("billion", 1e9), ("million", 1e6)):
        if number >= of_unit:
            return f"{number / of_unit:.3g} {unit}"
    return f"{number:,}"


def format_count(count: int, noun: str) -> str:
    """A number with its noun, such as "1 shard" or "2,000 shards"."""
    return f"{count:,} {noun}" + "s" * (count != 1)


def format_short_number(count: float) -> str:
    """A count with three digits, such as "1.24 B". The space does not break."""
    rounded = float(f"{count:.3g}")
    size, unit = next(((size, unit) for size, unit in _UNITS if rounded >= size), (1, ""))
    return f"{rounded / size:g}\N{NO-BREAK SPACE}{unit}" if unit else f"{rounded:g}"


def format_percent(share: float) -> str:
    """A share, such as "42%". Only all of it is 100%, and only none of it 0%."""
    if 0 < share < 0.001:
        return "<0.1%"
    return f"{share:.1%}" if 0 < share < 0.0995 else f"{min(share, 0.99) if share < 1 else 1:.0%}"


def format_date(unix_s: int) -> str:
    """A date, such as "13 Sep 2026". Its spaces do not break."""
    time = datetime.fromtimestamp(unix_s, UTC)
    return f"{time.day} {time:%b %Y}".replace(" ", "\N{NO-BREAK SPACE}")


def format_date_and_time(unix_s: int) -> str:
    return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%d %H:%M} UTC"
