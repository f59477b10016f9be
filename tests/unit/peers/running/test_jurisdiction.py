"""`tapestry join` finds a peer's *jurisdiction*, the country whose law applies to it, by guessing or by asking.

A charter lists the countries that it allows, in which "ZZ" stands for a peer that names none. The peer of a member gets
its country from a passport instead, for which `join` prints the `tapestry admit` command that the member must run.
"""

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
from swarm.charter.rules import UNNAMED_JURISDICTION
from swarm.errors import UsageError
from tests.unit.peers.running.command_lines import INVITE
from tests.unit.peers.running.samples import CHARTER, THIS_PEER


def charter_allowing(*codes: str) -> Charter:
    return replace(CHARTER, regions=(Region(name="all", jurisdictions=codes),))


def write_system_files(root: Path, *, time_zone: str) -> Path:
    """Write the files that tell a system's time zone and that zone's country, and return `root`."""
    zones = root / "usr/share/zoneinfo"
    (zones / "Asia").mkdir(parents=True)
    (zones / "Asia/Tokyo").touch()
    (zones / "UTC").touch()
    (zones / "zone.tab").write_text("# comment\nJP\t+353916+1394441\tAsia/Tokyo\n")
    (root / "etc").mkdir()
    (root / "etc/localtime").symlink_to(zones / time_zone)
    return root


@pytest.mark.parametrize(
    ("data_residencies", "time_zone", "locale", "expected_code"),
    [
        pytest.param(("FR", "FR"), "Asia/Tokyo", "de_DE.UTF-8", "FR", id="first the data's country"),
        pytest.param(("FR", "DE"), "Asia/Tokyo", "de_DE.UTF-8", "JP", id="then the time zone"),
        pytest.param((), "UTC", "de_DE.UTF-8", "DE", id="then the locale"),
        pytest.param(("US",), "UTC", "en_US.UTF-8", None, id="a country that the run does not allow"),
        pytest.param((), "UTC", "C.UTF-8", None, id="no hint"),
    ],
)
def test_country_is_guessed_from_local_hints_and_the_charter(
    data_residencies: tuple[str, ...], time_zone: str, locale: str, expected_code: str | None, tmp_path: Path
) -> None:
    root = write_system_files(tmp_path, time_zone=time_zone)

    guess = jurisdiction.guess_jurisdiction(CHARTER, data_residencies, root, env={"LANG": locale})

    assert (None if guess is None else guess.code) == expected_code


def test_worldwide_run_accepts_a_machine_with_no_known_country(tmp_path: Path) -> None:
    elsewhere = Region(name="elsewhere", jurisdictions=(UNNAMED_JURISDICTION,))
    charter = replace(CHARTER, regions=(*CHARTER.regions, elsewhere))
    root = write_system_files(tmp_path, time_zone="UTC")

    guess = jurisdiction.guess_jurisdiction(charter, residency=(), root=root, env={"LANG": "C.UTF-8"})

    assert guess is not None
    assert guess.code == UNNAMED_JURISDICTION


@pytest.fixture
def screen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Screen:
    """A screen that prints to stdout, on a machine whose country cannot be guessed."""
    monkeypatch.setattr(jurisdiction, "_time_zone_country", lambda root: "")
    monkeypatch.setattr(jurisdiction, "_locale_country", lambda env: "")
    return Screen(Console(width=400), Totals(tmp_path), is_detailed=True)


def test_country_question_repeats_until_the_answer_is_allowed(
    screen: Screen, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    charter = charter_allowing("NO", "DE", "ZZ")
    monkeypatch.setattr(Charter, "admits_volunteers", True)
    screen.can_ask = True
    # The answers are ambiguous, misspelt, not allowed, and finally Norway's own name.
    answers = ["Korea", "Norwya", "France", "norge"]
    monkeypatch.setattr("sys.stdin", io.StringIO("\n".join(answers) + "\n"))
    without_own_text = PeerOptions(state=tmp_path)
    with_own_text = PeerOptions(state=tmp_path, cluster=tmp_path)

    # A peer without text of its own is not asked.
    assert admission.choose_jurisdiction(without_own_text, charter, screen) == "ZZ"

    # One that brings text is asked, although its state folder remembers a country.
    (tmp_path / "jurisdiction").write_text("ZZ")
    assert admission.choose_jurisdiction(with_own_text, charter, screen) == "NO"

    # Once the user has agreed to these terms, the remembered country counts.
    consent.agreement_file(with_own_text, screen).touch()
    assert admission.choose_jurisdiction(with_own_text, charter, screen) == "ZZ"

    output = capsys.readouterr().out
    assert output.count("whose law applies here?") == len(answers)
    for hint in ("ZZ means that you name no country", "or KR (South Korea)", "FR (France) is none", "of NO (Norway)"):
        assert hint in output


@pytest.mark.parametrize("charters_code", ["GB", "UK"])
def test_uk_resolves_to_the_code_that_the_charter_uses(charters_code: str, screen: Screen, tmp_path: Path) -> None:
    options = PeerOptions(state=tmp_path, jurisdiction="uk")

    assert admission.choose_jurisdiction(options, charter_allowing(charters_code, "DE"), screen) == charters_code


@pytest.mark.parametrize(
    ("option_value", "allowed_codes", "printed_country"),
    [
        pytest.param("France", ("DE", "FR"), "FR", id="from --jurisdiction"),
        pytest.param(None, ("DE",), "DE", id="the only one allowed"),
        pytest.param(None, ("DE", "FR", "ZZ"), "COUNTRY", id="a placeholder"),
    ],
)
def test_the_admit_line_has_the_country_where_it_is_known(
    option_value: str | None,
    allowed_codes: tuple[str, ...],
    printed_country: str,
    screen: Screen,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    options = PeerOptions(invite=INVITE, state=tmp_path, jurisdiction=option_value)
    # The user presses Ctrl+C while the peer waits for its passport.
    preflight = Mock(wait_for_passport=Mock(side_effect=KeyboardInterrupt))

    with pytest.raises(KeyboardInterrupt):
        admission.obtain_passport(options, charter_allowing(*allowed_codes), THIS_PEER, preflight, screen)

    expected_line = f"admit {THIS_PEER} --invite {INVITE} --identity KEY --jurisdiction {printed_country}\n"
    assert expected_line in capsys.readouterr().out


def test_nobody_waits_for_a_passport_that_no_member_can_sign(screen: Screen, tmp_path: Path) -> None:
    options = PeerOptions(invite=INVITE, state=tmp_path, jurisdiction="Peru")

    with pytest.raises(UsageError, match=r"PE \(Peru\) is none .* one of DE \(Germany\)"):
        admission.obtain_passport(options, charter_allowing("DE"), THIS_PEER, preflight=Mock(), screen=screen)
