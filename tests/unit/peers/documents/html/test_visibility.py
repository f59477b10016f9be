"""Text that a browser does not show is left out, text that it shows stays, and doubtful cases get a remark."""

from collections import Counter

import pytest

from peers.documents.html import page_text, remarks
from peers.documents.remarks import Remark
from tests.unit.peers.documents.html.pages import read_page

HIDING_STYLES = [
    "DISPLAY : NONE",
    "display:/* a */none ! IMPORTANT; display: block",
    r"d\69splay:n\6f ne",
    "display:none; display:nonsense",
    "display:table-column",
    "--d:none; display:var(--d)",
    "display:var(--missing, var(--other, none))",
    "visibility:hidden",
    "visibility:collapse",
    "content-visibility:hidden",
    "opacity:0",
    "opacity:1%",
    "filter:opacity(0)",
    "filter:blur(8px)",
    "mask-image:linear-gradient(transparent, #0000)",
    "font-size:0",
    "font-size:1px",
    "font-size:.01em",
    "font-size:calc(1em - 15px)",
    "font:0/0 a",
    "font:700 1pt Arial",
    "font-size-adjust:0",
    "font-size-adjust:cap-height .01",
    "zoom:0.01",
    "color:transparent",
    "color:rgb(0 0 0 / 0)",
    "-webkit-text-fill-color:transparent",
    "color:transparent; text-shadow:0 0 12px black",
    "-webkit-text-security:disc",
    "position:absolute; left:-9999px",
    "position:absolute; left:-999em",
    "position:absolute; right:9999px",
    "position:absolute; left:9999px",
    "position:relative; top:-5000px",
    "position:fixed; inset:-300vh auto auto 0",
    "margin:0 0 0 -9999px",
    "position:absolute; clip:rect(0 0 0 0)",
    "position:absolute; clip:rect(1px, 1px, 1px, 1px)",
    "clip-path:inset(50%)",
    "clip-path:circle(0 at 50% 50%)",
    "clip-path:polygon(0 0, 0 0, 0 0)",
    "height:0; overflow:hidden",
    "max-height:0; overflow:auto",
    "width:1px; height:1px; overflow:hidden",
    "inline-size:0; overflow-x:clip",
    "height:0; contain:paint",
    "line-height:0; overflow:hidden",
    "transform:scale(0)",
    "-webkit-transform:scaleY(0)",
    "transform:matrix(0, 0, 0, 0, 0, 0)",
    "transform:rotateY(90deg)",
    "scale:0",
    "transform:skewX(90deg)",
    "background:white; filter:brightness(0)",
    "filter:contrast(0%); background:white",
    "display:none; max-height:0; color:#fff; mso-hide:all",
]
DOUBTFUL_STYLES = {
    "color:#FFF": remarks.SAME_COLOUR,
    "color:#fefefe": remarks.SAME_COLOUR,
    "color:oklch(1 0 0)": remarks.SAME_COLOUR,
    "color:window": remarks.SAME_COLOUR,
    "color:color-mix(in srgb, white 99%, black)": remarks.SAME_COLOUR,
    "background:black": remarks.SAME_COLOUR,
    "color:#111; background:black": remarks.SAME_COLOUR,
    "box-shadow:inset 0 0 0 100px black": remarks.SAME_COLOUR,
    "box-shadow:0 0 2px red, 0 -1.2em inset": remarks.SAME_COLOUR,
    "font-family:'Redacted Script', cursive": remarks.PROBABLY_HIDDEN,
    "font:1em Flow Block": remarks.PROBABLY_HIDDEN,
    "color:red; background:currentColor": remarks.SAME_COLOUR,
    "color:hsl(0 100% 50%); background:linear-gradient(red, #f00)": remarks.SAME_COLOUR,
    "transform:translateX(-9999px)": remarks.PROBABLY_HIDDEN,
    "translate:0 -9999px": remarks.PROBABLY_HIDDEN,
    "transform:rotateY(180deg); backface-visibility:hidden": remarks.PROBABLY_HIDDEN,
    "rotate:x .5turn; -webkit-backface-visibility:hidden": remarks.PROBABLY_HIDDEN,
    "position:absolute; right:100%": remarks.PROBABLY_HIDDEN,
    "position:fixed; bottom:100%": remarks.PROBABLY_HIDDEN,
    "letter-spacing:-1em": remarks.PROBABLY_HIDDEN,
    "mso-hide:all": remarks.PROBABLY_HIDDEN,
    "text-indent:-9999px": remarks.PROBABLY_HIDDEN,
    "text-indent:100%; white-space:nowrap; overflow:hidden": remarks.PROBABLY_HIDDEN,
    "position:absolute; left:-999px": remarks.PROBABLY_HIDDEN,
    "position:absolute; top:-40px": remarks.PROBABLY_HIDDEN,
    "position:absolute; top:9999px": remarks.PROBABLY_HIDDEN,
    "position:fixed; left:100%": remarks.PROBABLY_HIDDEN,
    "position:fixed; left:0; width:300px; transform:translateX(-100%)": remarks.PROBABLY_HIDDEN,
    "display:inline; max-height:0; overflow:hidden": remarks.PROBABLY_HIDDEN,
    "text-decoration:line-through": remarks.STRUCK_OUT,
}
HARMLESS_STYLES = [
    "display:none; display:block",
    "display:var(--missing)",
    "--a:var(--b); --b:var(--a); display:var(--a)",
    "background:url('a;display:none')",
    "opacity:.5",
    "font-size:6pt",
    "font-size:1",
    "font-size-adjust:.5",
    "font-family:Redaction",
    "box-shadow:0 0 0 100px black, inset 0 0 0 2px black",
    "box-shadow:inset 12px 0 black; padding-left:20px",
    "color:white; box-shadow:inset 0 0 0 100px navy",
    "flex:0 0 0; overflow:hidden",
    "color:#ccc",
    "color:white; background:navy",
    "color:white; background:linear-gradient(navy, blue)",
    "color:white; text-shadow:0 0 2px black",
    "color:transparent; background:linear-gradient(red, blue); background-clip:text",
    "left:-9999px",
    "position:absolute; left:50%; margin-left:-480px",
    "position:absolute; top:50%; left:50%; transform:translate(-50%, -50%)",
    "position:absolute; top:12345px; left:0",
    "float:left; margin-left:-100%",
    "margin-left:-9999px; padding-left:9999px",
    "padding-left:2em; text-indent:-2em",
    "clip:rect(0 0 0 0)",
    "clip-path:inset(0 round 50%)",
    "height:0",
    "height:0; padding-bottom:56%; overflow:hidden",
    "height:0; min-height:5em; overflow:hidden",
    "transform:scaleX(-1) rotate(90deg)",
    "zoom:0",
    "letter-spacing:-.05em; transform:skewX(-15deg)",
    "filter:brightness(0)",
    "backface-visibility:hidden",
    "transform:rotateY(180deg) rotateX(180deg); backface-visibility:hidden",
    "position:absolute; right:50%",
]


