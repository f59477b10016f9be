"""Guesses whose law applies to this machine, from signs that can be explained to the user."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from swarm.charter.manifest import Charter
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.platform import desktop

_ZONES = "usr/share/zoneinfo"


@dataclass(frozen=True)
class JurisdictionGuess:
    """A jurisdiction of the run, and the sign that speaks for it."""

    code: str
    because: str


def guess_jurisdiction(
    charter: Charter, residency: Sequence[str], root: Path = Path("/"), env: Mapping[str, str] = os.environ
) -> JurisdictionGuess | None:
    """Return the most likely of the run's jurisdictions, or None if no sign points to one of them.

    Args:
        residency: The jurisdictions in which the data has to stay, according to its policy.
    """
    codes = charter.jurisdictions
    if len(codes) == 1:
        return JurisdictionGuess(codes[0], "the run has no other one")

    signs_by_strength = (
        (residency[0] if len(set(residency)) == 1 else "", "the data has to stay there"),
        (_time_zone_country(root), "so says this machine's time zone"),
        (desktop.user_country(), "so says this machine's region"),
        (_locale_country(env), "so says this machine's language"),
        (UNNAMED_JURISDICTION, "nothing on this machine tells its country, and this run takes such peers"),
    )
    for code, because in signs_by_strength:
        if code in codes:
            return JurisdictionGuess(code, because)
    return None


def _time_zone_country(root: Path) -> str:
    """Return the country of a time zone such as Europe/Berlin, or "" for a zone without one, such as UTC."""
    zones = root / _ZONES
    try:
        link = (root / "etc/localtime").resolve()
        zone = str(link.relative_to(zones.resolve()))
        lines = (zones / "zone.tab").read_text(encoding="utf-8").splitlines()
    except OSError, ValueError:
        return ""

    for line in lines:
        columns = line.split("\t")  # country, coordinates, zone
        if not line.startswith("#") and len(columns) > 2 and columns[2] == zone:
            return columns[0]
    return ""


def _locale_country(env: Mapping[str, str]) -> str:
    """Return the country in a locale, such as DE for de_DE.UTF-8."""
    locale = env.get("LC_ALL") or env.get("LANG") or ""
    language_and_country = locale.partition(".")[0].partition("@")[0]
    return language_and_country.partition("_")[2]
