"""Tests the HTML report of `tapestry demo` on a made-up result: its conclusions, its plots and its escaping.

The report compares the Shared Base with the model that each region would have trained *alone*. Scores are in bits per
byte, so lower is better.
"""

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import msgspec
import pytest
from msgspec.structs import replace

from peers.demo import findings, plots
from peers.demo.report import write_report
from peers.demo.result import LanguageScore, PrivacyOfRun, Result, Steering
from tests.unit.peers.demo.sample_result import (
    ASIA,
    DIGEST,
    EU,
    LATE,
    PLOTS,
    SEA,
    ParsedPage,
    as_json_document,
    make_result,
    read_page_text,
)

PNG_SIGNATURE = b"\x89PNG\r\n\x1a\n"


@pytest.fixture(scope="module", autouse=True)
def coarse_plots() -> Iterator[None]:
    """Draw with few pixels, which is faster. No test looks at them."""
    with patch.object(plots, "_DPI", 40):
        yield


@pytest.fixture(scope="module")
def report(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The report of the sample result, in a folder that has the ledger of one peer."""
    folder = tmp_path_factory.mktemp("out")
    ledger = folder / "peers" / EU / "ledger.jsonl"
    ledger.parent.mkdir(parents=True)
    ledger.write_text("")
    return write_report(as_json_document(make_result()), folder)


def test_the_page_is_whole_and_self_contained(report: Path) -> None:
    page = ParsedPage(report.read_text("utf-8"))

    images = [address for address in page.addresses if address.startswith("data:image/png;base64,")]
    links = [address for address in page.addresses if address not in images]
    assert page.unclosed_tags == []
    assert links == [f"peers/{EU}/ledger.jsonl"]
    assert len(images) == 2 * len(PLOTS), "each plot has a light and a dark version"


def test_plots_are_also_written_as_files(report: Path) -> None:
    for plot in PLOTS:
        assert (report.parent / f"{plot}.png").read_bytes().startswith(PNG_SIGNATURE)


def test_page_reports_the_results_and_events_of_the_run(report: Path) -> None:
    average = findings.average_score(make_result())
    assert average is not None
    _, best_alone_bits = findings.best_alone(average)

    text = read_page_text(report)

    assert "The Shared Base beats every region alone" in text
    assert f"{average.shared:.2f}" in text
    assert f"{best_alone_bits:.2f}" in text
    for fact in (
        "was killed before round 5",
        "first contributed in round 8",
        "A member typed tapestry run set INVITE --inner-lr 0.003 during the run, and the record of round 6 carries it",
        "min_contributors = 1: single updates crossed borders.",
        "German",
        "Indonesian",
        "624768",  # The model's parameters.
        "4 min 11 s",
        "3 of 3",  # The peers that hold the same Shared Base.
        DIGEST,
        "self-reported",
    ):
        assert fact in text
    assert "differs" not in text


def make_result_scoring(shared_bits: float) -> Result:
    """Return a result in which, averaged over two languages, eu alone needs 4 bits per byte and asia alone 6."""
    scores = {
        "de": LanguageScore(untrained=8, shared=shared_bits, alone={"eu": 2, "asia": 7}),
        "ja": LanguageScore(untrained=8, shared=shared_bits, alone={"eu": 6, "asia": 5}),
    }
    return replace(make_result(), bits_per_byte=scores)


def test_scores_are_averaged_over_the_languages() -> None:
    average = findings.average_score(make_result_scoring(shared_bits=3))

    assert average is not None
    assert average.shared == 3
    assert findings.best_alone(average) == ("eu", 4)


@pytest.mark.parametrize(
    ("shared_bits", "expected"),
    [
        (3, "The Shared Base beats every region alone: 25 % fewer bits per byte than the best of them"),
        (5, "The Shared Base does not beat eu alone: 25 % more bits per byte"),
    ],
)
def test_headline_compares_the_shared_base_with_the_best_region(shared_bits: float, expected: str) -> None:
    headline = findings.headline(make_result_scoring(shared_bits))

    assert headline.replace("\N{NO-BREAK SPACE}", " ") == expected


@pytest.mark.usefixtures("blank_plots")
def test_differing_base_digests_are_shown(tmp_path: Path) -> None:
    result = replace(make_result(), base_digests={EU: DIGEST, ASIA: DIGEST, LATE: "cd" * 32})

    text = read_page_text(write_report(as_json_document(result), tmp_path))

    assert "The peers do not hold the same Shared Base." in text
    assert "2 of 3" in text
    assert text.count("differs") == 1


@pytest.mark.usefixtures("blank_plots")
def test_everything_from_the_document_is_escaped(tmp_path: Path) -> None:
    markup = '<script>"&'
    result = replace(
        make_result(rounds=3),
        corpus=markup,
        notes=(markup,),
        settings={markup: markup},
        regions={EU: markup, ASIA: "east-asia", SEA: "southeast-asia", LATE: "southeast-asia"},
        bytes_sent={markup: {markup: 5}},
        base_digests={markup: markup},
        steering=Steering(command=markup, inner_lr=0.003),
    )

    html = write_report(as_json_document(result), tmp_path).read_text("utf-8")

    assert "<script" not in html
    assert ParsedPage(html).text.count(markup) == 7, "wherever the page shows these fields, they are plain text"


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

    html = write_report(as_json_document(result), tmp_path).read_text("utf-8")

    assert "The run was not scored" in html
    assert "<dt>licence gates and audit</dt><dd>tier 1</dd>" in html
    assert list(tmp_path.glob("*.png")) == []


def test_plots_are_drawn_for_a_short_run_without_kill_or_join() -> None:
    result = replace(make_result(rounds=2), killed=None, joined=None, steering=None)

    images = plots.draw(result, plots.DARK)

    assert set(images) == set(PLOTS)
    assert findings.killed_before_round(result) is None
    assert findings.joined_in_round(result) is None


def test_a_document_of_another_shape_is_refused(tmp_path: Path) -> None:
    with pytest.raises(msgspec.ValidationError, match="rounds_committed"):
        write_report({"corpus": "debian"}, tmp_path)
