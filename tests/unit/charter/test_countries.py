"""Countries are read as people type them, and stored as ISO 3166 codes."""
# ruff: noqa: RUF001 - other scripts are the subject

import pycountry
import pytest

from swarm.charter.countries import code_of, format_country
from swarm.errors import UsageError

OPTION = "--jurisdiction"
"""Where the text was typed, which error messages name."""
SPELLINGS_BY_CODE = {
    "DE": ["de", " De ", "Germany", "GERMANY", "deu", "Deutschland", "Allemagne", "Federal Republic of Germany"],
    "GB": ["UK", "uk", "U.K.", "the United Kingdom", "Great Britain", "Scotland"],
    "US": ["USA", "U.S.A.", "United States", "united states of america"],
    "CI": ["Côte d'Ivoire", "cote d’ivoire", "Ivory Coast"],
    "TR": ["Türkiye", "TÜRKİYE", "turkey"],
    "KR": ["South Korea", "대한민국", "한국", "Südkorea"],
    "JP": ["日本", "ＪＰ"],
    "IR": ["Iran", "ایران"],
    "RU": ["Russia", "россия"],
    "SK": ["Slovensko", "Slovenská republika"],
    "GR": ["EL", "Ελλάδα", "ΕΛΛΑΔΑ"],
    "CG": ["Republic of the Congo"],
    "CD": ["DR Congo"],
    "NE": ["Niger"],
    "LC": ["St. Lucia"],
    "TT": ["Trinidad & Tobago"],
    "NO": ["Norge", "no"],
    "CN": ["中国"],
    "IN": ["भारत"],
}


@pytest.mark.parametrize("code", SPELLINGS_BY_CODE)
def test_names_and_codes_are_accepted_in_any_spelling(code: str) -> None:
    for spelling in SPELLINGS_BY_CODE[code]:
        assert code_of(spelling, OPTION) == code, spelling


def test_every_name_of_the_standard_gives_its_own_country() -> None:
    for country in pycountry.countries:
        official_name = getattr(country, "official_name", country.name)
        names = {country.alpha_2, country.alpha_3, country.name, official_name}
        names.discard("Congo")  # this may mean either of two countries

        assert {code_of(name, OPTION) for name in names} == {country.alpha_2}


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("Korea", r"KP \(North Korea\) or KR \(South Korea\)"),
        ("Congo", "CD .* or CG "),
        ("Kongo", "CD .* or CG "),
        ("Virgin Islands", "VG .* or VI "),
        ("Germny", r"did you mean DE \(Germany\)\?"),
        ("Deutshland", r"did you mean DE \(Germany\)\?"),
        ("Zealand", "did you mean NZ"),
        ("", "type a name"),
        ("\x1b[2J", "type a name"),
        ("x" * 201, "at most 200"),
    ],
)
def test_an_ambiguous_or_unknown_name_is_refused_with_advice(text: str, advice: str) -> None:
    with pytest.raises(UsageError, match=f"{OPTION}: .*{advice}"):
        code_of(text, OPTION)


@pytest.mark.parametrize(("text", "code"), [("uk", "UK"), ("EL", "EL"), ("xa", "XA")])
def test_codes_used_by_released_charters_are_kept_unchanged(text: str, code: str) -> None:
    """UK and EL would become GB and GR, unless the run's charter uses them. XA is a code for private use."""
    assert code_of(text, OPTION, known=("UK", "EL")) == code


def test_a_code_is_shown_with_its_country() -> None:
    assert format_country("CC") == "CC (Cocos (Keeling) Islands)"
    assert format_country("TW") == "TW (Taiwan)"
    assert format_country("ZZ") == "ZZ (no country named)"
    assert format_country("XA") == "XA"