@pytest.mark.parametrize("style", HIDING_STYLES)
def test_a_style_hides_text_inline_and_in_a_sheet(style: str) -> None:
    inline = read_page(f'<p>Shown</p><div style="{style}">secret <b>too</b></div>')
    in_sheet = read_page("<p>Shown</p><div class=a>secret <b>too</b></div>", f".a {{ {style} }}")

    assert inline == in_sheet == ("Shown", set())


@pytest.mark.parametrize("style", DOUBTFUL_STYLES)
def test_text_that_some_readers_may_see_is_left_out_with_a_remark(style: str) -> None:
    page = f'<p>Shown</p><div style="{style}">secret <b>too</b></div>'

    assert read_page(page) == ("Shown", {DOUBTFUL_STYLES[style]})


@pytest.mark.parametrize("style", HARMLESS_STYLES)
def test_a_style_that_only_resembles_hiding_keeps_the_text(style: str) -> None:
    assert read_page(f'<div style="{style}">Shown <b>too</b></div>') == ("Shown too", set())


PAGE = """<main lang=de-CH><h1>A</h1><p id=b class="x y:z" data-k="One two">B</p><p>C</p><div><i>D</i></div></main>"""


@pytest.mark.parametrize(
    ("css", "shown"),
    [
        ("#b { display: none }", "ACD"),
        ("<!-- P.x { display: none } -->", "ACD"),
        (".X { display: none }", "ABCD"),
        (r".y\:z { display: none }", "ACD"),
        ("[data-k~=two], main > div i { display: none }", "AC"),
        ("[data-k^=one i] { display: none }", "ACD"),
        ("h1 + p { display: none }", "ACD"),
        ("h1 ~ p { display: none }", "AD"),
        ("p:not(.x) , :is(h1, h2) { display: none }", "BD"),
        ("main > :nth-child(odd) { display: none }", "BD"),
        ("main > :nth-last-child(1 of p) { display: none }", "ABD"),
        ("p:first-of-type, i:only-child { display: none }", "AC"),
        ("main > :has(> i), h1:has(+ .x) { display: none }", "BC"),
        ("p:lang(de) { display: none }", "AD"),
        ("p:lang(en), p:dir(rtl), h1:dir(ltr) { display: none }", "BCD"),
        (":scope p:defined:not(:focus-within, :visited) { display: none }", "AD"),
        ('p:not([data-k="a:b|c"]):nth-child(2n+1) { display: none }', "ABD"),
        ("*|h1, [*|data-k] { display: none }", "CD"),
        ("div > ::before { content: 'E' } h1:AFTER { content: 'F' }", "AFBCED"),
        ("p { display: none } main:hover p { display: block }", "AD"),
        ("p:not(:target) { display: none }", "AD"),
        ("#b { display: block } main p.x { display: none }", "ABCD"),
        ("#b { display: block } p { display: none !important }", "AD"),
        ("p { display: none } :where(#b) { display: block }", "AD"),
        ("p { display: none } .x { display: revert }", "ABD"),
        ("p { display: none } .x { all: unset }", "ABD"),
        ("main { visibility: hidden } i { visibility: visible }", "D"),
        ("main { font-size: 0 } p { font-size: 1rem } i { font-size: 2em }", "BC"),
        ("html { font-size: 1px } p { font-size: 16rem }", "BC"),
        ("main { opacity: 0.1 } div { opacity: 0.1 }", "ABC"),
        (":root { --d: none } .x { --d: block } p { display: var(--d) }", "ABD"),
        ("main { p { display: none } & > .x { display: block } }", "ABD"),
        ("@layer a, b; @layer b { p { display: none } } @layer a { #b { display: block } }", "AD"),
        ("p { display: none } @layer a { #b { display: block } }", "AD"),
        ("@layer a { p { display: none !important } } #b { display: block !important }", "AD"),
        ("@media print { p { display: none } } @media screen { h1 { display: none } }", "BCD"),
        ("@media (max-width: 600px) { p { display: none } }", "ABCD"),
        ("@media only screen and (min-width: 40em) { p { display: none } }", "AD"),
        ("@media not print { @media (600px <= width < 2000px) { p { display: none } } }", "AD"),
        ("@media (prefers-color-scheme: dark) { p { color: white } }", "ABCD"),
        ("@supports (display: grid) { p { display: none } } @supports not (a: b) { h1 { display: none } }", "AD"),
        ("p { opacity: 0 } .x { animation: in 1s forwards } @keyframes in { to { opacity: 1 } }", "ABD"),
        ("} broken { ; } p { color: ; display: none", "AD"),
        ("p::-webkit-scrollbar, p::after { display: none }", "ABCD"),
    ],
)
def test_the_cascade_decides_what_is_shown(css: str, shown: str) -> None:
    text, found = read_page(PAGE, css)

    assert "".join(text.split()) == shown
    assert found == set()


