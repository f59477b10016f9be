"""Guesses the jurisdiction of this machine from signs that can be reported."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from swarm.charter.manifest import Charter
from swarm.charter.rules import UNNAMED_JURISDICTION

_ZONES = "usr/share/zoneinfo"


@dataclass(frozen=True)
class JurisdictionGuess:
    """A jurisdiction of the run, and the sign that speaks for it."""

    code: str
    because: str


def guess_jurisdiction(
    charter: Charter, residency: Sequence[str], root: Path = Path("/"), env: Mapping[str, str] = os.environ
) -> JurisdictionGuess | None:
    """The most likely jurisdiction among those of the run; None without any sign.

    Args:
        residency: jurisdictions in which the data has to stay, by its policy.
    """
    codes = charter.jurisdictions
    if len(codes) == 1:
        return JurisdictionGuess(codes[0], "the run has no other one")
    signs = (
        (residency[0] if len(set(residency)) == 1 else "", "the data has to stay there"),
        (_time_zone_country(root), "so says this machine's time zone"),
        (_locale_country(env), "so says this machine's language"),
        (UNNAMED_JURISDICTION, "nothing on this machine tells its country, and this run takes such peers"),
    )
    return next((JurisdictionGuess(code, because) for code, because in signs if code in codes), None)


def _time_zone_country(root: Path) -> str:
    """The country of a time zone such as Europe/Berlin; empty for a zone without a country, such as UTC."""
    zones = root / _ZONES
    try:
        link = (root / "etc/localtime").resolve()
        zone = str(link.relative_to(zones.resolve()))
        lines = (zones / "zone.tab").read_text().splitlines()
    except (OSError, ValueError):
        return ""
    found = (line.split("\t") for line in lines if not line.startswith("#"))
    return next((fields[0] for fields in found if fields[2:3] == [zone]), "")


def _locale_country(env: Mapping[str, str]) -> str:
    """The country in a locale: DE for de_DE.UTF-8."""
    text = env.get("LC_ALL") or env.get("LANG") or ""
    return text.partition(".")[0].partition("@")[0].partition("_")[2]
