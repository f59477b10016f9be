"""Formats durations for people."""


def format_duration(seconds: float) -> str:
    """Format a duration in the largest unit that fits into it at least twice, such as "25 min"."""
    for unit, unit_s in (("days", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= 2 * unit_s:
            return f"{seconds / unit_s:,.0f} {unit}"
    return f"{seconds:,.0f} s"