@pytest.mark.parametrize(
    "markup",
    [
        "<p hidden>secret</p>",
        "<embed hidden>",
        "<dialog>secret</dialog><div popover>secret</div>",
        "<template><p>secret</p><style>p { display: none }</style></template>",
        "<nav>secret</nav><script>secret</script><!--secret--><noscript>secret</noscript>",
        "<video>secret</video><canvas>secret</canvas><object data=a.png>secret</object><iframe>secret</iframe>",
        "<noembed>secret</noembed><noframes>secret</noframes><datalist><option>secret</datalist>",
        "<del>secret</del>",
        "<input type=hidden value=secret><input type=password value=secret><img alt=secret title=secret>",
        "<select><option>secret</select><svg><title>secret</title></svg>",
        "<!--[if mso]><p>secret</p><![endif]--><xml><o:Author>secret</o:Author></xml>",
        "<p><b hidden>secret<p>secret</b>",
        "<style media=print>p { display: none }</style><style type=text/less>p { display: none }</style>",
        "<p class=late>secret</p><style>.late { display: none }</style>",
        "<link rel=stylesheet href='data:text/css,.a%7Bdisplay:none%7D'><p class=a>secret</p>",
        "<link rel=stylesheet href=print.css media=print><link rel=stylesheet href=//fonts.googleapis.com/css>",
    ],
)
def test_markup_that_is_not_shown_is_left_out(markup: str) -> None:
    assert read_page(f"{markup}<p>Shown</p>") == ("Shown", set())


