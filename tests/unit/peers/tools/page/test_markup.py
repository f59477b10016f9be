"""Tests the HTML and JSON files of a run's public page, on made-up figures. `make screens` shows them in a browser.

`index.html` has the run's progress and the peers with the most *credit* (tokens trained on), and `credit.html` lists
all peers. Names come from strangers, so they may only appear as text, inside a `<bdi>` element.
"""

import base64
import hashlib
import json
import re
from collections import defaultdict
from html.parser import HTMLParser

import pytest
from msgspec.structs import replace

from peers.running.credit.records import Share
from peers.running.credit.sums import Sums
from peers.terminal.figures import format_percent, format_short_number
from peers.tools.page.chart import chart
from peers.tools.page.figures import Figures, Loss, Machine, State, figures_of
from peers.tools.page.markup import TOP_PEERS, render_files
from swarm.charter.epochs import Rules
from tests.legacy_charters import legacy_charter
from tests.simulation import CREATED_S
from tests.unit.peers.tools.page.sample_runs import HOSTILE_NAMES, FakeRecords, make_figures, peer_id

HTML_FILES = ("index.html", "credit.html")


class ParsedHtml(HTMLParser):
    """A page's start tags with their attributes, and its texts by the tag that they follow."""

    def __init__(self, html: bytes) -> None:
        super().__init__()
        self.tags: list[str] = []
        self.attributes: list[dict[str, str | None]] = []
        self.texts: defaultdict[str, list[str]] = defaultdict(list)
        self.feed(html.decode())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        self.attributes.append(dict(attrs))

    def handle_data(self, data: str) -> None:
        self.texts[self.tags[-1] if self.tags else ""].append(data)

    def has_same_markup_as(self, other: ParsedHtml) -> bool:
        return self.tags == other.tags and self.attributes == other.attributes


def render_front_page(figures: Figures) -> bytes:
    return render_files(figures)["index.html"]


def test_hostile_names_change_no_markup() -> None:
    peers = len(HOSTILE_NAMES)
    harmless_files = render_files(make_figures(peers, rounds=9, names=["pc"] * peers))

    files = render_files(make_figures(peers, rounds=9, names=HOSTILE_NAMES, run_name="</title>" + HOSTILE_NAMES[0]))

    for name in HTML_FILES:
        page = ParsedHtml(files[name])
        assert page.has_same_markup_as(ParsedHtml(harmless_files[name]))
        assert set(HOSTILE_NAMES) <= set(page.texts["bdi"])
    assert [peer["name"] for peer in json.loads(files["page.json"])["credit"]] == list(HOSTILE_NAMES)


@pytest.mark.parametrize("name", HTML_FILES)
def test_a_file_loads_nothing_and_its_security_policy_allows_only_its_own_style(name: str) -> None:
    files = render_files(make_figures(peers=30, rounds=900, is_damaged=True))

    page = ParsedHtml(files[name])

    style = page.texts["style"][0]
    style_digest = base64.b64encode(hashlib.sha256(style.encode()).digest()).decode()
    (policy,) = [attributes["content"] or "" for attributes in page.attributes if "http-equiv" in attributes]
    assert policy.startswith(f"default-src 'none'; style-src 'sha256-{style_digest}';")
    assert "url(" not in style
    assert "script" not in page.tags
    for attributes in page.attributes:
        assert "src" not in attributes
        assert "style" not in attributes
        if "href" in attributes:
            assert attributes["href"] in {"data:,", *files}


def test_two_peers_with_the_same_name_are_distinguished_by_the_ends_of_their_ids() -> None:
    page = ParsedHtml(render_front_page(make_figures(peers=2, rounds=9, names=("pc", "pc"))))

    assert page.texts["bdi"].count("pc") == 2
    assert peer_id(0)[-8:] in page.texts["code"]
    assert peer_id(1)[-8:] in page.texts["code"]


