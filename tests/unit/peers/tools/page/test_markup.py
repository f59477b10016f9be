"""The page's files, read by a parser. `make screens` looks at them in a browser."""

import base64
import hashlib
import json
import re
from html.parser import HTMLParser

import pytest
from msgspec.structs import replace

from peers.terminal.figures import format_percent, format_short_number
from peers.tools.page.chart import chart
from peers.tools.page.figures import Loss, Machine, State, figures_of
from peers.tools.page.markup import TOP_PEERS, render_files
from peers.tools.page.records import Share
from peers.tools.page.sums import Sums
from swarm.charter.epochs import Rules
from tests.simulation import CREATED_S, make_charter
from tests.unit.peers.tools.page.sample_runs import HOSTILE_NAMES, FakeRecords, make_figures, peer_id


class Parsed(HTMLParser):
    def __init__(self, data: bytes) -> None:
        super().__init__()
        self.tags: list[tuple[str, dict[str, str | None]]] = []
        self.texts: list[tuple[str, str]] = []
        """Each text with the tag that was opened last."""
        self.feed(data.decode())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append((tag, dict(attrs)))

    def handle_data(self, data: str) -> None:
        self.texts.append((self.tags[-1][0] if self.tags else "", data))


def test_hostile_names_change_no_markup() -> None:
    hostile = render_files(
        make_figures(len(HOSTILE_NAMES), 9, names=HOSTILE_NAMES, run_name="</title>" + HOSTILE_NAMES[0])
    )
    harmless = render_files(make_figures(len(HOSTILE_NAMES), 9, names=["pc"] * len(HOSTILE_NAMES)))
    for name in ("index.html", "credit.html"):
        parsed = Parsed(hostile[name])
        assert parsed.tags == Parsed(harmless[name]).tags
        assert set(HOSTILE_NAMES) <= {text for tag, text in parsed.texts if tag == "bdi"}
    assert [each["name"] for each in json.loads(hostile["page.json"])["credit"]] == list(HOSTILE_NAMES)


def test_a_file_loads_nothing_and_its_policy_allows_only_its_own_style() -> None:
    files = render_files(make_figures(30, 900, is_damaged=True))
    for name in ("index.html", "credit.html"):
        parsed = Parsed(files[name])
        style = next(text for tag, text in parsed.texts if tag == "style")
        digest = base64.b64encode(hashlib.sha256(style.encode()).digest()).decode()
        (policy,) = (attrs["content"] or "" for _, attrs in parsed.tags if "http-equiv" in attrs)
        assert policy.startswith(f"default-src 'none'; style-src 'sha256-{digest}';")
        assert "url(" not in style
        assert {attrs["href"] for _, attrs in parsed.tags if "href" in attrs} <= {"data:,", *files}
        assert not [tag for tag, attrs in parsed.tags if tag == "script" or {"src", "style"} & attrs.keys()]


def test_two_peers_with_the_same_name_are_distinguished() -> None:
    texts = Parsed(render_files(make_figures(2, 9, names=("pc", "pc")))["index.html"]).texts
    assert texts.count(("bdi", "pc")) == 2
    assert all(("code", peer_id(number)[-8:]) in texts for number in (0, 1))


def test_the_front_page_of_5000_peers_is_small_and_the_list_has_them_all() -> None:
    files = render_files(make_figures(5000, 26_000, is_damaged=True))
    shown = json.loads(files["page.json"])
    front = files["index.html"].decode()
    assert len(files["index.html"]) < 80_000
    assert len(files["page.json"]) < 50_000
    assert (len(shown["credit"]), sum(each["peers"] for each in shown["countries"])) == (TOP_PEERS, 5000)
    assert files["credit.html"].count(b"scope=row") == len(json.loads(files["credit.json"])["credit"]) == 5000
    assert f"--before {shown['alarm']['good_round'] + 1}" in front
    assert "back to round 13,000" in front
    assert "43% of 120" in front
    assert "<b>38</b>of 90" in front
    assert f"service install {shown['invite']}" in front


def test_a_run_without_rounds_invites_and_a_finished_one_offers_its_model() -> None:
    assert b"tapestry join" in render_files(make_figures(0, 0, state="waiting"))["index.html"]
    finished = render_files(make_figures(3, 9, state="finished"))["index.html"]
    assert b"tapestry export" in finished
    assert b"tapestry join" not in finished


def test_an_adapter_run_names_both_sizes() -> None:
    told = replace(make_figures(3, 9), parameters=42 * 10**6, frozen_parameters=8 * 10**9, origin="acme/loom")
    page = render_files(told)["index.html"].decode()
    assert f"adapter of {format_short_number(told.parameters)} parameters for <bdi>acme/loom</bdi>" in page
    assert f"frozen language model of {format_short_number(told.frozen_parameters)} parameters" in page


@pytest.mark.parametrize("losses", [(3.0,), (0.0, 0.0), (3.0, 3.0), (0.0, 1000.0), (10.8, 0.0), (3.0, 1000.0, 2.9)])
@pytest.mark.parametrize("tokens", [0, 1, 10**15])
def test_every_curve_stays_inside_its_chart(losses: tuple[float, ...], tokens: int) -> None:
    curve = tuple(Loss(number, tokens * number // 2, loss) for number, loss in enumerate(losses))
    drawn = chart(replace(make_figures(0, 0), curve=curve, tokens=tokens))
    (line,) = re.findall(r'class="line" d="M([^"]+)"', drawn)
    assert all(0 <= float(number) <= 100 for number in re.split("[ L]", line))
    assert 'class="left"' in drawn


def test_numbers_are_abbreviated_without_overstating_progress() -> None:
    assert [format_short_number(count).replace("\xa0", " ") for count in (0, 999, 999_999, 1_234e6)] == [
        "0",
        "999",
        "1 M",
        "1.23 B",
    ]
    assert [format_percent(share) for share in (0, 1e-5, 0.042, 0.999, 1.2)] == ["0%", "<0.1%", "4.2%", "99%", "100%"]


@pytest.mark.parametrize(
    ("losses", "state", "shown"),
    [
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
def test_loss_is_shown_with_its_round_and_warnings(losses: list[float | None], state: State, shown: str) -> None:
    chain = FakeRecords()
    sums = Sums("")
    for loss in losses:
        chain.grow([Share(peer_id(0), 10, "open", "")], loss)
    sums.extend(chain.records, 100)
    made = figures_of(sums, Rules.genesis(make_charter(1)), {}, state=state, invite=None, now_s=CREATED_S)
    assert shown in render_files(made)["index.html"].decode()


def test_page_shows_how_to_join_and_escapes_the_founders_text() -> None:
    told = replace(make_figures(3, 9), install_from="https://example.org/t.git", has_text=True)
    told = replace(told, needs=Machine(7 * 10**9, 9 * 10**9, 30 * 10**9, 1e7))
    plain = Parsed(render_files(replace(told, description="a", contact="b"))["index.html"])
    install, join = [text for tag, text in plain.texts if tag == "code"][:2]
    assert install.startswith("uv tool install ")
    assert install.endswith(" git+https://example.org/t.git")
    assert join == f"tapestry service install {told.invite}"
    assert "GB on a GPU" in str(plain.texts)
    for text in HOSTILE_NAMES:
        parsed = Parsed(render_files(replace(told, description=text, contact=text))["index.html"])
        assert parsed.tags == plain.tags
        assert parsed.texts.count(("bdi", text)) >= 2