@pytest.mark.parametrize(
    ("markup", "remark"),
    [
        ("<font color=white>secret</font>", remarks.SAME_COLOUR),
        ("<table bgcolor=003366><tr><td><font color='#036'>secret</table>", remarks.SAME_COLOUR),
        ("<body link=ffffff><a href=a>secret</a>", remarks.SAME_COLOUR),
        ("<details><p>secret</p>secret<summary></summary></details>", remarks.COLLAPSED),
        ("<p hidden=until-found>secret</p>", remarks.COLLAPSED),
        ("<div role=tabpanel hidden>secret</div>", remarks.HIDDEN_TAB),
        ("<style>.tab-pane { display: none }</style><div class='fade tab-pane'>secret</div>", remarks.HIDDEN_TAB),
        ("<div class=tabbed-block style='visibility: hidden'><p>secret</div>", remarks.HIDDEN_TAB),
        ("<div class=TabContent style='display: none'>secret</div>", remarks.HIDDEN_TAB),
        ("<s>secret</s>", remarks.STRUCK_OUT),
        ("<svg><text>secret</text></svg>", remarks.EMBEDDED),
        ("<iframe srcdoc=secret></iframe>", remarks.EMBEDDED),
        ("<div><template shadowrootmode=open>a</template>secret</div>", remarks.EMBEDDED),
        ("<div style='opacity:0'>secret until it scrolls in</div><script src=a.js></script>", remarks.SHOWN_BY_SCRIPT),
        ("<body text=white background=night.png>", remarks.MAYBE_SAME_COLOUR),
    ],
)
def test_a_doubtful_page_gets_a_remark(markup: str, remark: Remark) -> None:
    assert read_page(f"{markup}<p>Shown</p>") == ("Shown", {remark})


@pytest.mark.parametrize(
    "markup",
    [
        "<div role=tabpanel>Shown</div>",
        "<p role=tabpanel hidden> </p>Shown",
        "<p class=table-content hidden>a</p>Shown",
    ],
)
def test_only_a_hidden_tab_with_text_gets_a_remark(markup: str) -> None:
    assert read_page(markup) == ("Shown", set())


COVER_RULES = """.box { position: relative } .cover, .veiled::after { position: absolute; inset: 0; background: black }
    .veiled::after { content: "" }"""


@pytest.mark.parametrize(
    "markup",
    [
        "<span class=box>secret<span class=cover></span></span>",
        "<div class=box><div class=cover></div><p>secret</p></div>",
        "<div class='box veiled'><p class=box>secret</p></div>",
        "<div class=box>secret<img style='position:absolute; top:0; left:0; width:100%; height:100%'></div>",
        "<span class=box>secret<i class=cover style='width:4em; height:1em'></i></span>",
        "<div class=box><div class=cover style='z-index:2'></div><p class=box>secret</p></div>",
    ],
)
def test_text_under_a_box_is_left_out(markup: str) -> None:
    assert read_page(f"{markup}<p>Shown</p>", COVER_RULES) == ("Shown", {remarks.COVERED})


