"""Breaks that are accepted, because the release itself gave something wrong: each by its place, with the reason."""

CORRECTED: dict[str, str] = {}