def test_the_front_page_of_5000_peers_is_small_and_the_list_has_them_all() -> None:
    peers = 5000

    files = render_files(make_figures(peers, rounds=26_000, is_damaged=True))

    assert len(files["index.html"]) < 80_000
    assert len(files["page.json"]) < 50_000
    summary = json.loads(files["page.json"])
    assert len(summary["credit"]) == TOP_PEERS
    assert sum(country["peers"] for country in summary["countries"]) == peers
    assert files["credit.html"].count(b"scope=row") == peers
    assert len(json.loads(files["credit.json"])["credit"]) == peers

    # The front page has the remedy for the jump in the loss, the earlier rollback, the progress and the invite.
    front_page = files["index.html"].decode()
    assert f"--before {summary['alarm']['good_round'] + 1}" in front_page
    assert "back to round 13,000" in front_page
    assert "43% of 120" in front_page  # The rounds have had 52 of the planned 120 billion tokens.
    assert "<b>38</b>of 90" in front_page  # These are days.
    assert f"service install {summary['invite']}" in front_page


def test_a_run_without_rounds_invites() -> None:
    assert b"tapestry join" in render_front_page(make_figures(peers=0, rounds=0, state="waiting"))


def test_a_finished_run_offers_its_model_instead() -> None:
    page = render_front_page(make_figures(peers=3, rounds=9, state="finished"))

    assert b"tapestry export" in page
    assert b"tapestry join" not in page


def test_an_adapter_run_names_both_sizes() -> None:
    figures = replace(
        make_figures(peers=3, rounds=9), parameters=42 * 10**6, frozen_parameters=8 * 10**9, origin="acme/loom"
    )

    page = render_front_page(figures).decode()

    assert f"adapter of {format_short_number(figures.parameters)} parameters for <bdi>acme/loom</bdi>" in page
    assert f"frozen language model of {format_short_number(figures.frozen_parameters)} parameters" in page