def test_text_that_is_placed_under_a_box_is_left_out() -> None:
    css = "div { position: absolute; left: 90px } .cover { top: 50px; width: 200px; height: 30px; background: black }"
    page = "<div style='top:55px'>secret</div><div style='top:90px'>Shown</div><div class=cover></div>"

    assert read_page(page, css) == ("Shown", {remarks.COVERED})


@pytest.mark.parametrize(
    "markup",
    [
        "<div class=box><img class=cover><p class=box>Shown</p></div>",
        "<div class=box><p class=box style='z-index:1'>Shown</p><img class=cover></div>",
        "<div class=box>Shown<div class=cover style='z-index:-1'></div></div>",
        "<div class=box>Shown<div class=cover style='opacity:.3'></div></div>",
        "<div class=box>Shown<div class=cover style='top:auto; height:2px'></div></div>",
    ],
)
def test_text_above_or_beside_a_box_stays(markup: str) -> None:
    assert read_page(markup, COVER_RULES) == ("Shown", set())


def test_what_is_open_is_shown() -> None:
    page = "<details open><summary>A</summary>B</details><dialog open>C</dialog><p hidden style='display:block'>D"

    assert read_page(page) == ("A\nB\n\nC\n\nD", set())


def test_quirks_mode_ignores_the_case_of_classes_and_forgives_missing_units() -> None:
    css = ".SECRET { display: none } i { font-size: 1 } b { color: ffffff }"
    page = f"<style>{css}</style><p class=secret>a</p><i>b</i><b>c</b><font color=white><table><td>Shown"

    assert page_text(page.encode(), "", Counter()) == "Shown"


def test_the_comments_in_a_page_from_word_are_left_out() -> None:
    page = """<p>Shown<a class=msocomanchor href="#_msocom_1">[AB1]</a></p>
        <div style='mso-element:comment-list'><div class=msocomtxt><p>secret</p></div></div>"""

    assert read_page(page) == ("Shown", {remarks.PROBABLY_HIDDEN})


def test_the_closed_panel_of_an_accordion_is_left_out() -> None:
    css = "section { display: grid; grid-template-rows: 0fr } .open { grid-template-rows: 1fr } p { overflow: hidden }"
    page = "<section class=open><p>Shown</p></section><section><p>secret</p></section>"

    assert read_page(page, css) == ("Shown", {remarks.PROBABLY_HIDDEN})


@pytest.mark.parametrize("style", ["flex:0 0 0", "flex:0", "flex:0 1 0px", "flex-basis:0"])
def test_a_flex_item_without_room_is_left_out(style: str) -> None:
    page = f"<div style='display:flex'><p>Shown</p><p style='overflow:hidden; {style}'>secret</p></div>"

    assert read_page(page) == ("Shown", {remarks.PROBABLY_HIDDEN})


@pytest.mark.parametrize(
    "style",
    [
        "flex:1",
        "flex:1 1 0",
        "flex:0 0 auto",
        "flex:none",
        "flex:0px",
        "flex:0; min-width:9em",
        "flex:0; overflow:visible",
    ],
)
def test_a_flex_item_with_room_stays(style: str) -> None:
    page = f"<div style='display:flex'><p style='overflow:hidden; {style}'>Shown</p></div>"

    assert read_page(page) == ("Shown", set())


@pytest.mark.parametrize(
    "markup",
    [
        "<script src=site.js></script>",
        "<link rel=stylesheet href=site.css><style>@import url(more.css);</style>",
        "<style>@font-face { font-family: Own; src: url(own.woff2) }</style>",
        "<style>p:future-thing, col || p { display: none }</style>",
        "<div style='position:absolute; width:9em; height:1em; background:#000'></div>",
        "<div style='margin-top:-3em; clip-path:inset(0 0 5% 0)'>",
    ],
)
def test_what_most_pages_have_causes_no_remark(markup: str) -> None:
    assert read_page(f"{markup}<p>Shown</p>") == ("Shown", set())
