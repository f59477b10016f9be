"""Sloppy and large pages are read at a cost in proportion to their size, and excessive ones are refused."""

# ruff: noqa: SIM905 - as literals, the lists of words would take a line for each

import random
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

import pytest

from peers.documents.html import page_text
from peers.documents.limits import RefusedError
from tests.unit.peers.documents.html.pages import read_page


@pytest.mark.parametrize("piece", ["<font size=2>a ", "<div>a", "<p><font color=red>a"])
def test_a_page_with_many_unclosed_tags_is_read(piece: str) -> None:
    text, _ = read_page(piece * 1100)

    assert text.split() == ["a"] * 1100


def test_tags_that_a_cell_closes_do_not_count_as_nested() -> None:
    text, _ = read_page("<table>" + "<tr><td><font><b>a" * 3000)

    assert text.split() == ["a"] * 3000


def test_a_thousand_rules_stay_within_the_steps_for_each_element() -> None:
    numbers = range(1000)
    css = "".join(f".c{number} p {{ display: {'none' if number % 2 else 'block'} }}" for number in numbers)
    page = "".join(f"<div class=c{number}><p>{number}</div>" for number in numbers)

    text, _ = read_page(page, css + "h1 ~ div, div:nth-last-of-type(9999) { display: none }")

    assert text.split() == [str(number) for number in numbers[::2]]


def test_variables_that_repeat_each_other_do_not_grow() -> None:
    variables = "".join(f"--v{number + 1}: var(--v{number}) var(--v{number});" for number in range(45))

    assert read_page("<p>a", f"p {{ --v0: x; {variables} display: var(--v45) }}") == ("a", set())


EXCESSIVE_PAGES = {
    "33,554,432 characters": lambda: "a" * 2**25,
    "10,000 deep": lambda: "<div>" * 10**5,
    "2,000,000 elements": lambda: "".join(f"<p><font size={number}>a" for number in range(3000)),
    "1,000 attributes": lambda: "<p " + " ".join(f"a{number}" for number in range(1001)) + ">",
    "4,194,304 characters": lambda: "<style>" + " " * (2**22 + 1),
    "300 steps for each element": lambda: f"<style>p::after {{ content: '{'a' * 10**5}' }}</style>" + "<p>" * 99,
}


@pytest.mark.parametrize("limit", EXCESSIVE_PAGES)
def test_an_excessive_page_is_refused_with_the_limit(limit: str) -> None:
    with pytest.raises(RefusedError, match=f"more than {limit}"):
        read_page(EXCESSIVE_PAGES[limit]())


PROPERTIES = """display color background font font-size margin inset position transform clip clip-path opacity content
    counter-reset list-style animation overflow height text-shadow text-indent filter all --a rotate translate scale
    vertical-align mask zoom font-family unicode-bidi -webkit-text-stroke""".split()
VALUES = """none 0 -1 1e999 1e999px 50% 2em red #fff inherit initial revert absolute hidden , / ( ) [ ! "a" url(a) x
    var(--a) var() calc(1/0) calc() min(1px,2%) rgb(1e999,0,0) hsl(1e999,1%,1%) color() lab(1e300 1e300 0) rect()
    inset(1) polygon(0) matrix(1) scale() rotatex(1e999deg) blur() counter() counters(a,"b",c) attr() color-mix(red)
    list-item linear-gradient() light-dark() translate() bidi-override forwards""".split()
SELECTORS = """p * .a #b > + ~ , & [a] [a|=b] [*|a] a| :not(p) :is() :has(>p) :nth-child(2n+) :nth-child(+) :nth-child()
    :nth-child(n of p) :lang() ::before ::marker :empty @media @layer @import @supports @keyframes @namespace (a:b)
    (width>) (min-width:1/0) not and url( { }""".split()
TAGS = (
    """p div ol li table td sup math mfrac msup mmultiscripts bdo details summary svg select font br pre a q""".split()
)


def test_random_pages_give_text_or_a_refusal() -> None:
    rng = random.Random(1)

    def some(words: Sequence[str], most: int) -> str:
        return " ".join(rng.choices(words, k=rng.randint(1, most)))

    def declarations() -> str:
        return ";".join(f"{rng.choice(PROPERTIES)}:{some(VALUES, 2)}" for _ in range(4))

    for _ in range(80):
        css = "".join(f"{some(SELECTORS, 3)} {{ {declarations()} }}" for _ in range(5))
        tags = [f"<{rng.choice(('', '', '/'))}{rng.choice(TAGS)} style='{declarations()}'>א1" for _ in range(12)]
        page = f"<style>{css}</style>{''.join(tags)}"
        with suppress(RefusedError):
            assert len(page_text(page.encode(), "", Counter())) < len(page)