@pytest.mark.parametrize("losses", [(3.0,), (0.0, 0.0), (3.0, 3.0), (0.0, 1000.0), (10.8, 0.0), (3.0, 1000.0, 2.9)])
@pytest.mark.parametrize("tokens", [0, 1, 10**15])
def test_every_curve_stays_inside_its_chart(losses: tuple[float, ...], tokens: int) -> None:
    curve = tuple(Loss(round_number, tokens * round_number // 2, loss) for round_number, loss in enumerate(losses))

    svg = chart(replace(make_figures(peers=0, rounds=0), curve=curve, tokens=tokens))

    # The path has the form "Mx yLx y...", in percent of the chart.
    (path,) = re.findall(r'class="line" d="M([^"]+)"', svg)
    assert all(0 <= float(coordinate) <= 100 for coordinate in re.split("[ L]", path))
    assert 'class="left"' in svg


@pytest.mark.parametrize(("number", "text"), [(0, "0"), (999, "999"), (999_999, "1 M"), (1_234e6, "1.23 B")])
def test_numbers_are_abbreviated(number: float, text: str) -> None:
    assert format_short_number(number).replace("\N{NO-BREAK SPACE}", " ") == text


@pytest.mark.parametrize(
    ("share", "text"), [(0, "0%"), (1e-5, "<0.1%"), (0.042, "4.2%"), (0.999, "99%"), (1.2, "100%")]
)
def test_percentages_do_not_overstate_progress(share: float, text: str) -> None:
    assert format_percent(share) == text


@pytest.mark.parametrize(
    ("losses", "state", "expected"),
    [
        # The losses are those of rounds 0, 1 and so on. None means that a round was not scored.
        ([3.85, 3.78], "training", "3.780</b>in round 1, from 3.850 in round 0"),
        (
            [3.85, 3.78, None, None],
            "training",
            "Old held-out loss</dt><dd><b>3.780</b>in round 1; the run is at round 4",
        ),
        ([3.85, 3.78], "finished", "in round 1; the final model has no score. Get one with: tapestry eval"),
        ([3.85, 3.78, 4.04], "finished", "An earlier model was better</h2><p>After round 1,"),
        ([3.85] * 8, "training", "has stopped falling"),
    ],
)
def test_loss_is_shown_with_its_round_and_warnings(losses: list[float | None], state: State, expected: str) -> None:
    chain = FakeRecords()
    for loss in losses:
        chain.add_round([Share(peer_id(0), tokens=10, member="open", country="")], loss)
    sums = Sums(run_id="")
    sums.extend(chain.as_records(), max_records=100)

    figures = figures_of(sums, Rules.genesis(legacy_charter(1)), {}, state=state, invite=None, now_s=CREATED_S)

    assert expected in render_front_page(figures).decode()


@pytest.fixture
def open_run() -> Figures:
    """The figures of a run that volunteers can join, with the founder's description and contact."""
    return replace(
        make_figures(peers=3, rounds=9),
        install_from="https://example.org/t.git",
        has_text=True,
        needs=Machine(gpu_bytes=7 * 10**9, memory_bytes=9 * 10**9, disk_bytes=30 * 10**9, link_bps=1e7),
        description="a",
        contact="b",
    )


def test_page_shows_how_to_join_and_what_a_machine_needs(open_run: Figures) -> None:
    page = ParsedHtml(render_front_page(open_run))

    install_command, join_command = page.texts["code"][:2]
    assert install_command.startswith("uv tool install ")
    assert install_command.endswith(" git+https://example.org/t.git")
    assert join_command == f"tapestry service install {open_run.invite}"
    assert "GB on a GPU" in str(page.texts)


def test_a_windows_volunteer_needs_nothing_from_the_founder(open_run: Figures) -> None:
    page = render_front_page(open_run).decode()

    assert "the same commands work in PowerShell" in page
    assert "wheel" not in page


def test_the_founders_text_changes_no_markup(open_run: Figures) -> None:
    harmless_page = ParsedHtml(render_front_page(open_run))

    for text in HOSTILE_NAMES:
        page = ParsedHtml(render_front_page(replace(open_run, description=text, contact=text)))

        assert page.has_same_markup_as(harmless_page)
        assert page.texts["bdi"].count(text) >= 2


@pytest.mark.parametrize(("voters", "claims_none"), [(0, False), (1, False), (2, False), (3, True)])
def test_page_claims_no_coordinator_only_with_three_voters(open_run: Figures, voters: int, claims_none: bool) -> None:
    assert (b"no coordinator" in render_front_page(replace(open_run, voters=voters))) == claims_none


@pytest.mark.parametrize(
    ("remaining_s", "state", "expected"),
    [
        (300, "training", "Time left</dt><dd><b>5 min</b>"),
        (0, "training", "the plan is complete"),
        (300, "paused", "unknown while no rounds are made"),
        (10 * 86_400, "training", "<b>38</b>of 48"),
        (1000 * 86_400, "training", "<b>38</b>of 90"),  # the charter expires first
    ],
)
def test_page_shows_the_length_of_the_plan(open_run: Figures, remaining_s: int, state: State, expected: str) -> None:
    assert expected in render_front_page(replace(open_run, remaining_s=remaining_s, state=state)).decode()


def test_a_consortiums_page_has_no_empty_chart_and_credits_members_by_name() -> None:
    charter = legacy_charter(3)
    member = charter.members[1].name
    chain = FakeRecords()
    chain.add_round([Share(peer_id(0), tokens=10, member=member, country="DE")], loss=None)
    sums = Sums(run_id="")
    sums.extend(chain.as_records(), max_records=100)

    html = render_front_page(figures_of(sums, Rules.genesis(charter), {}, state="paused", invite=None, now_s=CREATED_S))

    assert member in ParsedHtml(html).texts["bdi"]
    assert b"no name" not in html
    assert b"Held-out loss" not in html
    assert b">Stalled<" in html
