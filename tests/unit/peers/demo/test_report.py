"""The demo's report on made-up numbers: its conclusions and plots, and that all text in it is escaped."""

import re
from pathlib import Path

import msgspec
import pytest

from peers.demo import findings, plots
from peers.demo.findings import headline
from peers.demo.report import write_report
from peers.demo.result import LanguageScore, PrivacyOfRun, Result, Steering
from tests.long import LONG
from tests.unit.peers.demo.sample_result import (
    ASIA,
    DIGEST,
    EU,
    LATE,
    SEA,
    ParsedPage,
    document,
    make_result,
    read_page_text,
)

PNG = b"\x89PNG\r\n\x1a\n"


@pytest.fixture(scope="module")
def written(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("out")
    ledger = folder / "peers" / EU / "ledger.jsonl"
    ledger.parent.mkdir(parents=True)
    ledger.write_text("")
    return write_report(document(make_result()), folder)


def test_the_page_is_whole_and_self_contained(written: Path) -> None:
    outline = ParsedPage(written.read_text("utf-8"))
    assert outline.open == []
    outside = [a for a in outline.addresses if not a.startswith("data:image/png;base64,")]
    assert outside == [f"peers/{EU}/ledger.jsonl"]
    for plot in ("bits_per_byte", "loss", "rounds", "bytes_sent"):
        assert (written.parent / f"{plot}.png").read_bytes().startswith(PNG)
    assert len(outline.addresses) == 1 + 2 * 4


def test_page_reports_the_results_and_events_of_the_run(written: Path) -> None:
    text = read_page_text(written)
    mean = findings.average_score(make_result())
    assert mean is not None
    assert "The Shared Base beats every region alone" in text
    assert f"{mean.shared:.2f}" in text
    assert f"{findings.best_alone(mean)[1]:.2f}" in text
    for fact in (
        "was killed before round 5",
        "first contributed in round 8",
        "A member typed tapestry run set INVITE --inner-lr 0.003 during the run, and the record of round 6 carries it",
        "min_contributors = 1: single updates crossed borders.",
        "German",
        "Indonesian",
        "624768",
        "4 min 11 s",
        "3 of 3",
        DIGEST,
        "self-reported",
    ):
        assert fact in text
    assert "differs" not in text


def test_averages_and_headline() -> None:
    scores = {
        "de": LanguageScore(untrained=8, shared=3, alone={"eu": 2, "asia": 7}),
        "ja": LanguageScore(untrained=8, shared=3, alone={"eu": 6, "asia": 5}),
    }
    result = msgspec.structs.replace(make_result(), bits_per_byte=scores)
    mean = findings.average_score(result)
    assert mean is not None
    assert (*findings.best_alone(mean), mean.shared) == ("eu", 4, 3)
    assert headline(result).replace("\N{NO-BREAK SPACE}", " ") == (
        "The Shared Base beats every region alone: 25 % fewer bits per byte than the best of them"
    )
    worse = {name: msgspec.structs.replace(score, shared=5) for name, score in scores.items()}
    lost = headline(msgspec.structs.replace(result, bits_per_byte=worse))
    assert lost.replace("\N{NO-BREAK SPACE}", " ") == "The Shared Base does not beat eu alone: 25 % more bits per byte"


@LONG
def test_differing_base_digests_are_shown(tmp_path: Path) -> None:
    digests = {EU: DIGEST, ASIA: DIGEST, LATE: "cd" * 32}
    result = msgspec.structs.replace(make_result(), base_digests=digests)
    text = read_page_text(write_report(document(result), tmp_path))
    assert "The peers do not hold the same Shared Base." in text
    assert "2 of 3" in text
    assert len(re.findall("differs", text)) == 1


@LONG
def test_everything_from_the_document_is_escaped(tmp_path: Path) -> None:
    evil = '<script>"&'
    result = msgspec.structs.replace(
        make_result(3),
        corpus=evil,
        notes=(evil,),
        settings={evil: evil},
        regions={EU: evil, ASIA: "east-asia", SEA: "southeast-asia", LATE: "southeast-asia"},
        bytes_sent={evil: {evil: 5}},
        base_digests={evil: evil},
        steering=Steering(command=evil, inner_lr=0.003),
    )
    html = write_report(document(result), tmp_path).read_text("utf-8")
    assert "<script" not in html
    assert ParsedPage(html).text.count(evil) == 7


def test_a_run_with_nothing_to_show_still_has_a_report(tmp_path: Path) -> None:
    result = Result(
        rounds_committed=0,
        base_digests={},
        corpus="plone",
        bits_per_byte={},
        bytes_sent={},
        report="",
        seconds=3.0,
        regions={},
        privacy=PrivacyOfRun(tier="licence", peers={}),
    )
    path = write_report(document(result), tmp_path)
    assert "The run was not scored" in path.read_text("utf-8")
    assert "<dt>licence gates and audit</dt><dd>tier 1</dd>" in path.read_text("utf-8")
    assert list(tmp_path.glob("*.png")) == []


def test_plots_are_drawn_for_a_short_run_without_kill_or_join() -> None:
    result = msgspec.structs.replace(make_result(2), killed=None, joined=None, steering=None)
    drawn = plots.draw(result, plots.DARK)
    assert set(drawn) == {"bits_per_byte", "loss", "rounds", "bytes_sent"}
    assert findings.killed_before_round(result) is None
    assert findings.joined_in_round(result) is None


def test_a_document_of_another_shape_is_refused(tmp_path: Path) -> None:
    with pytest.raises(msgspec.ValidationError, match="rounds_committed"):
        write_report({"corpus": "debian"}, tmp_path)
