"""A page is named if only its layout or painting could tell whether some text is hidden."""

import pytest

from peers.documents.html import remarks
from tests.unit.peers.documents.html.pages import read_page


@pytest.mark.parametrize(
    "style",
    [
        "-webkit-text-stroke: 9px black",
        "text-decoration: underline 22px; text-underline-offset: -17px",
        "text-decoration: overline; text-decoration-thickness: 120%",
        "outline: 20px solid; outline-offset: -19px",
        "border-image: linear-gradient(black, black) fill 1",
        "mix-blend-mode: screen",
        "filter: invert(1)",
        "filter: url(#flood)",
        "color: grey; filter: brightness(9)",
        "clip-path: inset(0 0 45% 0)",
        "mask-image: linear-gradient(black, transparent 10%)",
    ],
)
def test_text_under_an_effect_is_reported(style: str) -> None:
    assert read_page(f'<p style="{style}"><b>Erika</b>') == ("Erika", {remarks.MAYBE_OBSCURED})


@pytest.mark.parametrize(
    "box",
    [
        '<p style="margin-top: -50px; height: 50px; background: black">',
        '<p style="position: relative; top: -2em; background: white">Withheld',
        '<p style="transform: translateY(-100%); height: 2em; background: linear-gradient(black, black)">',
        '<img src="bar.png" style="margin-left: -80px">',
        '<span style="position: absolute; left: 0">█████</span>',
        '<span style="position: absolute; left: 0; background: black; color: white">Withheld</span>',
        '<span style="position: absolute; left: 0; width: 80px; border-top: 20px solid"></span>',
        '<span style="position: absolute; inset: 0; backdrop-filter: blur(9px)"></span>',
        '<span style="position: absolute; inset: 0; background: #000d"></span>',
    ],
)
def test_a_box_that_may_lie_on_text_is_reported(box: str) -> None:
    _, found = read_page(f'<div style="position: relative">Erika{box}</div>')

    assert found == {remarks.MAYBE_COVERED}


def test_text_behind_the_ordinary_boxes_is_reported() -> None:
    page = '<p style="position: absolute; z-index: -1">Erika<p style="background: white; height: 5em">'

    assert read_page(page)[1] == {remarks.MAYBE_COVERED}


@pytest.mark.parametrize(("area", "expected"), [("1 / 1", {remarks.MAYBE_COVERED}), ("1 / 2", set())])
def test_boxes_in_the_same_cell_of_a_grid_are_reported(area: str, expected: set[object]) -> None:
    cells = f'<p style="grid-area: 1/1">Erika<p style="grid-area: {area}; background: white">Withheld'

    assert read_page(f'<div style="display: grid">{cells}</div>')[1] == expected


@pytest.mark.parametrize(
    "style",
    [
        "-webkit-text-stroke: 1px; text-decoration: underline 2px; outline-offset: -2px",
        "background: white; filter: invert(1) brightness(0.9) drop-shadow(0 0 2px black)",
        "background: #eee; margin: -1px -15px 0",
        "background: #eee; position: relative; top: -2px",
        "margin-top: -3em",
        "border-left: 10px solid",
    ],
)
def test_ordinary_decoration_causes_no_remark(style: str) -> None:
    assert read_page(f'<p style="{style}">Erika') == ("Erika", set())


@pytest.mark.parametrize(
    "page",
    [
        '<p>Erika<p style="margin-top: -2.1em">XXXXX',
        '<p style="position: absolute">Erika<p style="position: relative; background: black; height: 5em">',
        '<p style="margin-bottom: -2em">Erika</p><img src="bar.png">',
    ],
)
def test_text_that_may_overlap_unmoved_content_is_reported(page: str) -> None:
    assert read_page(page)[1] == {remarks.MAYBE_OVERLAPPED}


def _two_positioned_passages(first: str, second: str) -> str:
    return f'<style>p {{ position: absolute }}</style><p style="{first}">Erika Mustermann<p style="{second}">########'


@pytest.mark.parametrize(
    "page",
    [
        _two_positioned_passages("left: 40px; top: 47px", "left: 40px; top: 47px"),
        _two_positioned_passages("left: 40px; top: 47px", "left: 5em; top: 49px"),
        _two_positioned_passages("right: 10%; bottom: 0", "right: 10%; bottom: 0; position: fixed"),
        _two_positioned_passages("", ""),
        '<div style="display: grid"><p style="grid-area: 1 / 1">Erika<p style="grid-area: 1 / 1">#####',
    ],
)
def test_passages_on_top_of_each_other_are_reported(page: str) -> None:
    assert read_page(page)[1] == {remarks.MAYBE_OVERLAPPED}


@pytest.mark.parametrize(
    "page",
    [
        _two_positioned_passages("left: 40px; top: 40px", "left: 40px; top: 56px"),
        _two_positioned_passages("left: 40px; top: 40px", "left: 160px; top: 40px"),
        _two_positioned_passages("left: 0; top: 0", "right: 0; top: 0"),
        _two_positioned_passages("left: 0; top: 0; visibility: hidden", "left: 0; top: 0"),
        2 * '<div style="position: relative; height: 900px"><p style="position: absolute; top: 0">A page</div>',
    ],
)
def test_positioned_passages_that_lie_apart_cause_no_remark(page: str) -> None:
    assert read_page(page)[1] == set()


@pytest.mark.parametrize(
    ("descriptor", "expected"), [("SRC: url(bars.woff2)", {remarks.FONT_NOT_DRAWN}), ("panose-1: 2 15 5", set())]
)
def test_a_page_with_its_own_font_is_reported(descriptor: str, expected: set[object]) -> None:
    page = f'<style>@font-face {{ font-family: Own; {descriptor} }}</style><p style="font-family: Own">Erika'

    assert read_page(page) == ("Erika", expected)
