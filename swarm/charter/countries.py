"""Converts between ISO 3166-1 codes and the names of countries, as people type them in any language.

Stored and signed formats contain only codes. The names and their translations come from `pycountry`, which is imported
only when a name is needed.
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
"""The unofficial codes that people and the European Union use for two countries."""
_EVERYDAY_NAMES = {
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
"""Common names that the standard and its translations lack."""
_NAMESAKES = ({"CD", "CG"}, {"KP", "KR"})
"""The Congos and the Koreas. In many languages one word means either, although the standard gives it to only one."""
_QUALIFIER = re.compile(r"[,،(]")
"""Marks the end of the short form in a name such as "Palestine, State of"."""
_ACCENTS = re.compile("[\u0300-\u036f]")
_MAX_SUGGESTIONS = 4
_MIN_PARTIAL_LENGTH = 4
"""Shorter texts and names are too ambiguous for suggestions by substring or similarity."""

Index = Mapping[str, Counter[str]]
"""Maps each normalised spelling to the countries that have it, each with the number of its names that do."""


def code_of(text: str, option: str, known: Collection[str] = ()) -> str:
    """Return the code for a typed code or name. Any two letters are a code, because charters may invent their own.

    Args:
        option: The command-line option that the error message names.
        known: Codes that must not be treated as aliases, such as a charter's own "UK".

    Raises:
        UsageError: The text matches no country, or several. The message makes suggestions.
    """
    if len(text) > MAX_CHARACTERS:
        raise UsageError(f"{option}: a country's name has at most {MAX_CHARACTERS} characters")

    key = _normalise(text)
    code = key.upper()
    if is_jurisdiction(code):
        return code if code in known else CODE_ALIASES.get(code, code)

    # Accept "DE (Germany)" too, which is how our own messages write a country.
    code = text.strip()[:2].upper()
    if is_jurisdiction(code) and "(" in text and key == _normalise(format_country(code)):
        return code_of(code, option, known)

    matches = _find_by_name(text)
    if len(matches) == 1:
        return matches[0]
    if matches:
        raise UsageError(f"{option}: {text!r} may be {' or '.join(map(format_country, matches))}: type the code")

    advice = "type a name or an ISO 3166 code"
    suggestions = _find_similar(key)
    if suggestions:
        advice = f"did you mean {' or '.join(map(format_country, suggestions))}?"
    raise UsageError(f"{option}: {text!r} is no country: {advice}")


def format_country(code: str) -> str:
    """Return a code with its country's name, such as "DE (Germany)", or only the code if no country has it."""
    name = name_of(code)
    return code if name == code else f"{code} ({name})"


def name_of(code: str) -> str:
    """Return a country's English name, or the code itself if no country has it."""
    import pycountry

    if code == UNNAMED_JURISDICTION:
        return "no country named"
    country = pycountry.countries.get(alpha_2=CODE_ALIASES.get(code, code))
    if country is None:
        return code
    return getattr(country, "common_name", country.name)


@cache
def all_codes() -> tuple[str, ...]:
    """Return the codes of all countries, in alphabetical order."""
    import pycountry

    return tuple(sorted(country.alpha_2 for country in pycountry.countries))


def format_countries(codes: Iterable[str]) -> str:
    """Return a comma-separated list of codes with their countries' names."""
    return ", ".join(map(format_country, codes))


def _normalise(text: str) -> str:
    """Remove case, accents, spaces, punctuation and a leading "the" from a name, and spell out "St." and "&"."""
    plain = _ACCENTS.sub("", unicodedata.normalize("NFKD", text))
    plain = plain.casefold().strip().removeprefix("the ")
    plain = re.sub(r"^st[. ]+(?=\w)", "saint", plain).replace("&", "and")
    # These Unicode categories are letters, combining marks and numbers.
    return "".join(char for char in plain if unicodedata.category(char)[0] in "LMN")


def _find_by_name(text: str) -> list[str]:
    """Return the codes of the countries that a name can mean, in English or else in any other language."""
    key = _normalise(text)
    index = _english_index() if key in _english_index() else _translated_index()
    counts = index.get(key, Counter())
    # A few translations give a country the name of another, so a match loses against one with twice as many names.
    codes = {code for code, count in counts.items() if 2 * count > max(counts.values())}

    is_single_word = text.strip().isalpha()
    is_three_letter_code = re.fullmatch("[a-z]{3}", key) is not None
    if is_single_word and not is_three_letter_code:
        for namesakes in _NAMESAKES:
            if codes & namesakes:
                codes |= namesakes & _codes_with_substring(index, key)
    return sorted(codes)


def _codes_with_substring(index: Index, key: str) -> set[str]:
    return {code for name, counts in index.items() if key in name for code in counts}


def _find_similar(key: str) -> list[str]:
    """Return the codes of a few countries whose names contain a spelling, or differ from it by a few letters."""
    english = _english_index()
    names: list[str] = []
    if len(key) >= _MIN_PARTIAL_LENGTH:
        names = [name for name in english if key in name]
    if not names:
        long_names = [name for name in english if len(name) >= _MIN_PARTIAL_LENGTH]
        names = get_close_matches(key, long_names, cutoff=0.75)
    if not names:
        names = get_close_matches(key, _translated_index(), n=1, cutoff=0.85)

    codes: list[str] = []
    for name in names:
        index = english if name in english else _translated_index()
        codes += index[name].keys()
    return list(dict.fromkeys(codes))[:_MAX_SUGGESTIONS]


def _standard_names() -> list[tuple[str, str]]:
    """Return all English names in the standard, each with its code."""
    import pycountry

    names: list[tuple[str, str]] = []
    for country in pycountry.countries:
        for field in ("name", "common_name", "official_name"):
            name = getattr(country, field, "")
            if name:
                names.append((name, country.alpha_2))
    return names


@cache
def _english_index() -> Index:
    import pycountry

    everyday = [(name, code) for code, names in _EVERYDAY_NAMES.items() for name in names]
    three_letter_codes = [(country.alpha_3, country.alpha_2) for country in pycountry.countries]
    return _build_index([*_standard_names(), *everyday, *three_letter_codes])


@cache
def _translated_index() -> Index:
    """Index the names in all other languages, which takes half a second."""
    import pycountry

    standard_names = _standard_names()
    translations: list[tuple[str, str]] = []
    for path in Path(pycountry.LOCALES_DIR).glob("*/LC_MESSAGES/iso3166-1.mo"):
        with path.open("rb") as file:
            translate = gettext.GNUTranslations(file).gettext
        for name, code in standard_names:
            translated = translate(name)
            if translated != name:
                translations.append((translated, code))
    return _build_index(translations)


def _build_index(names: Iterable[tuple[str, str]]) -> Index:
    """Index pairs of a name and a code, under both the full name and its short form."""
    index: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for (name, code), count in Counter(names).items():
        short_name = _QUALIFIER.split(name)[0]
        for spelling in {name, short_name}:
            index[_normalise(spelling)][code] += count
    index.pop("", None)
    return dict(index)
