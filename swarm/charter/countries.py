"""Reads countries as people type them, and names their ISO 3166-1 codes. Stored and signed formats hold only codes.

The names and their translations come from `pycountry`, which is loaded only when a name is needed.
"""

import gettext
import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from difflib import get_close_matches
from functools import cache
from pathlib import Path

from swarm.charter.rules import UNNAMED_JURISDICTION, is_jurisdiction
from swarm.errors import UsageError

MAX_CHARACTERS = 200
CODE_ALIASES = {"UK": "GB", "EL": "GR"}
"""Codes that people and the European Union use for two countries."""
_EVERYDAY = {
    "AE": ("UAE", "Emirates"),
    "BA": ("Bosnia",),
    "CD": ("DRC", "DR Congo", "Democratic Republic of the Congo", "Congo-Kinshasa"),
    "CG": ("Congo-Brazzaville",),
    "CI": ("Ivory Coast",),
    "CV": ("Cape Verde",),
    "GB": ("Britain", "Great Britain", "England", "Scotland", "Wales", "Northern Ireland", "Großbritannien"),
    "IN": ("Bharat",),
    "KR": ("한국", "Republic of Korea"),
    "MO": ("Macau",),
    "RU": ("Russia", "Россия", "Russland"),
    "TL": ("East Timor",),
    "TR": ("Turkey",),
    "TW": ("臺灣", "台灣", "台湾"),
    "US": ("America",),
}
"""Names in daily use that the standard and its translations lack."""
_NAMESAKES = ({"CD", "CG"}, {"KP", "KR"})
"""In many languages one word means either country, while the standard gives it to one of them."""
_QUALIFIER = re.compile(r"[,،(]")
"""Ends the short form of a name such as "Palestine, State of"."""
_ACCENTS = re.compile("[\u0300-\u036f]")
_MAX_SUGGESTED = 4
_SHORTEST_PART = 4

Index = Mapping[str, Counter[str]]
"""For each spelling, how many names of each country have it."""


def code_of(text: str, option: str, known: Collection[str] = ()) -> str:
    """The code for a typed code or name. Any two letters count as a code, since charters may make up their own.

    Args:
        option: named in the error.
        known: codes that stand for themselves, such as a charter's "UK".

    Raises:
        UsageError: the text names no country or several; the message suggests some.
    """
    if len(text) > MAX_CHARACTERS:
        raise UsageError(f"{option}: a country's name has at most {MAX_CHARACTERS} characters")
    key = _key(text)
    if is_jurisdiction(code := key.upper()):
        return code if code in known else CODE_ALIASES.get(code, code)
    if is_jurisdiction(code := text.strip()[:2].upper()) and "(" in text and key == _key(format_country(code)):
        return code_of(code, option, known)  # as our own messages write it
    meant = _meant(text)
    if len(meant) == 1:
        return meant[0]
    if meant:
        raise UsageError(f"{option}: {text!r} may be {' or '.join(map(format_country, meant))}: type the code")
    advice = f"did you mean {' or '.join(map(format_country, alike))}?" if (alike := _alike(key)) else ""
    raise UsageError(f"{option}: {text!r} is no country: {advice or 'type a name or an ISO 3166 code'}")


def format_country(code: str) -> str:
    """A code with its country's name, such as "DE (Germany)"; the code alone if it is no country's."""
    name = name_of(code)
    return code if name == code else f"{code} ({name})"


def name_of(code: str) -> str:
    """A country's English name; the code if it is no country's."""
    import pycountry

    if code == UNNAMED_JURISDICTION:
        return "no country named"
    country = pycountry.countries.get(alpha_2=CODE_ALIASES.get(code, code))
    return code if country is None else getattr(country, "common_name", country.name)


@cache
def all_codes() -> tuple[str, ...]:
    """The codes of all countries, in alphabetical order."""
    import pycountry

    return tuple(sorted(each.alpha_2 for each in pycountry.countries))


def format_countries(codes: Iterable[str]) -> str:
    return ", ".join(map(format_country, codes))


def _key(text: str) -> str:
    """A spelling without case, accents, spaces and punctuation."""
    plain = _ACCENTS.sub("", unicodedata.normalize("NFKD", text)).casefold().strip().removeprefix("the ")
    plain = re.sub(r"^st[. ]+(?=\w)", "saint", plain).replace("&", "and")
    return "".join(char for char in plain if unicodedata.category(char)[0] in "LMN")


def _meant(text: str) -> list[str]:
    key = _key(text)
    index = _english() if key in _english() else _translated()
    counts = index.get(key, Counter())
    # A few translations give a country another one's name: those lose against twice as many others.
    meant = {code for code, count in counts.items() if 2 * count > max(counts.values())}
    for pair in _NAMESAKES:
        if meant & pair and text.strip().isalpha() and not re.fullmatch("[a-z]{3}", key):
            meant |= {code for name, codes in index.items() if key in name for code in codes.keys() & pair}
    return sorted(meant)


def _alike(key: str) -> list[str]:
    """Countries whose names hold the spelling, or differ from it by a few letters."""
    holding = [name for name in _english() if len(key) >= _SHORTEST_PART and key in name]
    long_names = [name for name in _english() if len(name) >= _SHORTEST_PART]
    names = holding or get_close_matches(key, long_names, cutoff=0.75)
    names = names or get_close_matches(key, _translated(), n=1, cutoff=0.85)
    codes = (code for name in names for code in _english().get(name) or _translated()[name])
    return list(dict.fromkeys(codes))[:_MAX_SUGGESTED]


def _official() -> list[tuple[str, str]]:
    """The standard's English names, each with its code."""
    import pycountry

    fields = ("name", "common_name", "official_name")
    return [
        (name, each.alpha_2) for each in pycountry.countries for field in fields if (name := getattr(each, field, ""))
    ]


@cache
def _english() -> Index:
    import pycountry

    everyday = [(name, code) for code, names in _EVERYDAY.items() for name in names]
    return _index([*_official(), *everyday, *((each.alpha_3, each.alpha_2) for each in pycountry.countries)])


@cache
def _translated() -> Index:
    """Takes half a second."""
    import pycountry

    official, found = _official(), list[tuple[str, str]]()
    for path in Path(pycountry.LOCALES_DIR).glob("*/LC_MESSAGES/iso3166-1.mo"):
        with path.open("rb") as file:
            translate = gettext.GNUTranslations(file).gettext
        found += [(translated, code) for name, code in official if (translated := translate(name)) != name]
    return _index(found)


def _index(names: Iterable[tuple[str, str]]) -> Index:
    index: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for (name, code), count in Counter(names).items():
        for spelling in {name, _QUALIFIER.split(name)[0]}:
            index[_key(spelling)][code] += count
    index.pop("", None)
    return dict(index)
