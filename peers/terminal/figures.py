"""Formats sizes and speeds for people."""


def in_bytes(count: float) -> str:
    """A number of bytes, such as "1.2 MB"."""
    if count < 1000:
        return f"{count:.0f} bytes"
    for unit in ("kB", "MB", "GB"):
        count /= 1000
        if count < 999.5:
            return f"{count:.1f} {unit}" if count < 99.95 else f"{count:.0f} {unit}"
    return f"{count / 1000:,.1f} TB"


def in_mbit_s(rate_bps: float) -> str:
    """The speed of a link, such as "20 Mbit/s"."""
    return f"{rate_bps / 1e6:.2g} Mbit/s" if rate_bps < 10e6 else f"{rate_bps / 1e6:,.0f} Mbit/s"


def in_time(seconds: float) -> str:
    """A span of time, such as "25 min"."""
    units = (("days", 86_400), ("h", 3_600), ("min", 60))
    name, unit_s = next(((name, unit_s) for name, unit_s in units if seconds >= 2 * unit_s), ("s", 1))
    return f"{seconds / unit_s:,.0f} {name}"


def in_words(number: int) -> str:
    """A large number, such as "1.24 billion"."""
    for unit, of_unit in (("billion", 1e9), ("million", 1e6)):
        if number >= of_unit:
            return f"{number / of_unit:.3g} {unit}"
    return f"{number:,}"


def counted(count: int, noun: str) -> str:
    """A number with its noun, such as "1 shard" or "2,000 shards"."""
    return f"{count:,} {noun}" + "s" * (count != 1)
