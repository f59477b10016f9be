"""Formats the page's numbers and times."""

from datetime import UTC, datetime

_UNITS = ((1e12, "T"), (1e9, "B"), (1e6, "M"), (1e3, "k"))


def short(count: float) -> str:
    """A count with three digits, such as "1.24 B". The space does not break."""
    rounded = float(f"{count:.3g}")
    size, unit = next(((size, unit) for size, unit in _UNITS if rounded >= size), (1, ""))
    return f"{rounded / size:g}\N{NO-BREAK SPACE}{unit}" if unit else f"{rounded:g}"


def percent(share: float) -> str:
    """A share, such as "42%". Only all of it is 100%, and only none of it 0%."""
    if 0 < share < 0.001:
        return "<0.1%"
    return f"{share:.1%}" if 0 < share < 0.0995 else f"{min(share, 0.99) if share < 1 else 1:.0%}"


def day(unix_s: int) -> str:
    """A date, such as "13 Sep 2026". Its spaces do not break."""
    time = datetime.fromtimestamp(unix_s, UTC)
    return f"{time.day} {time:%b %Y}".replace(" ", "\N{NO-BREAK SPACE}")


def minute(unix_s: int) -> str:
    return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%d %H:%M} UTC"
