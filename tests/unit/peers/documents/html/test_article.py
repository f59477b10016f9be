"""A page of a web site gives its article and nothing hidden, while a document keeps its whole text."""

import json

import pytest

from peers.documents.html import remarks
from tests.unit.peers.documents.html.pages import ARTICLE, BOILERPLATE, PARAGRAPHS, read_page, site_page

ARTICLE_TEXT = "\n\n".join(PARAGRAPHS)
SECRET = "The secret sum that the council has offered to the owner of the ferry is far above the budget. " * 9


def test_menus_sidebars_comments_and_footers_are_left_out() -> None:
    assert read_page(site_page(ARTICLE)) == (ARTICLE_TEXT, set())


@pytest.mark.parametrize(
    ("markup", "text"),
    [
        ("<h2>Fares</h2><ol start=3><li>Adults<li>Children</ol>", "Fares\n\n3. Adults\n4. Children"),
        ("<div><table><tr><th>Day<th>Trips<tr><td>Monday<td>36</table></div>", "Day\tTrips\nMonday\t36"),
        ("<div><pre>if late:\n    wait()</pre></div><div class=note>Beware</div>", "if late:\n    wait()\n\nBeware"),
        ("<p>It takes 10<sup>6</sup> nails <time>in May</time>.</p>", "It takes 10^6 nails in May."),
        ("<p>" + "渡し船は三十分ごとに川を渡ります。" * 3, "渡し船は三十分ごとに川を渡ります。" * 3),
    ],
)
def test_the_parts_of_an_article_keep_their_text_and_notation(markup: str, text: str) -> None:
    assert read_page(site_page(ARTICLE + markup + ARTICLE)) == (f"{ARTICLE_TEXT}\n\n{text}\n\n{ARTICLE_TEXT}", set())


def test_the_headline_and_the_lead_belong_to_the_article() -> None:
    lead = "The town's oldest crossing closes for the first time in a century. " * 3
    page = site_page(f"<header><h1>Bridge closed</h1><p>{lead}</header><div class=entry-content>{ARTICLE}</div>")

    assert read_page(page) == (f"Bridge closed\n\n{lead.strip()}\n\n{ARTICLE_TEXT}", set())


@pytest.mark.parametrize("article", ["", "<p>Closed today.</p>", ARTICLE], ids=["none", "short", "long"])
def test_the_extractor_brings_no_hidden_text_back(article: str) -> None:
    data = json.dumps({"@type": "NewsArticle", "articleBody": SECRET})
    hidden = f"""<script type="application/ld+json">{data}</script><meta name=description content="{SECRET}">
        <script>var text = "{SECRET}"</script><noscript><p>{SECRET}</p></noscript><template>{SECRET}</template>
        <div class="entry-content draft" itemprop=articleBody><p>{SECRET}</p></div><p style="color: white">{SECRET}"""

    text, _ = read_page(site_page(article + hidden), ".draft { display: none }")

    assert "secret" not in text


@pytest.mark.parametrize(
    "head", ['<meta name=Generator content="Microsoft Word 15">', '<meta name=generator content="LibreOffice 7.4">']
)
def test_an_exported_document_keeps_its_whole_text(head: str) -> None:
    text, _ = read_page(head + site_page(ARTICLE))

    assert all(passage in text for passage in (*PARAGRAPHS, *BOILERPLATE))


@pytest.mark.parametrize(
    ("markup", "text"),
    [
        ("<p><a href=a>One</a><p><a href=b>Two</a><p><a href=c>Three</a>", "One\n\nTwo\n\nThree"),
        (
            "<script src=a.js></script><footer><a href=#a>One</a><br><a href=#b>Two</a><br><a href=#c>Three</a>",
            "One\nTwo\nThree",
        ),
    ],
    ids=["references", "contents"],
)
def test_a_page_without_the_menus_of_a_site_keeps_its_whole_text(markup: str, text: str) -> None:
    assert read_page(ARTICLE + markup) == (f"{ARTICLE_TEXT}\n\n{text}", set())


def test_a_short_page_of_a_site_keeps_its_text() -> None:
    text, _ = read_page(site_page("<h1>Office</h1><p>Mondays, 9 to 12</p>"))

    assert "Office\n\nMondays, 9 to 12" in text


def test_a_page_that_is_nested_too_deep_for_the_extractor_keeps_its_text() -> None:
    text, _ = read_page(site_page(ARTICLE + "<div>" * 300 + "<p>The end"))

    assert f"{ARTICLE_TEXT}\n\nThe end" in text


def test_only_a_passage_that_the_article_loses_causes_a_remark() -> None:
    folded = f"<details><summary></summary>{PARAGRAPHS[0]}</details>"

    assert read_page(site_page(ARTICLE + folded + ARTICLE))[1] == {remarks.COLLAPSED}
    assert read_page(site_page(ARTICLE) + folded)[1] == set()
    assert read_page(site_page(f"{ARTICLE}<s>9.99</s>{ARTICLE}"))[1] == set()


def test_a_hidden_tab_causes_a_remark_only_in_the_article() -> None:
    hidden_tab = f"<div role=tabpanel hidden>{PARAGRAPHS[0]}</div>"

    assert read_page(site_page(f"<div role=tabpanel>{ARTICLE}</div>{hidden_tab}"))[1] == {remarks.HIDDEN_TAB}
    assert read_page(site_page(ARTICLE) + hidden_tab)[1] == set()


def test_even_a_word_that_may_be_invisible_causes_a_remark_if_it_is_learnt() -> None:
    link = "<link rel=stylesheet href=missing.css>"
    white = "<p style='color: white'>Erika</p>"

    assert read_page(link + site_page(ARTICLE + white + ARTICLE))[1] == {remarks.MAYBE_SAME_COLOUR}
    assert read_page(link + site_page(ARTICLE) + f"<footer>{white}</footer>") == (ARTICLE_TEXT, set())


def test_a_page_that_loses_its_whole_article_gets_a_remark() -> None:
    assert read_page(site_page(ARTICLE), "article { color: white }")[1] == {remarks.SAME_COLOUR}
    assert read_page(site_page(ARTICLE) + "<script></script>", "article { opacity: 0 }")[1] == {remarks.SHOWN_BY_SCRIPT}
