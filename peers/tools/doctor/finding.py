"""Defines the findings that the checks of `tapestry doctor` return."""

from dataclasses import dataclass, replace
from enum import StrEnum


class Verdict(StrEnum):
    """How much a finding matters."""

    GOOD = "good"
    NOTE = "note"
    """Taking part works, but less well than it could."""
    WRONG = "wrong"
    """Taking part does not work until this is mended."""


@dataclass(frozen=True)
class Finding:
    """The result of one check, which is one line of the report. The field names are keys of the `--json` output."""

    check: str
    """The name of what was checked, such as "memory"."""
    verdict: Verdict
    found: str
    """What the check has found."""
    remedy: str = ""
    """Advice for the user; empty if there is nothing to do."""

    def for_json(self) -> Finding:
        """Return this finding with the check's released name, in which a memory mode is called a rung."""
        if self.check == "memory mode":
            return replace(self, check="rung")
        if self.check.endswith(" mode"):
            return replace(self, check=self.check.removesuffix("mode") + "rung")
        return self


def good(check: str, found: str) -> Finding:
    """Return a finding that needs no action."""
    return Finding(check, Verdict.GOOD, found)


def note(check: str, found: str, remedy: str) -> Finding:
    """Return a finding about something that could be better."""
    return Finding(check, Verdict.NOTE, found, remedy)


def wrong(check: str, found: str, remedy: str) -> Finding:
    """Return a finding about something that keeps the machine from taking part."""
    return Finding(check, Verdict.WRONG, found, remedy)
