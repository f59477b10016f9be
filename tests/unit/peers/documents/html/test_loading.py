"""A page that hides everything until it has loaded gives its text, but nothing that is hidden inside it."""

import pytest

from peers.documents.html import remarks
from tests.unit.peers.documents.html.pages import read_page

SCRIPT = "<script src=site.js></script>"
CONTENT = "<p>The ferry crosses every half hour.</p><p hidden>secret</p><p style='visibility: hidden'>secret</p>"
TEXT = "The ferry crosses every half hour."
HIDING_STYLES = ["visibility: hidden !important", "display: none !important", "opacity: 0 !important"]


@pytest.mark.parametrize("script", [SCRIPT, ""])
@pytest.mark.parametrize("root", ["html", "body"])
@pytest.mark.parametrize("style", HIDING_STYLES)
def test_a_hidden_root_is_shown(script: str, root: str, style: str) -> None:
    assert read_page(script + CONTENT, f"{root} {{ {style} }}") == (TEXT, set())


@pytest.mark.parametrize("body", ["<body hidden>", "<body style='display: none' onload='show()'>"])
def test_a_body_that_hides_itself_is_shown(body: str) -> None:
    assert read_page(body + CONTENT) == (TEXT, set())


@pytest.mark.parametrize("style", HIDING_STYLES)
@pytest.mark.parametrize("loader", ["", "<div class=preloader>Wait</div>"])
def test_a_wrapper_of_the_whole_page_is_shown_with_a_remark(style: str, loader: str) -> None:
    text, found = read_page(f"{loader}<div><div id=page>{CONTENT}</div></div>{SCRIPT}", f"#page {{ {style} }}")

    assert text.removeprefix("Wait\n\n") == TEXT
    assert found == {remarks.HIDDEN_WHILE_LOADING}


@pytest.mark.parametrize(
    ("page", "text"),
    [
        (f"<div hidden>{CONTENT}</div>", ""),
        (f"<p>Withdrawn</p><div hidden>{CONTENT}</div>{SCRIPT}", "Withdrawn"),
        (f"<div hidden>{CONTENT}</div><div hidden>{CONTENT}</div>{SCRIPT}", ""),
        ("<body style='visibility: hidden'>secret<p style='visibility: visible'>Shown", "Shown"),
    ],
    ids=["without a script", "beside other text", "one of two", "body with a visible part"],
)
def test_what_is_not_the_whole_page_stays_hidden(page: str, text: str) -> None:
    assert read_page(page)[0] == text


def test_what_fades_in_on_scrolling_is_shown() -> None:
    page = f"<p data-aos=fade>One<p class='wow fadeIn'>Two<p class=wow hidden>secret{SCRIPT}"

    text, _ = read_page(page, "[data-aos] { opacity: 0 } .wow { visibility: hidden }")

    assert text == "One\n\nTwo"
