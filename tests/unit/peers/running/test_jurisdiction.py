"""`join` asks for a country until it gets one that the run allows, and prints a correct `admit` command."""

import io
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from rich.console import Console

from peers.running import admission, consent, jurisdiction
from peers.running.options import PeerOptions
from peers.running.screen import Screen
from peers.running.totals import Totals
from swarm.charter.manifest import Charter, Region
from swarm.errors import UsageError
from tests.unit.peers.running.samples import CHARTER, INVITE, ME


def with_codes(*codes: str) -> Charter:
    return replace(CHARTER, regions=(Region(name="all", jurisdictions=codes),))


@pytest.fixture
def screen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Screen:
    """A screen on a machine whose country cannot be guessed."""
    monkeypatch.setattr(jurisdiction, "_time_zone_country", lambda root: "")
    monkeypatch.setattr(jurisdiction, "_locale_country", lambda env: "")
    return Screen(Console(width=400), Totals(tmp_path), is_detailed=True)


def test_country_question_repeats_until_the_answer_is_allowed(
    screen: Screen, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.stdin", io.StringIO("Korea\nNorwya\nFrance\nnorge\n"))
    screen.can_ask, charter = True, with_codes("NO", "DE", "ZZ")
    monkeypatch.setattr(type(charter), "admits_volunteers", True)
    assert admission.choose_jurisdiction(PeerOptions(state=tmp_path), charter, screen) == "ZZ", (
        "without text, a guess will do"
    )
    (tmp_path / "jurisdiction").write_text("ZZ")
    with_text = PeerOptions(state=tmp_path, cluster=tmp_path)
    assert admission.choose_jurisdiction(with_text, charter, screen) == "NO"
    consent.agreement_file(with_text, screen).touch()
    assert admission.choose_jurisdiction(with_text, charter, screen) == "ZZ", "after consent, the file counts"
    output = capsys.readouterr().out
    assert output.count("whose law applies here?") == 4
    for words in ("ZZ means that you name no country", "or KR (South Korea)", "FR (France) is none", "of NO (Norway)"):
        assert words in output


@pytest.mark.parametrize(("codes", "code"), [(("GB", "DE"), "GB"), (("UK", "DE"), "UK")])
def test_uk_resolves_to_the_code_that_the_charter_uses(
    codes: tuple[str, ...], code: str, screen: Screen, tmp_path: Path
) -> None:
    assert (
        admission.choose_jurisdiction(PeerOptions(state=tmp_path, jurisdiction="uk"), with_codes(*codes), screen)
        == code
    )


@pytest.mark.parametrize(
    ("typed", "codes", "printed"),
    [("France", ("DE", "FR"), "FR"), (None, ("DE",), "DE"), (None, ("DE", "FR", "ZZ"), "COUNTRY")],
)
def test_the_admit_line_has_the_country_where_it_is_known(
    typed: str | None,
    codes: tuple[str, ...],
    printed: str,
    screen: Screen,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    scout = Mock(**{"wait_for_passport.side_effect": KeyboardInterrupt})
    with pytest.raises(KeyboardInterrupt):
        admission.obtain_passport(
            PeerOptions(invite=INVITE, state=tmp_path, jurisdiction=typed), with_codes(*codes), ME, scout, screen
        )
    assert f"admit {ME} --invite {INVITE} --identity KEY --jurisdiction {printed}\n" in capsys.readouterr().out


def test_nobody_waits_for_a_passport_that_no_member_can_sign(screen: Screen, tmp_path: Path) -> None:
    options = PeerOptions(invite=INVITE, state=tmp_path, jurisdiction="Peru")
    with pytest.raises(UsageError, match=r"PE \(Peru\) is none .* one of DE \(Germany\)"):
        admission.obtain_passport(options, with_codes("DE"), ME, Mock(), screen)
